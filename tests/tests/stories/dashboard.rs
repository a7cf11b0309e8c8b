//! Tests `isthmus dashboard`: its pages under known traffic, its behavior in a real browser, and its protection against
//! other local users.

mod browser;

use std::{net::SocketAddr, process::Stdio};

use bytes::Bytes;
use futures_util::future::join_all;
use http::Request;
use http_body_util::Full;
use proto::admin::v1::ReadOptions;
use serde_json::json;
use tests::{
    InProcessRegion, TEST_TIMEOUT, TestFederation, TestOperator, TestSidecarSpec, eventually, find_isthmus_binary,
    http::{BufferedResponse, ClientHttpVersion, fetch_response},
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

use super::drill::run_under_load;

async fn count_drills(admin: &TestOperator) -> usize {
    let read = ReadOptions::default();
    let listed = admin
        .call_rpc(|mut admin| async move { admin.list_drills(read).await })
        .await;
    listed.unwrap().drills.len()
}

pub(super) struct DashboardProcess {
    process: Child,
    at: SocketAddr,
    /// The URL that the command printed.
    url: String,
    /// The dashboard's URL path prefix, which contains its secret key.
    base: String,
}

impl DashboardProcess {
    pub(super) async fn open(region: &InProcessRegion) -> Self {
        // On a busy machine, the short timeout can end the command before it serves.
        let mut started = None;
        eventually("the dashboard prints its address", async || {
            let mut process = Command::new(find_isthmus_binary())
                .args(["dashboard", "--timeout=2s"])
                .args(region.cli_flags(0))
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .kill_on_drop(true)
                .spawn()
                .unwrap();
            let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
            let line = tokio::time::timeout(TEST_TIMEOUT, lines.next_line()).await;
            started = line.unwrap().unwrap().map(|line| (process, line));
            started.is_some()
        })
        .await;
        let (process, line) = started.unwrap();
        let url = line.split_once(": ").unwrap().1.to_owned();
        let (at, key) = url.trim_start_matches("http://").split_once('/').unwrap();
        Self {
            process,
            at: at.parse().unwrap(),
            base: format!("/{key}"),
            url,
        }
    }

    async fn send_request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &'static str,
    ) -> BufferedResponse {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::new(Bytes::from_static(body.as_bytes()))).unwrap();
        fetch_response(self.at, ClientHttpVersion::One, request).await.unwrap()
    }

    pub(super) async fn fetch_page(&self, path: &str) -> String {
        let path = format!("{}{path}", self.base);
        self.send_request("GET", &path, &[("host", &self.at.to_string())], "")
            .await
            .text()
    }

    /// Submits the dashboard's form that starts a failover drill.
    pub(super) async fn start_drill(&self, order: &'static str) -> BufferedResponse {
        let (host, origin) = (self.at.to_string(), format!("http://{}", self.at));
        let kind = "application/x-www-form-urlencoded";
        let headers = [("host", host.as_str()), ("origin", &origin), ("content-type", kind)];
        self.send_request("POST", &format!("{}drills", self.base), &headers, order)
            .await
    }

    pub(super) async fn wait_for_text(&self, path: &str, parts: &[&str]) {
        eventually(&format!("{path} shows {parts:?}"), async || {
            let page = self.fetch_page(path).await;
            match parts.iter().find(|part| !page.contains(**part)) {
                None => Ok(()),
                Some(part) => Err(format!("no {part} in {page}")),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_show_traffic_rules_and_registry_state() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let pay = region
        .start_workload(TestSidecarSpec::http_server("pay-1").with_version("v1"))
        .await;
    let web = region.start_client_sidecar(TestSidecarSpec::new("web")).await;
    pay.application.as_ref().unwrap().fail_every_nth(2);
    let dashboard = DashboardProcess::open(region).await;
    run_under_load(&web, async {
        let problem = [
            "1 service with failing requests",
            "pay.shop</a> in <b>west",
            "✕ errors",
            "west → west: failing",
        ];
        dashboard.wait_for_text("", &problem).await;
        let service = ["✕ errors", "shop/web", "1 of 1 ready in west", "data-charts"];
        dashboard.wait_for_text("service/pay.shop?last=1h", &service).await;
        dashboard
            .wait_for_text("graph?focus=shop", &["shop/web → pay.shop: failing"])
            .await;
        dashboard
            .wait_for_text("what-if?service=pay.shop", &["1 service would fail"])
            .await;
    })
    .await;
    for list in ["services?q=pa", "services?view=catalog"] {
        dashboard
            .wait_for_text(list, &["1 of 1 shown", "service/pay.shop"])
            .await;
    }
    dashboard.wait_for_text("service/pey.shop", &["pay.shop"]).await;
    dashboard.wait_for_text("certificates", &["authority"]).await;

    let object = |group: &str, kind: &str, name: &str, spec| json!({"apiVersion": format!("{group}.istio.io/v1"), "kind": kind, "metadata": {"name": name, "namespace": "shop"}, "spec": spec});
    let objects = [
        object("networking", "DestinationRule", "own", json!({"host": "pay"})),
        object("security", "PeerAuthentication", "all", json!({})),
        object("networking", "DestinationRule", "other", json!({"host": "cart"})),
    ];
    region.connect_admin().await.apply_objects(&objects).await;
    let page = dashboard.fetch_page("service/pay.shop").await;
    let sections = ["What clients experience", "Where requests went", "Routing plan"];
    assert!(sections.map(|title| page.find(title).unwrap()).is_sorted(), "{page}");
    let rules = page.split_once("<h2>Rules").unwrap().1;
    assert_eq!(
        ["shop/own", "shop/all", "shop/other"].map(|name| rules.contains(name)),
        [true, true, false],
        "{rules}"
    );

    region.first_node().part.kill().await;
    dashboard.wait_for_text("", &["not reachable", "id=\"live\""]).await;
    region.first_node().part.start().await;
    dashboard.wait_for_text("region", &["leader"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn front_page_names_a_service_whose_requests_hang() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let _pay = region.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let web = region.start_client_sidecar(TestSidecarSpec::new("web")).await;
    let dashboard = DashboardProcess::open(region).await;
    web.wait_until_served_by("pay.shop", "its endpoint", |_| true).await;
    web.responder_names("pay.shop", 50).await;
    let hang = |_| {
        let request = Request::get("/after/600").header("host", "pay.shop");
        web.send_request(request.body(Full::<Bytes>::default()).unwrap())
    };
    let problem = [
        "1 service with failing requests",
        "pay.shop</a> in <b>west",
        "✕ hanging",
    ];
    tokio::select! {
        _ = join_all((0..10).map(hang)) => panic!("the requests ended before the dashboard showed them"),
        () = dashboard.wait_for_text("", &problem) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browser_gets_live_updates_and_reaches_every_page() {
    test_support::require!(Tool("chromium"));
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let pay = region
        .start_workload(TestSidecarSpec::http_server("pay-1").with_version("v1"))
        .await;
    let web = region.start_client_sidecar(TestSidecarSpec::new("web")).await;
    let dashboard = DashboardProcess::open(region).await;
    let browser = browser::HeadlessBrowser::open(&dashboard.url).await;
    browser.wait_for_text("No requests were measured").await;
    let focus_link = "(window.focused = document.querySelector('section nav a')).focus(), 'done'";
    browser.wait_for_script_result(focus_link, "done").await;
    pay.application.as_ref().unwrap().fail_every_nth(2);
    run_under_load(&web, async {
        browser.wait_for_text("1 service with failing requests").await;
        browser
            .wait_for_script_result("`${document.querySelectorAll('canvas').length} charts`", "3 charts")
            .await;
    })
    .await;
    browser
        .wait_for_script_result("`${window.focused === document.activeElement}`", "true")
        .await;
    region
        .connect_admin()
        .await
        .set_tenant("shop", 777.0, 777.0)
        .await
        .unwrap();
    browser.click("service/pay.shop").await;
    browser.wait_for_text("Versions").await;
    // A request that was canceled when the load ended may never have reached the callee.
    let click_failed_request = "[...document.querySelectorAll('a[href^=\"request/\"]')]\
        .find(link => !link.closest('tr').innerText.includes('caller-left')).click(), 'done'";
    browser.wait_for_script_result(click_failed_request, "done").await;
    browser.wait_for_text("(callee)").await;
    for (link, text) in [
        ("services", "1 of 1 shown"),
        ("graph", "services and clients shown"),
        ("what-if", "If west failed now"),
        ("drills", "No drills running"),
        ("tenants", "777"),
        ("certificates", "lose connectivity"),
        ("region", "Registry nodes"),
    ] {
        browser.click(link).await;
        browser.wait_for_text(text).await;
    }
    region.first_node().part.kill().await;
    browser.wait_for_text("s old: ").await;
    browser.wait_for_text("stale: ").await;
    browser.wait_for_text("leader").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_drill_requires_key_and_origin_and_ends_when_dashboard_exits() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let mut dashboard = DashboardProcess::open(region).await;
    let (host, origin) = (dashboard.at.to_string(), format!("http://{}", dashboard.at));
    let kind = "application/x-www-form-urlencoded";
    let order = "region=west&percent=100&minutes=5&reason=test&force=true";
    let admin = region.connect_admin().await;
    let path = format!("{}drills", dashboard.base);
    for (path, origin) in [
        ("/drills", origin.as_str()),
        (&path, "http://127.0.0.1:1"),
        (&path, "null"),
    ] {
        let headers = [("host", host.as_str()), ("origin", origin), ("content-type", kind)];
        let refused = dashboard.send_request("POST", path, &headers, order).await;
        assert_eq!(refused.status, 403, "{}", refused.text());
    }
    assert_eq!(count_drills(&admin).await, 0);

    let started = dashboard.start_drill(order).await;
    assert_eq!(
        (started.status, started.header("location").as_str()),
        (303, path.as_str()),
        "{}",
        started.text()
    );
    dashboard.wait_for_text("", &["◆ Drill"]).await;
    dashboard.wait_for_text("drills", &["End drill-", "<progress"]).await;
    let page = dashboard.fetch_page("drills").await;
    let id = page.split_once(">End ").unwrap().1.split_once('<').unwrap().0;
    dashboard
        .wait_for_text(&format!("drills/{id}/report"), &[id, "<style"])
        .await;
    let pid = i32::try_from(dashboard.process.id().unwrap()).unwrap();
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(pid).unwrap(),
        rustix::process::Signal::INT,
    )
    .unwrap();
    let ended = tokio::time::timeout(TEST_TIMEOUT, dashboard.process.wait())
        .await
        .unwrap()
        .unwrap();
    assert!(ended.success(), "{ended}");
    assert_eq!(count_drills(&admin).await, 0, "traffic is back");
}
