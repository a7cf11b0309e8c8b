//! What a registry node has heard of requests and changes outlives it, unless the file that keeps it is damaged: then the node begins anew.

use serde_json::Value;
use tests::{Plan, Region, Sidecar, World, eventually, isthmus};

/// How many requests to a service the last hour had.
fn heard(region: &Region, service: &str) -> Result<u64, String> {
    let arguments = ["top", service, "--last=1h", "--output=json"].map(str::to_owned);
    let output = isthmus(arguments.into_iter().chain(region.connection(0)));
    let top: Value = serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
    let rows = top["rows"].as_array().ok_or("no rows")?;
    Ok(rows.iter().filter_map(|row| row["requests"].as_u64()).sum())
}

/// How many events of a kind the last hour had.
fn events(region: &Region, kind: &str) -> usize {
    let arguments = ["events", "--output=json"].map(str::to_owned);
    let output = isthmus(arguments.into_iter().chain(region.connection(0)));
    let told: Value = serde_json::from_slice(&output.stdout).unwrap();
    let events = told["events"].as_array().unwrap();
    events.iter().filter(|event| event["kind"] == kind).count()
}

async fn call(region: &Region, web: &Sidecar, service: &str, times: u64) {
    for _ in 0..times {
        web.get(service).await.unwrap();
    }
    eventually("the registry has heard of it", async || match heard(region, service)? {
        heard if heard >= times => Ok(()),
        heard => Err(format!("{heard} of {times}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_and_changes_are_known_after_a_node_was_killed_but_not_from_a_damaged_file() {
    let world = World::registry("west", 1).await;
    let region = world.west();
    let _pay = region.workload(Plan::http("pay-1")).await;
    let _cart = region.workload(Plan::http("cart-1")).await;
    let web = region.caller(Plan::new("web")).await;
    // Changes of a service within one second are one event.
    eventually("both services are listed", async || events(region, "service") >= 2).await;
    region.admin().await.export("pay.shop", &[]).await;
    eventually("the export is listed", async || events(region, "export") == 1).await;
    call(region, &web, "pay.shop", 50).await;
    let file = region.node_dir(1).join("traffic");
    let written = || std::fs::metadata(&file).and_then(|file| file.modified()).ok();
    // A save may have begun before; the second one has all of it.
    for time in ["once", "twice"] {
        let before = written();
        eventually(&format!("it is saved {time}"), async || {
            web.get("cart.shop").await.unwrap();
            written() != before
        })
        .await;
    }
    let node = region.registry();
    node.part.kill().await;
    node.part.start().await;
    assert_eq!(heard(region, "pay.shop"), Ok(50));
    assert_eq!((events(region, "export"), events(region, "restart")), (1, 1));
    region.admin().await.export("cart.shop", &[]).await;
    eventually("the new change is listed", async || events(region, "export") == 2).await;

    node.part.stop().await;
    for file in [file.with_file_name("events"), file] {
        let mut bytes = std::fs::read(&file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&file, &bytes).unwrap();
    }
    node.part.start().await;
    assert_eq!(heard(region, "pay.shop"), Ok(0));
    assert_eq!(events(region, "restart"), 0);
    call(region, &web, "pay.shop", 5).await;
    // An orderly stop saves.
    node.part.stop().await;
    node.part.start().await;
    assert_eq!(heard(region, "pay.shop"), Ok(5));
}
