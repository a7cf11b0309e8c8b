//! What an operator asks about single requests: which failed, what became of this one, and how a service does against its promise. Each proxy
//! is attached to any of the region's nodes, and the answer is whole.

use http::Request;
use http_body_util::Empty;
use serde_json::{Value, json};
use tests::{Plan, Region, World, eventually, isthmus};

/// What a command says, a JSON value a line.
fn ask(region: &Region, arguments: &[&str]) -> Result<Vec<Value>, String> {
    let arguments = arguments.iter().map(|&argument| argument.to_owned());
    let connection = region.connection(0);
    let output = isthmus(arguments.chain(connection));
    let (said, noted) = (
        String::from_utf8_lossy(&output.stdout).into_owned(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    );
    if !output.status.success() {
        return Err(format!("{said}{noted}"));
    }
    let values = serde_json::Deserializer::from_str(&said).into_iter::<Value>();
    values
        .collect::<Result<_, _>>()
        .map_err(|error| format!("{error}: {said}"))
}

fn request(path: &str, id: &str) -> Request<Empty<bytes::Bytes>> {
    let request = Request::get(path).header("host", "pay.shop").header("x-request-id", id);
    request.body(Empty::new()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_request_is_found_at_both_proxies() {
    let world = World::registry("west", 3).await;
    let region = world.west();
    let pay = region.workload(Plan::http("pay-1")).await;
    let web = region.caller(Plan::new("web")).await;
    web.reaches("pay.shop", "pay-1", |name| name == "west-pay-1").await;
    pay.application.as_ref().unwrap().fail_every(1);
    let reply = web.exchange(request("/cards/17?secret=1", "lost-1")).await.unwrap();
    assert_eq!(reply.status, 500);
    pay.application.as_ref().unwrap().fail_every(0);

    let seen = ask(
        region,
        &["tap", "pay.shop", "--failed", "--last=1h", "--count=1", "--output=json"],
    )
    .unwrap();
    let seen = &seen[0];
    assert_eq!(
        (&seen["path"], &seen["caller"]),
        (&json!("/cards/17"), &json!("shop/web")),
        "{seen}"
    );
    assert_eq!(
        (&seen["status"], &seen["inbound"]),
        (&json!(500), &json!(false)),
        "{seen}"
    );

    let trace = ask(region, &["trace", "lost-1", "--output=json"]).unwrap();
    let hops = trace[0]["hops"].as_array().unwrap();
    let proxies: Vec<_> = hops
        .iter()
        .map(|hop| (hop["proxy"].as_str(), hop["inbound"].as_bool()))
        .collect();
    assert_eq!(
        proxies,
        [(Some("west-web"), Some(false)), (Some("west-pay-1"), Some(true))]
    );

    let unknown = ask(region, &["trace", "good-1"]).unwrap_err();
    assert!(unknown.contains("isthmus tap --request good-1"), "{unknown}");

    // A good one is seen by who looks for it.
    let (tapped, sent) = std::thread::scope(|scope| {
        let tap = scope.spawn(|| ask(region, &["tap", "--request=good-1", "--count=2", "--output=json"]));
        let sent = tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(async {
                let mut sent = 0;
                while !tap.is_finished() {
                    sent += 1;
                    web.exchange(request("/", "good-1")).await.unwrap();
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                }
                sent
            })
        });
        (tap.join().unwrap(), sent)
    });
    assert_eq!(tapped.unwrap().len(), 2, "of {sent}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promise_is_measured_by_what_callers_saw() {
    let world = World::registry("west", 1).await;
    let region = world.west();
    let pay = region.workload(Plan::http("pay-1")).await;
    let web = region.caller(Plan::new("web")).await;
    let objective = json!({
        "apiVersion": "isthmus.dev/v1",
        "kind": "ServiceLevelObjective",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"successRate": 99.9, "latency": {"percentile": 99, "limit": "30s"}},
    });
    region.admin().await.apply(&[objective]).await;
    web.reaches("pay.shop", "pay-1", |name| name == "west-pay-1").await;
    pay.application.as_ref().unwrap().fail_every(2);
    for _ in 0..40 {
        web.get("pay.shop").await.unwrap();
    }
    eventually("both promises are measured", async || {
        let said = ask(region, &["slo", "--output=json"])?;
        let objectives = said[0]["objectives"].as_array().ok_or("no list")?.clone();
        let hour = |row: &Value| (row["spans"][2]["requests"].as_u64(), row["spans"][2]["missed"].as_u64());
        match objectives.iter().map(hour).collect::<Vec<_>>().as_slice() {
            [(Some(40..), Some(20)), (Some(40..), Some(0))] => Ok(()),
            counts => Err(format!("{counts:?}")),
        }
    })
    .await;
    let arguments: Vec<_> = ["doctor".to_owned()].into_iter().chain(region.connection(0)).collect();
    let doctor = String::from_utf8(isthmus(&arguments).stdout).unwrap();
    // How bad it is depends on how long ago the first request was.
    assert!(doctor.contains("objectives"), "{doctor}");
}

/// Requests of a caller, and those of them that failed.
fn met(region: &Region, caller: &str) -> Result<(u64, u64), String> {
    let top = ask(region, &["top", "pay.shop", "--edges", "--last=10m", "--output=json"])?;
    let rows = top[0]["rows"].as_array().ok_or("no rows")?;
    let own: Vec<_> = rows.iter().filter(|row| row["caller"] == caller).collect();
    let failed = own.iter().filter_map(|row| row["failed"].as_object());
    let failed = failed
        .flat_map(|failed| failed.values().filter_map(Value::as_u64))
        .sum();
    let requests = own.iter().filter_map(|row| row["requests"].as_u64()).sum();
    Ok((requests, failed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_sees_what_callers_of_another_region_meet_with() {
    let world = World::regions(["west", "east"]).await;
    let (west, east) = (world.west(), world.east());
    let pay = east.workload(Plan::http("pay-1")).await;
    east.admin().await.export("pay.shop", &[]).await;
    let objective = json!({
        "apiVersion": "isthmus.dev/v1",
        "kind": "ServiceLevelObjective",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"successRate": 99.9},
    });
    east.admin().await.apply(&[objective]).await;
    let web = west.caller(Plan::new("web")).await;
    web.reaches("pay.shop", "the only one", |name| name == "east-pay-1")
        .await;
    let application = pay.application.as_ref().unwrap();
    application.fail_every(2);
    for _ in 0..40 {
        web.get("pay.shop").await.unwrap();
    }
    application.fail_every(1);
    let reply = web.exchange(request("/cards/17", "lost-2")).await.unwrap();
    assert_eq!(reply.status, 500);

    let hops = json!([["west-web", "west", false], ["east-pay-1", "east", true]]);
    for region in [west, east] {
        let trace = ask(region, &["trace", "lost-2", "--output=json"]).unwrap();
        let found = trace[0]["hops"].as_array().unwrap().iter();
        let found = found.map(|hop| json!([hop["proxy"], hop["proxy_region"], hop["inbound"]]));
        assert_eq!(found.collect::<Value>(), hops, "{trace:?}");
        assert_eq!(trace[0]["silent"], json!([]));
    }

    // What fails on the way is known to the caller's region alone.
    pay.kill().await;
    for _ in 0..5 {
        let reply = web.get("pay.shop").await.unwrap();
        // 502 on a connection whose end has not come through the gateway yet.
        assert!([502, 503].contains(&reply.status), "{reply:?}");
    }
    let visitor = "spiffe://west/ns/shop/sa/web";
    eventually("both regions count the same", async || {
        let (here, there) = (met(west, "shop/web")?, met(east, visitor)?);
        if here == there && here.1 >= 26 {
            Ok(())
        } else {
            Err(format!("{here:?} and {there:?}"))
        }
    })
    .await;
    eventually("the budget is the callers'", async || {
        let said = ask(east, &["slo", "pay.shop", "--output=json"])?;
        let promise = &said[0]["promises"][0];
        let missed = |by: &Value| by.as_u64().filter(|missed| *missed >= 26);
        let callers: Vec<_> = promise["missed_by"].as_array().ok_or("nobody")?.iter().collect();
        let is_named = callers.iter().all(|by| by["caller"] == visitor);
        match missed(&promise["spans"][2]["missed"]) {
            Some(_) if is_named => Ok(()),
            _ => Err(promise.to_string()),
        }
    })
    .await;

    west.registry().part.kill().await;
    eventually("the silent region is named", async || {
        // The callee's proxy is gone, too: nobody else has kept the request.
        let trace = ask(east, &["trace", "lost-2"]).unwrap_err();
        let top = ask(east, &["top", "--output=json"])?;
        if trace.contains("region west did not answer") && top[0]["silent"][0]["region"] == "west" {
            Ok(())
        } else {
            Err(format!("{trace} {top:?}"))
        }
    })
    .await;
}
