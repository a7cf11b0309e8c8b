//! Exercises a region as a script would, and records exit codes, JSON fields, routes, metrics and reason codes.

use std::{io::Write, net::TcpStream, thread, time::Duration};

use crate::{
    ApiSurface,
    endpoints::{list_json_fields, list_metric_entries, probe_route_methods, send_http_request},
    region::{PathsAndKindsToProbe, PeeredRegions},
};

/// Commands that are run once, before the traffic. A release that lacks one exits with 2, which is not recorded.
const SETUP: &[&str] = &[
    "tenants set acme --namespaces acme --requests-per-second 2 --burst 5",
    "token --namespace shop --service-account cart",
    "peer token --for ap",
    "peer accept us --all",
    "registry node-token",
    "registry snapshot save snapshot",
    "accounts set shop/blog --serves cart.shop",
    "operators add alice --role read --to alice",
    "lint rules.yaml",
    "diff -f rules.yaml",
    "apply -f rules.yaml --dry-run",
    "apply -f rules.yaml",
    "access test access-test.yaml",
    "endpoints missing.shop",
    "unexport missing.shop",
    "tenants remove missing",
    "peer remove missing",
    "drill end missing",
    "export later.shop --to all",
    "export pay.shop --to later",
    "export pay.shop --to all",
    "version",
    "completion bash",
    "init proxy --region eu --cluster eu",
    "install --region eu",
    "migrate -f rules.yaml",
    "capture apply --all-but 1337 --dry-run",
    "egress-gateway network-policy",
    "operators add bob --role operate --tenant acme --to bob",
    "--credentials bob status",
    "--credentials bob tenants remove acme",
    "apply -f oidc.yaml",
    "peer same-mesh us",
    "revoke workload lost --force --reason stolen",
    "revoke workload missing",
    "trust-domains remove missing",
    "services remove missing.shop",
    "registry remove-node 9",
    "drill report missing",
    "drill watch missing",
];

/// Commands that only read.
const READS: &[&str] = &[
    "status",
    "doctor",
    "services",
    "endpoints pay.shop",
    "exports",
    "tenants",
    "peer list",
    "ca status",
    "drill list",
    "resolve pay.shop.svc.clusterset.local",
    "why eu pay.shop",
    "why eu pay.shop --caller acme/caller",
    "accounts",
    "get",
    "history VirtualService shop/pay",
    "top",
    "top --edges",
    "top --regions",
    "events",
    "slo",
    "slo pay.shop",
    "rollout status",
    "access report",
    "drill evacuate --region eu --dry-run",
    "describe VirtualService shop/pay",
    "rollout list",
    "revoke list",
    "trust-domains list",
    "what-if --region eu down",
    "drill cut-link us --dry-run --force",
    "drill fault pay.shop --errors 10 --dry-run --force",
];

/// Commands that are run once, after the traffic.
const TEARDOWN: &[&str] = &[
    "drill evacuate --region us --for 1s --force",
    "drill history",
    "drill report",
    "evacuate us --force --reason outage",
    "evacuate --undo",
    "rollout pause shop/cart",
    "rollout resume shop/cart",
    "rollout abort shop/cart",
    "revoke operator alice",
    "revoke account shop/blog --force",
    "revoke workload lost --undo",
    "peer same-mesh us --off",
    "ca request",
    "ca request --cancel",
    "endpoints release-unverified",
    "endpoints maintenance eu-pay-1",
    "delete VirtualService shop/pay",
    "rollback VirtualService shop/pay",
    "accounts remove shop/blog",
    "tenants remove acme",
    "unexport pay.shop",
    "peer repair us",
    "ca rotate",
    "peer remove us",
];

const JSON_PAGES: &[&str] = &[
    "/view",
    "/outbound",
    "/why?to=pay.shop",
    "/v1/status",
    "/v1/services",
    "/v1/services/pay.shop/endpoints",
    "/v1/tenants",
    "/v1/exports",
    "/v1/peers",
    "/v1/drills",
    "/v1/drill-runs",
    "/v1/health",
    "/v1/resolve?name=pay.shop.svc.clusterset.local",
    "/v1/why?source=eu&destination=pay.shop",
];

const RULES: &str = "\
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: pay, namespace: shop}
spec: {hosts: [pay], http: [{route: [{destination: {host: pay}}], timeout: 30s}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: callers, namespace: shop}
spec: {action: DENY, rules: [{to: [{operation: {paths: [/admin]}}]}]}
---
apiVersion: isthmus.dev/v1
kind: Rollout
metadata: {name: cart, namespace: shop}
spec: {from: v1, to: v2, steps: [{weight: 5, hold: 10m}]}
---
apiVersion: isthmus.dev/v1
kind: ServiceLevelObjective
metadata: {name: pay, namespace: shop}
spec: {successRate: 99.9, days: 30}
";

const OIDC: &str = "\
apiVersion: isthmus.dev/v1
kind: OidcBinding
metadata: {name: sre}
spec: {issuer: company, claims: [{claim: groups, value: sre}], role: read}
";

const ACCESS_TEST: &str = "\
policies: [rules.yaml]
workload: {namespace: shop, labels: {app: pay}, port: 80}
tests: [{caller: acme/caller, request: GET /, expect: allow}]
";

pub(crate) struct ApiSurfaceRecorder {
    region: PeeredRegions,
    pub(crate) surface: ApiSurface,
}

impl ApiSurfaceRecorder {
    pub(crate) fn start(region: PeeredRegions, candidates: &PathsAndKindsToProbe) -> Self {
        region.write_file("rules.yaml", RULES);
        region.write_file("oidc.yaml", OIDC);
        region.write_file("access-test.yaml", ACCESS_TEST);
        let mut surface = ApiSurface::default();
        let kinds = candidates.kinds.iter().cloned();
        surface.add(
            "kinds",
            kinds.filter(|kind| region.run_command(&format!("get {kind}")).status.success()),
        );
        for (daemon, address) in region.admin_endpoints() {
            for path in &candidates.paths {
                let methods = probe_route_methods(address, path).into_iter();
                surface.add("routes", methods.map(|method| format!("{daemon} {method} {path}")));
            }
        }
        let mut scenario = Self { region, surface };
        SETUP.iter().for_each(|line| scenario.run_once(line));
        scenario
    }

    /// Sends traffic, then records the output of all read-only commands and endpoints.
    pub(crate) fn observe(&mut self) {
        self.send_traffic();
        for line in READS {
            self.run(line);
        }
        for (daemon, address) in self.region.admin_endpoints() {
            let get = |path: &str| send_http_request(address, "GET", "localhost", path).body;
            self.surface
                .add("metrics", list_metric_entries(daemon, &get("/metrics")));
            for page in JSON_PAGES {
                let label = format!("{daemon} {}:", page.split('?').next().unwrap());
                self.surface.add("json-fields", list_json_fields(&label, &get(page)));
            }
        }
    }

    /// Whether this interface entry comes from a teardown command, which only [`Self::finish`] runs.
    pub(crate) fn is_teardown_entry(entry: &str) -> bool {
        TEARDOWN.iter().any(|line| entry.contains(&format!("isthmus {line}:")))
    }

    pub(crate) async fn finish(mut self) -> ApiSurface {
        // The drill's prediction needs recent traffic, and a round of commands can take long on a busy machine.
        self.send_traffic();
        TEARDOWN.iter().for_each(|line| self.run_once(line));
        self.region.lab.kill_all().await;
        self.surface
    }

    /// Sends requests to both regions, to a denied path, to an unknown service and over the tenant's limit, and opens a
    /// connection without TLS.
    fn send_traffic(&mut self) {
        let lab = &self.region.lab;
        let requests = [
            ("pay.shop.svc.us.region.isthmus", "/"),
            ("pay.shop", "/admin"),
            ("missing.shop.svc.clusterset.local", "/"),
        ];
        for (host, path) in requests.into_iter().chain([("pay.shop", "/"); 10]) {
            let response = send_http_request(lab.callers[0].outbound, "GET", host, path);
            let reason = response.header("x-isthmus-reason");
            self.surface
                .add("reasons", reason.map(|reason| format!("{} {reason}", response.status)));
        }
        let mut stream = TcpStream::connect(lab.regions[0].gateways[0].listen).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        drop(stream);

        // Wait for the proxies' metrics, which they report once a second.
        thread::sleep(Duration::from_secs(1));
    }

    fn run(&mut self, line: &str) -> Option<i32> {
        let output = self.region.run_command(line);
        let fields = list_json_fields(&format!("isthmus {line}:"), &String::from_utf8_lossy(&output.stdout));
        self.surface.add("json-fields", fields);
        output.status.code()
    }

    fn run_once(&mut self, line: &str) {
        let code = self.run(line).filter(|code| *code != cli::CliExitCode::Usage as i32);
        self.surface
            .add("exit-codes", code.map(|code| format!("isthmus {line}: {code}")));
    }
}
