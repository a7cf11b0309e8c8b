//! With default timeouts, uploads and responses that take a minute succeed, locally and across regions, and no endpoint
//! is ejected.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, join3};
use http::{Request, header};
use http_body_util::Full;
use tests::{
    TestFederation, TestSidecar, TestSidecarSpec,
    http::{BufferedResponse, ClientHttpVersion, fetch_admin_page, fetch_response_within},
    test_body::{self, BodyChecksum},
};

const MINUTE: Duration = Duration::from_secs(60);
/// The clients' timeout, longer than the slowest request.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(90);
/// The size of a slow upload, which sends two chunks per second.
const BYTES: usize = 120 * 16 * 1024;
const EJECTIONS: &str = "isthmus_outbound_ejections_total";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn upload_client_stream_and_long_poll_may_take_a_minute() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let plan = |location: &str| {
        let plan = TestSidecarSpec::new(&format!("{location}-1")).with_service(location, 80, "http");
        plan.with_service(&format!("{location}-rpc"), 90, "grpc")
    };
    let _near = world.west_region().start_workload(plan("near")).await;
    let _far = world.east_region().start_workload(plan("far")).await;
    for service in ["far.shop", "far-rpc.shop"] {
        world
            .east_region()
            .connect_admin()
            .await
            .export_service(service, &[])
            .await;
    }
    let web = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("web"))
        .await;
    for host in ["near.shop", "near-rpc.shop:90", "far.shop", "far-rpc.shop:90"] {
        web.wait_until_served_by(host, "its application", |_| true).await;
    }

    let ejections = web.scrape_metric(EJECTIONS).await;
    let calls = ["near", "far"].map(|location| {
        Box::pin(join3(
            check_slow_upload(&web, location),
            check_client_stream(&web, location),
            check_long_poll(&web, location),
        ))
    });
    let results = join_all(calls).await.into_iter().flat_map(<[_; 3]>::from);
    let errors: Vec<_> = results.filter_map(Result::err).collect();
    assert!(errors.is_empty(), "{errors:#?}");
    assert!(ejections.is_some(), "{EJECTIONS} is shown");
    assert_eq!(web.scrape_metric(EJECTIONS).await, ejections, "no endpoint was ejected");
    let (_, routes) = fetch_admin_page(web.pages, "/outbound").await.unwrap();
    assert!(
        routes.contains("far-rpc") && !routes.contains("\"ejected\":true"),
        "{routes}"
    );
}

async fn check_slow_upload(web: &TestSidecar, location: &str) -> Result<(), String> {
    let request = Request::post("/sum")
        .header(header::HOST, format!("{location}.shop"))
        .body(test_body::build_slow_body(BYTES, MINUTE))
        .unwrap();
    let reply = fetch_response_within(CLIENT_TIMEOUT, web.outbound, ClientHttpVersion::One, request).await;
    check_response(&format!("upload, {location}"), reply, |reply| {
        reply.text() == BodyChecksum::of_test_data(BYTES).to_string()
    })
}

async fn check_client_stream(web: &TestSidecar, location: &str) -> Result<(), String> {
    let request = Request::post(format!("http://{location}-rpc.shop:90/trailers"))
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(test_body::build_slow_body(BYTES, MINUTE))
        .unwrap();
    let reply = fetch_response_within(CLIENT_TIMEOUT, web.outbound, ClientHttpVersion::Two, request).await;
    check_response(&format!("client stream, {location}"), reply, |reply| {
        let trailer = |name| reply.trailers.get(name).and_then(|value| value.to_str().ok());
        trailer("grpc-status") == Some("0") && trailer("x-bytes") == Some(&BYTES.to_string())
    })
}

async fn check_long_poll(web: &TestSidecar, location: &str) -> Result<(), String> {
    let request = Request::get(format!("/after/{}", MINUTE.as_secs()))
        .header(header::HOST, format!("{location}.shop"))
        .body(Full::<Bytes>::default())
        .unwrap();
    let reply = fetch_response_within(CLIENT_TIMEOUT, web.outbound, ClientHttpVersion::One, request).await;
    check_response(&format!("long poll, {location}"), reply, |reply| {
        reply.text().ends_with(&format!("{location}-1"))
    })
}

fn check_response(
    what: &str,
    reply: anyhow::Result<BufferedResponse>,
    is_expected: impl Fn(&BufferedResponse) -> bool,
) -> Result<(), String> {
    match reply {
        Ok(reply) if reply.status == 200 && is_expected(&reply) => Ok(()),
        Ok(reply) => Err(format!("{what}: {} {} {:?}", reply.status, reply.text(), reply.headers)),
        Err(error) => Err(format!("{what}: {error:#}")),
    }
}
