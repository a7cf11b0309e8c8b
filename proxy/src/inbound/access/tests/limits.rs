//! Tests of a RequestLimit's burst and dry run.

use serde_json::json;

use super::build_request;
use crate::testing::{ProxyTestMesh, send_test_request};

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_counts_what_it_would_reject_beside_an_enforced_limit() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    for (name, burst, is_dry) in [("a-tried", 1, true), ("enforced", 4, false), ("tried", 3, true)] {
        let rate = json!({"unit": "day", "requests_per_unit": 10, "burst": burst});
        let spec = json!({"dryRun": is_dry, "descriptors": [{"key": "caller", "rate_limit": rate}]});
        world.put_object("isthmus.dev/v1", "RequestLimit", name, &spec);
    }
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for status in [200, 200, 200, 200, 429] {
        let response = send_test_request(caller.address(), build_request("GET", "/a", "text/plain")).await;
        assert_eq!(response.status, status);
        assert_eq!(response.headers.contains_key("x-isthmus-reason"), status == 429);
    }
    let counted = world.metrics.render();
    for (verdict, name, count) in [
        ("would-limit", "a-tried", 3),
        ("would-limit", "tried", 1),
        ("limited", "enforced", 1),
    ] {
        let line = format!("isthmus_access_total{{verdict=\"{verdict}\",by=\"RequestLimit shop/{name}\"}} {count}\n");
        assert!(counted.contains(&line), "{counted}");
    }
    world.tasks.shutdown().trigger();
}
