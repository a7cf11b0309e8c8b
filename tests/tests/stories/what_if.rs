//! `isthmus what-if` asks the peer about its policies, and predicts a denial before any request meets it.

use std::time::Duration;

use serde_json::json;
use tests::{TestFederation, TestSidecarSpec, eventually, run_isthmus};

use super::questions::check_output_line;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_in_the_surviving_region_is_predicted() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let (west, east) = (world.west_region(), world.east_region());
    let _here = west.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let _there = east.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let web = west.start_client_sidecar(TestSidecarSpec::new("web")).await;
    web.wait_until_served_by("pay.shop", "its own region", |name| name == "west-pay-1")
        .await;
    let policy = json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"rules": [{"from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}]}]},
    });
    for region in [west, east] {
        let admin = region.connect_admin().await;
        admin.apply_objects(std::slice::from_ref(&policy)).await;
        admin.export_service("pay.shop", &[]).await;
    }
    let command = "what-if --region west down";
    let run = |command: &str| run_isthmus(command.split(' ').map(str::to_owned).chain(west.cli_flags(0)));
    let load = async {
        loop {
            web.send_get("pay.shop").await.unwrap();
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    };
    let story = async {
        let row = [
            "pay.shop",
            "east 100 %",
            "east denies shop/web of west",
            "peer same-mesh west",
        ];
        for region in [west, east] {
            eventually("the denial is predicted", async || {
                check_output_line(region, command, &row)
            })
            .await;
        }
        assert_eq!(run(command).status.code(), Some(1));

        check_output_line(east, "peer same-mesh west", &["cluster.local"]).unwrap();
        eventually("the remedy clears the denial", async || run(command).status.success()).await;
        assert_eq!(run("what-if --region west --zone none down").status.code(), Some(3));
    };
    tokio::select! {
        () = Box::pin(story) => {}
        () = load => {}
    }
}
