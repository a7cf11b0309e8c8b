//! Runs a migration and evaluates its output with the parser and authorizer that proxies use.

use std::net::SocketAddr;

use http::{HeaderMap, HeaderName};
use mesh_core::{
    access::{Authorizer, PolicyWorkload},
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
use serde_json::Value;

use crate::{DefaultPolicy, MigrateOptions, Migration, Severity, SourceDocument, migrate};

/// The region and trust domain in which the output is applied.
const REGION: &str = "local";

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
            default_policy,
            ..MigrateOptions::default()
        },
    )
}

pub(crate) fn convert_with(yaml: &str, options: &MigrateOptions) -> Converted {
    let documents = read_documents(yaml).unwrap().into_iter();
    let documents = documents.map(|document| SourceDocument {
        file: "in.yaml".to_owned(),
        document,
    });
    let migration = migrate(documents.collect(), options);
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
        Authorizer::compile(&self.view, &workload).predict(&request).code() == "allowed"
    }
}
