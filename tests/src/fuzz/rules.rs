//! Fuzz targets for configuration objects and the route tables compiled from them.

use http::{HeaderMap, HeaderName, HeaderValue};
use mesh::{
    model::{
        CatalogResource, CatalogUpdate, ConfigObject, Cursor, ExportAudience, ObjectId, Port, Protocol, Service,
        Timestamp, View,
    },
    route::{ClientAttributes, RouteDecision, RouteTable, RouteTarget},
    rules::{self, FindingSeverity, RequestAttributes},
};
use serde_json::{Value, json};

/// Parses an object of any kind. It must be accepted or rejected with a reason, deterministically.
pub fn fuzz_object_parser(data: &[u8]) {
    let Ok(object) = serde_json::from_slice::<Value>(data) else {
        return;
    };
    let (read, findings) = rules::parse_object(&object);
    let is_refused = findings
        .iter()
        .any(|finding| finding.verdict == FindingSeverity::Refused);
    assert_eq!(read.is_none(), is_refused, "{findings:?}");
    assert!(findings.iter().all(|finding| !finding.text.is_empty()));
    assert_eq!(rules::parse_object(&object), (read, findings));
}

/// Converts another mesh's manifests. The output must be valid.
pub fn fuzz_migration(data: &[u8]) {
    let documents = mesh::yaml::read_documents(&String::from_utf8_lossy(data)).unwrap_or_default();
    let documents = documents.into_iter().map(|document| mesh_migrate::SourceDocument {
        file: String::new(),
        document,
    });
    let (documents, options) = (documents.collect::<Vec<_>>(), mesh_migrate::MigrateOptions::default());
    let policies = mesh_migrate::migrate_network_policies(documents.clone(), &options).objects;
    let policies = policies.into_iter().filter(|it| it["kind"] != "NetworkPolicy");
    for object in policies.chain(mesh_migrate::migrate(documents, &options).objects) {
        assert!(rules::parse_object(&object).0.is_some(), "{object}");
    }
}

/// A route match for the naive reference implementation.
#[derive(Clone, Copy)]
struct NaiveRouteMatch {
    is_exact: bool,
    path: &'static str,
    method: Option<&'static str>,
    header: Option<&'static str>,
}

impl NaiveRouteMatch {
    fn matches(&self, method: &str, path: &str, header: Option<&str>) -> bool {
        let is_below = || self.path == "/" || path.strip_prefix(self.path).is_some_and(|rest| rest.starts_with('/'));
        (path == self.path || !self.is_exact && is_below())
            && self.method.is_none_or(|own| own == method)
            && self.header.is_none_or(|own| header == Some(own))
    }

    /// Precedence among matching rules: the highest rank wins, and the first on a tie.
    fn precedence(&self) -> impl Ord + use<> {
        (
            self.is_exact,
            self.path.len(),
            self.method.is_some(),
            self.header.is_some(),
        )
    }

    fn as_json(&self) -> Value {
        let headers = self.header.map(|value| json!([{"name": "x-test", "value": value}]));
        let kind = if self.is_exact { "Exact" } else { "PathPrefix" };
        json!({"path": {"type": kind, "value": self.path}, "method": self.method, "headers": headers})
    }
}

/// Derives rules and a request from the input, one byte per choice. The compiled table must agree with a naive linear
/// search.
pub fn fuzz_route_matching(data: &[u8]) {
    const PATHS: [&str; 8] = ["/", "/a", "/ab", "/a/b", "/a/b/c", "/b", "/b/a", "/a/bc"];
    const METHODS: [&str; 2] = ["GET", "POST"];
    const HEADERS: [&str; 2] = ["1", "2"];
    let pick = |byte: u8, from: &[&'static str; 2]| from.get(usize::from(byte % 3)).copied();
    let [path, method, header, tests @ ..] = data else {
        return;
    };
    let path = PATHS[usize::from(path % 8)];
    let (method, header) = (METHODS[usize::from(method % 2)], pick(*header, &HEADERS));
    let read = |bytes: &[u8; 4]| NaiveRouteMatch {
        is_exact: bytes[0] % 2 == 1,
        path: PATHS[usize::from(bytes[1] % 8)],
        method: pick(bytes[2], &METHODS),
        header: pick(bytes[3], &HEADERS),
    };
    let (tests, _) = tests.as_chunks::<4>();
    let tests: Vec<_> = tests.iter().take(16).map(read).collect();
    if tests.is_empty() {
        return;
    }
    let mut best: Option<usize> = None;
    for at in (0..tests.len()).filter(|at| tests[*at].matches(method, path, header)) {
        if best.is_none_or(|best| tests[at].precedence() > tests[best].precedence()) {
            best = Some(at);
        }
    }
    let mut headers = HeaderMap::new();
    if let Some(value) = header {
        headers.insert(HeaderName::from_static("x-test"), HeaderValue::from_static(value));
    }
    let request = RequestAttributes {
        method,
        path,
        query: None,
        host: "pay.shop",
        headers: &headers,
    };
    let table = compile_route_table(&tests);
    let decided = match table.decide(&request) {
        RouteDecision::Rule(entry, _) => Some(entry.rule.name.clone()),
        RouteDecision::Nobody => None,
        RouteDecision::Free => panic!("there are rules"),
    };
    assert_eq!(decided, best.map(|at| format!("rule {}", at + 1)), "{method} {path}");
}

/// Compiles an HTTPRoute for `pay.shop` with one rule per match.
fn compile_route_table(tests: &[NaiveRouteMatch]) -> RouteTable {
    let refs = json!([{"name": "pay", "port": 80}]);
    let rules = tests
        .iter()
        .map(|test| json!({"matches": [test.as_json()], "backendRefs": refs}));
    let body = json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"parentRefs": [{"group": "", "kind": "Service", "name": "pay"}], "rules": rules.collect::<Vec<_>>()},
    });
    let region = super::build_test_locality().region;
    let name = "pay.shop".parse().expect("valid");
    let target = RouteTarget {
        service: name,
        port: 80,
        protocol: Protocol::Http,
        region: None,
        subset: None,
        routed_from: None,
    };
    let service = Service {
        name: target.service.clone(),
        ports: vec![Port {
            name: String::new(),
            number: target.port,
            protocol: target.protocol,
        }],
        virtual_ips: Vec::new(),
        origins: vec![region.clone()],
        created_at: Timestamp(1),
        conflict: String::new(),
        peer_ports: Vec::new(),
        exported_to: ExportAudience::Nobody,
        headless: false,
    };
    let namespace = target.service.namespace().clone();
    let object = ConfigObject {
        id: ObjectId::new("HTTPRoute", namespace, "pay", region.clone()).expect("valid"),
        body: body.to_string().into(),
        created_at: Timestamp(1),
        generation: 1,
    };
    let view = View::default().with_update(CatalogUpdate {
        region,
        held: Cursor::default(),
        full: true,
        upserts: vec![CatalogResource::Service(service), CatalogResource::Object(object)],
        removed: Vec::new(),
        committed_at: None,
    });
    let (_, entry) = view.service(&target.service).expect("the service was just inserted");
    RouteTable::compile(&view, entry, &target, &ClientAttributes::default())
}
