//! Runs a migration and evaluates its output with the parser and authorizer that proxies use.

mod edge;

use std::{cell::Cell, net::SocketAddr};

use http::{HeaderMap, HeaderName};
use mesh_core::{
    access::{AccessPolicies, Authorizer, PolicyWorkload},
    model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, Namespace, ObjectId, RegionId, Timestamp},
    rules::{
        Spec,
        access::{AccessRequest, HttpAttributes, NormalizedPath},
        parse_object,
    },
    spiffe::{SpiffeId, TrustDomain},
    view::View,
    yaml::read_documents,
};
use proptest::{
    strategy::Strategy,
    test_runner::{Config, TestRunner},
};
use serde_json::Value;

pub(crate) use self::edge::IngressRequest;
use crate::{DefaultPolicy, MigrateOptions, Migration, Severity, SourceDocument, migrate};

/// The region and trust domain in which the output is applied.
const REGION: &str = "local";

/// The `--regex` options of `convert`. The second value does not match its expression.
const REGEX_VALUES: [(&str, &str); 2] = [("/a/[1b]", "/a/1"), ("/a/[0-9]", "/a/b")];

pub(crate) struct Converted {
    pub(crate) migration: Migration,
    view: View,
}

/// A request to a workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    /// `NAMESPACE/ACCOUNT`, `REGION/NAMESPACE/ACCOUNT`, or empty for a caller outside the mesh.
    pub(crate) from: &'a str,
    pub(crate) address: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) labels: &'a [(&'a str, &'a str)],
    pub(crate) port: u16,
    /// Such as `GET /`, or empty for a TCP connection.
    pub(crate) request: &'a str,
    pub(crate) headers: &'a [(&'a str, &'a str)],
}

pub(crate) const CALL: Call<'static> = Call {
    from: "shop/web",
    address: "10.0.0.1",
    namespace: "shop",
    labels: &[("app", "pay")],
    port: 8080,
    request: "GET /",
    headers: &[],
};

/// Converts objects whose namespace defaults to `shop`.
pub(crate) fn convert(yaml: &str, default_policy: Option<DefaultPolicy>) -> Converted {
    let namespace = Some("shop".to_owned());
    convert_with(
        yaml,
        &MigrateOptions {
            namespace,
            region: Some(REGION.to_owned()),
            is_whole_cluster: true,
            regex_values: REGEX_VALUES
                .map(|(regex, value)| (regex.to_owned(), value.to_owned()))
                .into(),
            default_policy,
            ..MigrateOptions::default()
        },
    )
}

pub(crate) fn convert_with(yaml: &str, options: &MigrateOptions) -> Converted {
    convert_by(migrate, yaml, options)
}

pub(crate) fn convert_by(
    run: fn(Vec<SourceDocument>, &MigrateOptions) -> Migration,
    yaml: &str,
    options: &MigrateOptions,
) -> Converted {
    let documents = read_documents(yaml).unwrap().into_iter();
    let documents = documents.map(|document| SourceDocument {
        file: "in.yaml".to_owned(),
        document,
    });
    let migration = run(documents.collect(), options);
    let view = View::default().with_update(CatalogUpdate {
        region: RegionId::parse(REGION).unwrap(),
        held: Cursor::default(),
        full: true,
        upserts: migration.objects.iter().filter_map(to_resource).collect(),
        removed: Vec::new(),
        committed_at: None,
    });
    Converted { migration, view }
}

fn to_resource(object: &Value) -> Option<CatalogResource> {
    if object["kind"] == "NetworkPolicy" {
        return None;
    }
    let (metadata, spec) = parse_object(object).0.unwrap();
    if matches!(spec, Spec::Record(_)) {
        return None;
    }
    let region = RegionId::parse(REGION).unwrap();
    Some(CatalogResource::Object(ConfigObject {
        id: ObjectId::new(&metadata.kind, metadata.namespace, &metadata.name, region).unwrap(),
        body: object.to_string().as_str().into(),
        created_at: Timestamp::default(),
        generation: 1,
    }))
}

/// Parses one YAML document.
pub(crate) fn yaml(text: &str) -> Value {
    read_documents(text).unwrap()[0].value()
}

impl Converted {
    /// All findings, as the command prints them.
    pub(crate) fn findings(&self) -> String {
        self.migration
            .findings()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n")
    }

    #[track_caller]
    pub(crate) fn assert_finding(&self, part: &str) {
        assert!(
            self.findings().contains(part),
            "{part:?} is not in:\n{}",
            self.findings()
        );
    }

    #[track_caller]
    pub(crate) fn assert_no_errors(&self) {
        assert_eq!(self.migration.count(Severity::Error), 0, "{}", self.findings());
    }

    #[track_caller]
    pub(crate) fn spec(&self, kind: &str, name: &str) -> &Value {
        let objects = &self.migration.objects;
        match objects
            .iter()
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
        {
            Some(object) => &object["spec"],
            None => panic!("no {kind} {name} in {objects:?}\n{}", self.findings()),
        }
    }

    pub(crate) fn allows(&self, call: Call<'_>) -> bool {
        Self::evaluate(call, |workload, request| {
            Authorizer::compile(&self.view, workload).predict(request).code() == "allowed"
        })
    }

    /// The bursts of the rate limits that count a call, in ascending order.
    pub(crate) fn limits(&self, call: Call<'_>) -> Vec<u64> {
        let mut bursts = Vec::new();
        Self::evaluate(call, |workload, request| {
            if let Some(policies) = AccessPolicies::compile(&self.view, workload) {
                policies.for_each_limit(request, |_, _, limit| bursts.push(limit.quota().burst as u64));
            }
        });
        bursts.sort_unstable();
        bursts
    }

    fn evaluate<T>(call: Call<'_>, decide: impl FnOnce(&PolicyWorkload, &AccessRequest<'_>) -> T) -> T {
        let workload = PolicyWorkload {
            namespace: Namespace::parse(call.namespace).unwrap(),
            labels: call.labels.iter().copied().collect(),
            mesh: vec![TrustDomain::parse(REGION).unwrap()],
        };
        let caller = call.from.rsplit_once('/').map(|(rest, account)| {
            let (region, namespace) = rest.split_once('/').unwrap_or((REGION, rest));
            SpiffeId::parse(&format!("spiffe://{region}/ns/{namespace}/sa/{account}")).unwrap()
        });
        let mut headers = HeaderMap::new();
        for (name, value) in call.headers {
            headers.append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
        }
        let (method, path) = call.request.split_once(' ').unwrap_or_default();
        let path = NormalizedPath::new(path);
        let http = HttpAttributes {
            method,
            host: "",
            path: &path,
            headers: &headers,
            token: None,
        };
        let request = AccessRequest {
            caller: caller.as_ref(),
            from: call.address.parse().ok(),
            to: Some(SocketAddr::from(([127, 0, 0, 1], call.port))),
            request: (!method.is_empty()).then_some(http),
            ..AccessRequest::default()
        };
        decide(&workload, &request)
    }
}

/// One YAML document. `name` may be followed by more metadata.
pub(crate) fn object(group: &str, kind: &str, name: &str, spec: &str) -> String {
    let version = if group.is_empty() {
        "v1".to_owned()
    } else {
        format!("{group}/v1")
    };
    format!("---\napiVersion: {version}\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n")
}

/// A Deployment with two replicas, whose port `http` is 8080.
pub(crate) fn deployment(name: &str, account: &str, pod_metadata: &str) -> String {
    let pod = format!("serviceAccountName: {account}, containers: [{{ports: [{{name: http, containerPort: 8080}}]}}]");
    let spec = format!("replicas: 2, template: {{metadata: {{{pod_metadata}}}, spec: {{{pod}}}}}");
    object("apps", "Deployment", name, &spec)
}

/// The Deployment that `CALL` goes to.
pub(crate) fn pay_deployment() -> String {
    deployment("pay", "pay", "labels: {app: pay}")
}

/// The Service of `pay_deployment`, with HTTP on 8080 and TCP on 9090.
pub(crate) fn pay_service(metadata: &str) -> String {
    let spec = "selector: {app: pay}, ports: [{port: 80, targetPort: http}, {port: 9090, appProtocol: tcp}]";
    object("", "Service", &format!("pay, {metadata}"), spec)
}

/// Combinations of callers, ports and requests, for comparisons with a model.
pub(crate) fn sample_calls(labels: &'static [(&'static str, &'static str)]) -> Vec<Call<'static>> {
    let mut calls = Vec::new();
    for (from, address) in [
        ("shop/web", "10.0.0.1"),
        ("shop/web", "10.1.0.1"),
        ("ops/web", "10.0.0.1"),
        ("us/shop/web", "10.0.0.1"),
        ("", "10.0.0.1"),
        ("", "192.0.2.1"),
    ] {
        for request in [
            "GET /",
            "GET /a",
            "POST /a",
            "GET /ab",
            "GET /a/b",
            "POST /a/b",
            "PUT /a/1",
        ] {
            for port in [8080, 9090] {
                let call = Call {
                    from,
                    address,
                    labels,
                    port,
                    request,
                    ..CALL
                };
                calls.extend([
                    call,
                    Call {
                        headers: &[("x-key", "1")],
                        ..call
                    },
                ]);
            }
        }
    }
    calls
}

/// Findings that excuse no difference from a model.
const EXACT_FINDINGS: [&str; 6] = [
    "all external hosts are allowed",
    "permissive mode allows all ports",
    "has no effect, as in Linkerd",
    "meshTLS.identity: needs a service account",
    "becomes a policy for each matching workload",
    "must match the whole path, as in OSM",
];

/// Checks generated cases, each of which gives its conversion and the model's verdicts. The output must never allow
/// more, and must allow the same if there is no finding. Enough cases must be of that kind, with both verdicts.
pub(crate) fn compare_with_model<S: Strategy>(
    cases: &S,
    run: impl Fn(&S::Value) -> (Converted, Vec<(Call<'static>, bool)>),
) {
    let config = Config {
        failure_persistence: None,
        ..Config::default()
    };
    let (total, exact) = (config.cases, Cell::new(0_u32));
    let result = TestRunner::new(config).run(cases, |case| {
        let (converted, verdicts) = run(&case);
        let all = converted.findings();
        let findings: String = all
            .split_inclusive('\n')
            .filter(|line| !EXACT_FINDINGS.iter().any(|text| line.contains(text)))
            .collect();
        for (call, expected) in &verdicts {
            let is_allowed = converted.allows(*call);
            let is_correct = is_allowed == *expected || (*expected && !findings.is_empty());
            assert!(is_correct, "{call:?} is allowed: {is_allowed}\n{findings}");
        }
        let has_both = verdicts.iter().any(|one| one.1) && verdicts.iter().any(|one| !one.1);
        exact.set(exact.get() + u32::from(has_both && findings.is_empty()));
        Ok(())
    });
    result.unwrap();
    println!("{} of {total} cases had both verdicts and no finding", exact.get());
    assert!(exact.get() >= total / 20);
}
