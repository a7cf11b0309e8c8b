//! Calls every RPC with every kind of certificate over real TLS, and checks the results against the registry's
//! authorization table, which SECURITY.md also shows.

use std::{fs, path::Path};

use registry::authz::{self, CallerRole, HTTP_ENDPOINTS, METHOD_PERMISSIONS};
use tests::{TestFederation, certs, http, raw_grpc::RawGrpcClient};

fn read_repo_file(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap()
}

#[test]
fn security_md_contains_authorization_table() {
    let table = authz::markdown_table();
    assert!(
        read_repo_file("SECURITY.md").contains(&table),
        "put this into SECURITY.md, under \"Who may call what\":\n\n{table}"
    );
}

#[test]
fn every_http_route_is_in_authorization_table() {
    let mut routes = 0;
    for source in ["registry/src/api/http.rs", "mesh/src/admin.rs"] {
        for rest in read_repo_file(source).split(".route(\"").skip(1) {
            let path = rest.split('"').next().unwrap();
            routes += 1;
            // The registry's table omits `/config`, which only gateways and proxies serve.
            let listed = path == "/config" || HTTP_ENDPOINTS.iter().any(|(page, _)| *page == path);
            assert!(listed, "{path} needs a line in PAGES, registry/src/identity/authz.rs");
        }
    }
    assert!(routes > 15, "only {routes} routes were found");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_enforces_authorization_table() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let (west, east) = (
        certs::SigningCa::from_region(world.west_region()),
        certs::SigningCa::from_region(world.east_region()),
    );
    let callers = [
        (CallerRole::Newcomer, None),
        (
            CallerRole::Workload,
            Some(west.issue_workload_cert("spiffe://west/ns/shop/sa/pay")),
        ),
        (
            CallerRole::Gateway,
            Some(west.issue_workload_cert("spiffe://west/ns/isthmus-system/sa/gateway")),
        ),
        (
            CallerRole::Reader,
            Some(west.issue_workload_cert("spiffe://west/ns/isthmus-system/sa/operator-read")),
        ),
        (
            CallerRole::Operator,
            Some(west.issue_workload_cert("spiffe://west/ns/isthmus-system/sa/operator-operate")),
        ),
        (
            CallerRole::Administrator,
            Some(west.issue_workload_cert("spiffe://west/ns/isthmus-system/sa/operator")),
        ),
        (
            CallerRole::Controller,
            Some(west.issue_workload_cert("spiffe://west/ns/isthmus-system/sa/controller")),
        ),
        (
            CallerRole::Registry,
            Some(west.issue_workload_cert("spiffe://west/ns/isthmus-system/sa/registry")),
        ),
        (
            CallerRole::Peer,
            Some(east.issue_workload_cert("spiffe://east/ns/isthmus-system/sa/registry")),
        ),
        (
            CallerRole::Foreigner,
            Some(east.issue_workload_cert("spiffe://east/ns/isthmus-system/sa/operator")),
        ),
        (
            CallerRole::Foreigner,
            Some(east.issue_workload_cert("spiffe://east/ns/shop/sa/pay")),
        ),
        (
            CallerRole::Foreigner,
            Some(west.issue_workload_cert("spiffe://west/ns/isthmus-system/sa/other")),
        ),
    ];
    let node = world.west_region().first_node();
    let mut calls = 0;
    for (who, cert) in &callers {
        for (prefix, address) in [
            ("/isthmus.registry.", node.api),
            ("/isthmus.admin.", node.api),
            ("/isthmus.raft.", node.raft),
            ("/isthmus.federation.", node.federation),
        ] {
            let mut client = RawGrpcClient::open(address, cert.as_ref()).await.unwrap();
            for rule in METHOD_PERMISSIONS.iter().filter(|rule| rule.method.starts_with(prefix)) {
                let grpc_status = client.call(rule.method, &[]).await.unwrap();
                let denied = grpc_status.message.contains("is%20not%20allowed%20to%20call")
                    || grpc_status.message.contains("is not allowed to call");
                let should = !rule.allows(*who);
                assert_eq!(denied, should, "{who} calls {}: {grpc_status:?}", rule.method);
                if denied {
                    let code = if *who == CallerRole::Newcomer { 16 } else { 7 };
                    assert_eq!(
                        grpc_status.code,
                        Some(code),
                        "{who} calls {}: {grpc_status:?}",
                        rule.method
                    );
                }
                calls += 1;
            }
            let grpc_status = client.call(&format!("{prefix}v1.Nothing/Nothing"), &[]).await.unwrap();
            assert_eq!(
                grpc_status.code,
                Some(12),
                "{who} calls an unknown method: {grpc_status:?}"
            );
        }
    }
    assert_eq!(calls, callers.len() * proto::METHODS.len());

    for (path, _) in HTTP_ENDPOINTS {
        let path = path.replace("{service}", "pay.shop");
        let (status, text) = http::fetch_admin_page(node.http, &path).await.unwrap();
        let known = status != 404 || text.contains("not found");
        assert!(known && status != 405, "{path}: {status} {text}");
        let request = ::http::Request::post(path.as_str())
            .header("host", "x")
            .body(http_body_util::Full::<bytes::Bytes>::default())
            .unwrap();
        let reply = http::fetch_response(node.http, http::ClientHttpVersion::One, request)
            .await
            .unwrap();
        assert_eq!(reply.status, 405, "nothing is changed over plain HTTP: {path}");
    }
    world.west_region().check_registry_available().await.unwrap();
}
