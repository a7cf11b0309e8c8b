//! An application hangs or fails while its health check passes, and `isthmus why` shows what its clients' proxies do.

use std::time::Duration;

use futures_util::future::join_all;
use tests::{InProcessRegion, TestSidecar, eventually, run_isthmus};

use super::{drill::start_two_regions, metrics::assert_proxy_metric_is_documented};

const CLIENTS: usize = 10;
/// How long a client waits for a response, and then until its next request.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
const CLIENT_PAUSE: Duration = Duration::from_millis(250);

/// Calls `pay.shop` from several clients while `story` runs.
async fn run_under_load(web: &TestSidecar, story: impl Future<Output = ()>) {
    let client = async |_| {
        loop {
            // The story makes requests fail, and checks how the proxy reacts.
            let _ = tokio::time::timeout(CLIENT_TIMEOUT, web.send_get("pay.shop")).await;
            tokio::time::sleep(CLIENT_PAUSE).await;
        }
    };
    tokio::select! {
        () = Box::pin(story) => {}
        _ = join_all((0..CLIENTS).map(&client)) => {}
    }
}

/// Waits until one output of `isthmus why` has, for each of `lines`, a line with all its parts.
async fn wait_for_explanation(region: &InProcessRegion, source: &str, lines: &[&[&str]]) {
    wait_for_output(region, &format!("why {source} pay.shop"), lines).await;
}

async fn wait_for_output(region: &InProcessRegion, command: &str, lines: &[&[&str]]) {
    eventually(&format!("{command} shows {lines:?}"), async || {
        let words = command.split(' ').map(str::to_owned);
        let arguments: Vec<_> = words.chain(region.cli_flags(0)).collect();
        // The load runs on this task, so the command must not block it.
        let output = tokio::task::spawn_blocking(|| run_isthmus(arguments)).await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let is_shown = |parts: &&[&str]| text.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        if lines.iter().all(is_shown) {
            return Ok(());
        }
        tokio::time::sleep(CLIENT_PAUSE).await;
        Err(text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_name_a_hang_and_the_region_that_takes_over() {
    let (world, [here, _there, web]) = start_two_regions().await;
    // The proxy learns the service's usual latency.
    web.responder_names("pay.shop", 20).await;
    here.application.as_ref().unwrap().set_hung(true);
    run_under_load(&web, async {
        let expected: [&[&str]; 3] = [
            &["region east 100 %", "has stopped responding and gets only probes"],
            &["0.0%", "west", "diverted by 1 proxy: its tier has stopped responding"],
            &["100.0%", "east", "ready"],
        ];
        for source in ["west", &web.id] {
            wait_for_explanation(world.west_region(), source, &expected).await;
        }
        for command in ["top", "why west pay.shop", "doctor", "status"] {
            wait_for_output(world.west_region(), command, &[&["pay.shop  hanging in west: "]]).await;
        }
        let event = ["failover", "pay.shop", "hanging in west: "];
        wait_for_output(world.west_region(), "events pay.shop", &[&event]).await;
        eventually("east serves the requests", async || {
            // A probe still hangs.
            let called = tokio::time::timeout(CLIENT_TIMEOUT, web.call_service("pay.shop")).await;
            called.is_ok_and(|name| name.as_deref() == Ok("east-pay-1"))
        })
        .await;
    })
    .await;
    assert_proxy_metric_is_documented(&web, "isthmus_outbound_diversions_total").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn why_says_that_traffic_stays_when_every_region_fails() {
    let (world, [here, there, web]) = start_two_regions().await;
    web.responder_names("pay.shop", 20).await;
    for workload in [&there, &here] {
        workload.application.as_ref().unwrap().fail_every_nth(1);
    }
    let expected: [&[&str]; 2] = [
        &["errors in the other tiers too, so traffic stays"],
        &["west", "kept in use by 1 proxy"],
    ];
    run_under_load(&web, wait_for_explanation(world.west_region(), "west", &expected)).await;
}
