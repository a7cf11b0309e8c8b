//! Compares converted policies with a model of Linkerd's authorization. Each table pairs YAML with its meaning.

use proptest::{collection::vec, prelude::*};

use super::tests::{authorize, machine, policy, route};
use crate::testing::{Call, compare_with_model, convert, deployment, sample_calls};

type Condition = (&'static str, fn(&Call<'_>) -> bool);

const PODS: [(&str, &[(&str, &str)]); 4] = [
    ("app: pay, v: a", &[("app", "pay"), ("v", "a")]),
    ("app: pay, v: b", &[("app", "pay"), ("v", "b")]),
    ("app: db, v: a", &[("app", "db"), ("v", "a")]),
    ("app: pay, v: m", &[("app", "pay"), ("v", "m")]),
];
/// The item of `PODS` that is an ExternalWorkload, in the cases that have it.
const MACHINE: usize = 3;
const SELECTORS: [Condition; 6] = [
    ("", |_| true),
    ("matchLabels: {app: pay}", |call| call.labels[0].1 == "pay"),
    ("matchLabels: {app: db}", |call| call.labels[0].1 == "db"),
    ("matchLabels: {v: a}", |call| call.labels[1].1 == "a"),
    ("matchExpressions: [{key: v, operator: In, values: [b, c]}]", |call| {
        call.labels[1].1 == "b"
    }),
    (
        "matchExpressions: [{key: app, operator: NotIn, values: [db]}]",
        |call| call.labels[0].1 != "db",
    ),
];
const PORTS: [(&str, u16); 4] = [("8080", 8080), ("9090", 9090), ("http", 8080), ("unnamed", 0)];
const DEFAULTS: [Condition; 3] = [
    ("deny", |_| false),
    ("all-unauthenticated", |_| true),
    ("all-authenticated", |call| ["shop/web", "ops/web"].contains(&call.from)),
];
const CLIENTS: [Condition; 6] = [
    ("", |_| true),
    ("{kind: ServiceAccount, name: web}", |call| call.from == "shop/web"),
    (
        "{group: policy.linkerd.io, kind: MeshTLSAuthentication, name: ops}",
        |call| call.from == "ops/web",
    ),
    (
        "{group: policy.linkerd.io, kind: NetworkAuthentication, name: lan}",
        |call| call.address == "10.0.0.1",
    ),
    (
        "{kind: ServiceAccount, name: web}, {group: policy.linkerd.io, kind: NetworkAuthentication, name: lan}",
        |call| call.from == "shop/web" && call.address == "10.0.0.1",
    ),
    (
        "{group: policy.linkerd.io, kind: NetworkAuthentication, name: missing}",
        |_| false,
    ),
];
/// A path match, and an expression whose group is the matched part. The longest part wins, in some versions only
/// after exact paths.
const PATHS: [(&str, &str); 7] = [
    ("value: /", "^(/)"),
    ("value: /a", "^(/a)(?:/|$)"),
    ("type: Exact, value: /a", "^(/a)$"),
    ("type: Exact, value: /a/b", "^(/a/b)$"),
    ("type: RegularExpression, value: '/a/[^/]+'", "^(/a/[^/]+)$"),
    ("type: RegularExpression, value: '/a/[0-9]'", "^(/a/[0-9])$"),
    ("type: RegularExpression, value: '/a/[1b]'", "^(/a/[1b])$"),
];
/// In order of rising precedence.
const EXTRAS: [Condition; 4] = [
    ("", |_| true),
    ("method: GET", |call| call.request.starts_with("GET")),
    ("method: POST", |call| call.request.starts_with("POST")),
    ("headers: [{name: x-key, value: '1'}]", |call| !call.headers.is_empty()),
];

/// Indexes into the tables.
#[derive(Debug)]
struct ModelServer {
    is_for_machines: bool,
    selector: usize,
    port: usize,
    access: usize,
    clients: Vec<usize>,
    /// Path, extra condition and client.
    routes: Vec<(usize, usize, usize)>,
}

impl ModelServer {
    fn generate() -> impl Strategy<Value = Self> {
        let routes = vec((0..PATHS.len(), 0..EXTRAS.len(), 0..CLIENTS.len()), 0..4);
        let parts = (
            proptest::bool::weighted(0.15),
            0..SELECTORS.len(),
            0..PORTS.len(),
            0..8_usize,
            vec(0..CLIENTS.len(), 0..2),
            routes,
        );
        parts.prop_map(|(is_for_machines, selector, port, access, clients, routes)| Self {
            is_for_machines,
            selector,
            port,
            access: access.saturating_sub(5),
            clients,
            routes,
        })
    }

    fn to_yaml(&self, name: &str) -> String {
        let (selector, port, access) = (SELECTORS[self.selector].0, PORTS[self.port].0, DEFAULTS[self.access].0);
        let key = if self.is_for_machines {
            "externalWorkloadSelector"
        } else {
            "podSelector"
        };
        let mut yaml = policy(
            "Server",
            name,
            &format!("{key}: {{{selector}}}, port: {port}, accessPolicy: {access}"),
        );
        for client in &self.clients {
            yaml += &authorize("Server", name, CLIENTS[*client].0);
        }
        for (at, (path, extra, client)) in self.routes.iter().enumerate() {
            let own = format!("{name}-{at}");
            yaml += &route(
                &own,
                name,
                &format!("path: {{{}}}, {}", PATHS[*path].0, EXTRAS[*extra].0),
            );
            yaml += &authorize("HTTPRoute", &own, CLIENTS[*client].0);
        }
        yaml
    }

    fn allows(&self, call: &Call<'_>, paths: &[regex::Regex], prefers_exact: bool) -> bool {
        let is_common = DEFAULTS[self.access].1(call) || self.clients.iter().any(|client| CLIENTS[*client].1(call));
        let ranked = self.routes.iter().filter_map(|(path, extra, client)| {
            let length = paths[*path].captures(call.request.split_once(' ')?.1)?[1].len();
            let is_exact = prefers_exact && PATHS[*path].0.contains("Exact");
            EXTRAS[*extra].1(call).then_some(((is_exact, length, *extra), *client))
        });
        match ranked.max_by_key(|(rank, _)| *rank) {
            Some((_, client)) => is_common || CLIENTS[client].1(call),
            None => is_common && self.routes.is_empty(),
        }
    }
}

#[test]
fn policies_allow_no_more_than_linkerd() {
    let paths = PATHS.map(|(_, path)| regex::Regex::new(path).unwrap());
    let cases = (
        0..DEFAULTS.len(),
        vec(0..9_usize, MACHINE..=PODS.len()),
        vec(ModelServer::generate(), 1..3),
    );
    compare_with_model(&cases, |(default, overrides, servers)| {
        let mut yaml = policy(
            "MeshTLSAuthentication",
            "ops",
            "identityRefs: [{kind: Namespace, name: ops}]",
        );
        yaml += &policy(
            "NetworkAuthentication",
            "lan",
            "networks: [{cidr: 10.0.0.0/8, except: [10.1.0.0/16]}]",
        );
        yaml.extend(
            servers
                .iter()
                .enumerate()
                .map(|(at, server)| server.to_yaml(&format!("s{at}"))),
        );
        if overrides[0] == 8 {
            yaml += &[
                route("stale", "gone", ""),
                authorize("HTTPRoute", "stale", ""),
                authorize("Server", "gone", ""),
            ]
            .concat();
        }
        let mut verdicts = Vec::new();
        for (at, (text, labels)) in PODS.into_iter().take(overrides.len()).enumerate() {
            let own = DEFAULTS.get(overrides[at]).copied();
            let annotation =
                own.map(|own| format!("annotations: {{config.linkerd.io/default-inbound-policy: {}}}", own.0));
            let metadata = format!("labels: {{{text}}}, {}", annotation.unwrap_or_default());
            yaml += &if at == MACHINE {
                machine(&metadata)
            } else {
                deployment(&format!("d{at}"), "pay", &metadata)
            };
            for call in sample_calls(labels) {
                let server = servers
                    .iter()
                    .filter(|one| one.is_for_machines == (at == MACHINE))
                    .find(|one| SELECTORS[one.selector].1(&call) && PORTS[one.port].1 == call.port);
                let by_default = own.unwrap_or(DEFAULTS[*default]).1(&call);
                verdicts.push((
                    call,
                    server.map_or(by_default, |server| {
                        server.allows(&call, &paths, true) && server.allows(&call, &paths, false)
                    }),
                ));
            }
        }
        (convert(&yaml, DEFAULTS[*default].0.parse().ok()), verdicts)
    });
}
