//! Transparent capture: firewall rules redirect an unconfigured application's outbound connections to the proxy, and
//! inbound connections from outside the mesh too.

use std::{
    env,
    os::unix::process::CommandExt,
    process::{Child, Command, Output},
    time::Duration,
};

use test_support::require;
use tests::{TestFederation, TestSidecarSpec, eventually, run_isthmus};

/// Environment variable that marks the child process that runs in its own network namespace.
const INSIDE: &str = "ISTHMUS_TEST_OWN_NETWORK";
/// The application's user. It must differ from root, which the proxy runs as.
const USER: u32 = 65_534;

/// Seconds after which curl gives up on a request that should succeed.
const CURL_TIMEOUT: &str = "60";

/// Runs curl as the application's user.
fn run_curl(url: &str) -> Output {
    curl_with_timeout(CURL_TIMEOUT, url)
}

/// Runs curl with a short timeout, for requests that may hang: the test network drops traffic that is not captured.
fn curl_with_short_timeout(url: &str) -> Output {
    curl_with_timeout("3", url)
}

fn curl_with_timeout(seconds: &str, url: &str) -> Output {
    let mut command = Command::new("curl");
    command
        .args(["--silent", "--show-error", "--max-time", seconds, url])
        .uid(USER);
    command.env_clear().output().unwrap()
}

pub(super) fn run_ip_command(args: &str) {
    let done = Command::new("ip").args(args.split(' ')).status().unwrap();
    assert!(done.success(), "ip {args}");
}

/// Runs `body` in a network namespace, by running the test `story` (`file::name`) again in a child process.
pub(super) fn run_in_netns(story: &str, body: fn()) {
    if env::var_os(INSIDE).is_some() {
        return body();
    }
    let mut command = Command::new("unshare");
    command.arg("--net").arg(env::current_exe().unwrap());
    let output = command
        .args(["--exact", &format!("stories::{story}"), "--nocapture"])
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    // Require "1 passed", because a filter that matches no test also exits with 0.
    assert!(output.status.success() && printed.contains(" 1 passed"), "{printed}");
}

#[test]
fn capture_needs_no_application_config() {
    require!(NetworkNamespace, Tool("ip"), Tool("nft"), Tool("curl"));
    run_in_netns("capture::capture_needs_no_application_config", check_outbound_capture);
}

/// A network namespace that acts as another host on the same network. Removed on drop.
pub(super) struct ExternalHost(pub(super) Child);

impl ExternalHost {
    pub(super) fn new() -> Self {
        let machine = Command::new("unshare").args(["--net", "sleep", "600"]).spawn().unwrap();
        let outside = Self(machine);
        let process = outside.0.id().to_string();
        let own = std::fs::read_link("/proc/self/ns/net").unwrap();
        while std::fs::read_link(format!("/proc/{process}/ns/net")).unwrap() == own {
            std::thread::sleep(Duration::from_millis(10));
        }
        run_ip_command(&format!("link set nowhere netns {process}"));
        outside.run_command(&["ip", "address", "add", "192.0.2.2/24", "dev", "nowhere"]);
        outside.run_command(&["ip", "link", "set", "nowhere", "up"]);
        outside
    }

    fn run_command(&self, command: &[&str]) -> String {
        let mut inside = Command::new("nsenter");
        inside
            .args(["--net", "--target", &self.0.id().to_string()])
            .args(command);
        let output = inside.output().unwrap();
        (String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr)).into_owned()
    }

    /// Returns the response body followed by the status code.
    fn get(&self, url: &str, header: &str) -> String {
        self.run_command(&[
            "curl",
            "--silent",
            "--show-error",
            "--max-time",
            CURL_TIMEOUT,
            "--write-out",
            " %{http_code}",
            "--header",
            header,
            url,
        ])
    }
}

impl Drop for ExternalHost {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn policies_apply_to_callers_outside_the_mesh() {
    require!(NetworkNamespace, Tool("ip"), Tool("nft"), Tool("curl"));
    run_in_netns(
        "capture::policies_apply_to_callers_outside_the_mesh",
        check_inbound_capture,
    );
}

#[tokio::main]
async fn check_inbound_capture() {
    run_ip_command("link set lo up");
    run_ip_command("link add out type veth peer name nowhere");
    run_ip_command("address add 192.0.2.1/24 dev out");
    run_ip_command("link set out up");
    let outside = ExternalHost::new();
    let world = TestFederation::start_peered(["west"]).await;
    let west = world.west_region();
    let pay = west
        .start_workload(TestSidecarSpec::http_server("pay-1").with_address("192.0.2.1".parse().unwrap()))
        .await;
    let web = west.start_client_sidecar(TestSidecarSpec::new("web")).await;
    web.wait_until_served_by("pay.shop", "pay-1", |name| name == "west-pay-1")
        .await;
    let application = pay.application.as_ref().unwrap().http;
    let get = |path: &str| {
        outside.get(
            &format!("http://{application}{path}"),
            "x-forwarded-client-cert: URI=spiffe://west/ns/shop/sa/web",
        )
    };
    assert!(
        get("/headers").contains("sa/web"),
        "without capture, the header reaches the application"
    );

    let [port, ready] = [pay.inbound, pay.ready].map(|listener| listener.port().to_string());
    let applied = run_isthmus([
        "capture",
        "apply",
        "--all-but",
        "0",
        "--inbound",
        "all",
        "--inbound-port",
        &port,
        "--skip-inbound-port",
        &ready,
    ]);
    assert!(applied.status.success(), "{applied:?}");
    let seen = get("/headers");
    assert!(
        seen.ends_with(" 200") && !seen.contains("sa/web"),
        "the forged identity header is stripped: {seen}"
    );
    let grpc = outside.run_command(&[
        "curl",
        "--silent",
        "--http2-prior-knowledge",
        &format!("http://{application}/"),
    ]);
    assert_eq!(grpc, "west-pay-1");
    eventually("operators see who calls without mutual TLS", async || {
        let arguments = ["top", "--edges"].map(str::to_owned).into_iter();
        let top = run_isthmus(arguments.chain(west.cli_flags(0)));
        let top = String::from_utf8_lossy(&top.stdout).into_owned();
        let is_seen = |line: &str| line.starts_with("none ") && line.contains("pay.shop");
        if top.lines().any(is_seen) { Ok(()) } else { Err(top) }
    })
    .await;

    let admin = west.connect_admin().await;
    let strict = |mode: &str| {
        serde_json::json!({"apiVersion": "security.istio.io/v1", "kind": "PeerAuthentication",
            "metadata": {"name": "default", "namespace": "shop"}, "spec": {"mtls": {"mode": mode}}})
    };
    admin.apply_objects(&[strict("STRICT")]).await;
    eventually("plain callers are refused", async || match get("/") {
        refused if refused.contains("PeerAuthentication shop/default is STRICT") && refused.ends_with(" 403") => Ok(()),
        other => Err(other),
    })
    .await;
    assert!(get("/healthz").ends_with(" 403"), "the probe path is denied too");
    let probe_url = format!("http://{}/application/http:{}/healthz", pay.ready, application.port());
    let response = outside.get(&probe_url, "user-agent: kube-probe/1.36");
    assert_eq!(response.trim(), "200", "Kubernetes gets its answer from the proxy");
    web.wait_until_served_by("pay.shop", "pay-1", |name| name == "west-pay-1")
        .await;
    let tcp = pay.application.as_ref().unwrap().tcp;
    let raw = outside.run_command(&[
        "curl",
        "--silent",
        "--max-time",
        CURL_TIMEOUT,
        "--write-out",
        "%{errormsg}",
        &format!("telnet://{tcp}"),
    ]);
    // curl reports an immediate reset as "Failed to connect".
    let resets = ["reset", "Recv failure", "Failed to connect"];
    assert!(resets.iter().any(|reset| raw.contains(reset)), "{raw:?}");

    let allowed = serde_json::json!({"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
        "metadata": {"name": "pay", "namespace": "shop"}, "spec": {"selector": {"matchLabels": {"app": "pay"}}, "rules": [
            {"from": [{"source": {"principals": ["west/ns/shop/sa/web"]}}]}, {"to": [{"operation": {"paths": ["/status/*"]}}]}]}});
    admin.apply_objects(&[strict("PERMISSIVE"), allowed]).await;
    eventually(
        "authorization policies apply to plaintext callers",
        async || match get("/") {
            refused if refused.contains("AuthorizationPolicy shop/pay") && refused.ends_with(" 403") => Ok(()),
            other => Err(other),
        },
    )
    .await;
    assert_eq!(get("/status/202"), "west-pay-1 202");
    web.wait_until_served_by("pay.shop", "pay-1", |name| name == "west-pay-1")
        .await;
}

#[tokio::main]
async fn check_outbound_capture() {
    run_ip_command("link set lo up");
    // Add a default route that drops all traffic.
    run_ip_command("link add out type veth peer name nowhere");
    run_ip_command("address add 192.0.2.1/24 dev out");
    run_ip_command("link set out up");
    run_ip_command("link set nowhere up");
    run_ip_command("route add default via 192.0.2.2");
    let world = TestFederation::start_peered(["west", "east"]).await;
    let west = world.west_region();
    let _pay = west.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let _db = world
        .east_region()
        .start_workload(TestSidecarSpec::new("db-1").with_headless_service("db", 5432))
        .await;
    world
        .east_region()
        .connect_admin()
        .await
        .export_service("db.shop", &[])
        .await;
    let web = west
        .start_client_sidecar(TestSidecarSpec::new("web").with_capture())
        .await;
    eventually("the proxy knows the way", async || {
        web.call_service("pay.shop").await.map(drop)
    })
    .await;

    let before = curl_with_short_timeout("http://pay.shop/");
    assert!(!before.status.success(), "nothing is captured yet");
    let (proxy, dns) = (web.outbound.port().to_string(), web.dns.port().to_string());
    let user = USER.to_string();
    let apply = [
        "capture",
        "apply",
        "--user",
        &user,
        "--proxy-port",
        &proxy,
        "--dns-port",
        &dns,
    ];
    for _ in 0..2 {
        let applied = run_isthmus(apply);
        assert!(applied.status.success(), "{}", String::from_utf8_lossy(&applied.stderr));
    }
    for url in ["http://pay.shop/", "http://pay.shop.svc.cluster.local/"] {
        let response = run_curl(url);
        let printed = String::from_utf8_lossy(&response.stdout);
        assert!(
            response.status.success() && printed.contains("west-pay-1"),
            "{url}: {response:?}"
        );
    }
    check_ipv6_capture();
    // The pod's own address is not routable from this cluster.
    eventually("a pod of a headless service in another cluster is called", async || {
        let response = curl_with_short_timeout("http://db.shop:5432/");
        let printed = String::from_utf8_lossy(&response.stdout);
        if printed == "east-db-1" {
            Ok(())
        } else {
            Err(format!("{response:?}"))
        }
    })
    .await;
    // The ClusterIP that Kubernetes puts in PAY_SERVICE_HOST. Only the mesh can route it here.
    let selector = serde_json::json!({"apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"selector": {"app": "pay"}, "accounts": [], "ports": [{"port": 80}], "cluster": west.name, "clusterIPs": ["198.51.100.7"]}});
    west.connect_admin().await.apply_objects(&[selector]).await;
    eventually("the Service's own address is called", async || {
        let response = curl_with_short_timeout("http://198.51.100.7/");
        let printed = String::from_utf8_lossy(&response.stdout);
        if printed == "west-pay-1" {
            Ok(())
        } else {
            Err(format!("{response:?}"))
        }
    })
    .await;
    let shown = run_isthmus(["capture", "show"]);
    assert!(String::from_utf8_lossy(&shown.stdout).contains("skuid"), "{shown:?}");
    for _ in 0..2 {
        let removed = run_isthmus(["capture", "remove"]);
        assert!(removed.status.success(), "{removed:?}");
    }
    assert!(!curl_with_short_timeout("http://pay.shop/").status.success());
    let left = Command::new("nft").args(["list", "ruleset"]).output().unwrap();
    assert!(left.stdout.is_empty(), "no trace is left: {left:?}");
}

#[test]
fn captured_dns_query_is_answered_by_the_server_that_it_was_sent_to() {
    require!(NetworkNamespace, Tool("ip"), Tool("nft"), Tool("bash"));
    run_in_netns(
        "capture::captured_dns_query_is_answered_by_the_server_that_it_was_sent_to",
        check_original_dns_server,
    );
}

#[tokio::main]
async fn check_original_dns_server() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    run_ip_command("link set lo up");
    let settings = mesh::dns::DnsConfig {
        upstreams: mesh::dns::DnsUpstreams::System,
        captured: Some(mesh::route::ClientAttributes::default().into()),
        pods: Some(mesh::model::PodAddresses::new("west".parse().unwrap(), 7)),
        ..Default::default()
    };
    let (_publisher, views) = mesh::subscribe::ViewPublisher::new(mesh::model::View::default());
    let from = mesh::model::Locality {
        region: "west".parse().unwrap(),
        zone: "a".parse().unwrap(),
    };
    let (tasks, metrics) = (
        mesh::runtime::TaskSupervisor::new(Default::default()),
        mesh::ops::MetricsRegistry::default(),
    );
    let listen = "127.0.0.1:15053".parse().unwrap();
    mesh::dns::start_dns_server(settings, listen, views, from, &tasks, &metrics)
        .await
        .unwrap();
    assert!(
        run_isthmus(["capture", "apply", "--user", &USER.to_string()])
            .status
            .success()
    );
    // A header without a question. Each server responds with the same header as an error.
    let (query, response) = (r"id\0\0\0\0\0\0\0\0\0\0", b"\x80\x01\0\0\0\0\0\0\0\0");
    for server in ["127.0.0.98", "127.0.0.99"] {
        let udp = tokio::net::UdpSocket::bind((server, 53)).await.unwrap();
        let tcp = tokio::net::TcpListener::bind((server, 53)).await.unwrap();
        let serve = async {
            let mut request = [0; 14];
            let (_, proxy) = udp.recv_from(&mut request).await.unwrap();
            udp.send_to(&[&request[..2], response].concat(), proxy).await.unwrap();
            let (mut stream, _) = tcp.accept().await.unwrap();
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(&[&request[..4], response].concat()).await.unwrap();
        };
        let script = format!(
            r"exec 3<>/dev/udp/{server}/53 4<>/dev/tcp/{server}/53
              printf '{query}' >&3; head -c 12 <&3; printf '\0\x0c{query}' >&4; head -c 14 <&4"
        );
        let mut client = tokio::process::Command::new("bash");
        let client = client.args(["-c", &script]).uid(USER).kill_on_drop(true).output();
        let both = tokio::time::timeout(test_support::TEST_TIMEOUT, async { tokio::join!(client, serve) });
        let printed = both.await.expect(server).0.unwrap().stdout;
        assert_eq!(printed, [&b"id"[..], response, b"\0\x0cid", response].concat());
    }
}

/// Checks capture with an IPv6 resolver and an IPv6 service address.
#[cfg(test)]
fn check_ipv6_capture() {
    require!(Ipv6, Mount, Tool("setpriv"));
    run_ip_command("address add 2001:db8::1/64 dev out nodad");
    run_ip_command("route add default via 2001:db8::2");
    let resolver = tempfile::NamedTempFile::new().unwrap();
    let script = format!(
        "echo nameserver 2001:db8::53 >$0 && chmod a+r $0 && mount --bind $0 /etc/resolv.conf && \
         setpriv --reuid {USER} env -i curl --ipv6 --silent --show-error --max-time {CURL_TIMEOUT} http://pay.shop/"
    );
    let response = Command::new("unshare")
        .args(["--mount", "sh", "-c", &script])
        .arg(resolver.path())
        .output()
        .unwrap();
    assert_eq!(response.stdout, b"west-pay-1", "{response:?}");
}

#[test]
fn captured_traffic_follows_a_service_entry_and_removed_rules_are_noticed() {
    require!(NetworkNamespace, Tool("ip"), Tool("nft"), Tool("curl"));
    run_in_netns(
        "capture::captured_traffic_follows_a_service_entry_and_removed_rules_are_noticed",
        check_firewall_rule_removal,
    );
}

#[tokio::main]
async fn check_firewall_rule_removal() {
    run_ip_command("link set lo up");
    run_ip_command("link add out type veth peer name nowhere");
    run_ip_command("address add 192.0.2.1/24 dev out");
    run_ip_command("link set out up");
    run_ip_command("link set nowhere up");
    run_ip_command("route add default via 192.0.2.2");
    let world = TestFederation::start_peered(["west"]).await;
    let plan = TestSidecarSpec::http_server("pay-1")
        .with_address("192.0.2.1".parse().unwrap())
        .with_capture();
    let pay = world.west_region().start_workload(plan).await;
    let [outbound, inbound, dns] = [pay.outbound, pay.inbound, pay.dns].map(|listener| listener.port());
    let application = pay.application.as_ref().unwrap().http;
    let apply = format!(
        "capture apply --user {USER} --proxy-port {outbound} --dns-port {dns} --inbound {} --inbound-port {inbound}",
        application.port()
    );
    let expect = async |what: &str, status: u16, missing: f64| {
        eventually(what, async || {
            let page = tests::http::fetch_admin_page(pay.ready, "/ready")
                .await
                .map_err(|error| error.to_string())?;
            let gauge = pay.scrape_metric("isthmus_capture_rules_missing").await;
            let is_named = page.1.matches("capture rules").count() == if status == 200 { 0 } else { 2 };
            let is_expected = page.0 == status && is_named && gauge == Some(missing);
            is_expected.then_some(()).ok_or(format!("{page:?}, {gauge:?}"))
        })
        .await;
    };
    let nft = |args: &str| assert!(Command::new("nft").arg(args).status().unwrap().success(), "nft {args}");
    expect("the proxy is ready before any rules exist", 200, 2.0).await;

    nft("table inet isthmus { chain out { type nat hook output priority -100; tcp dport 9 redirect to :9; }; }");
    expect("rules without a marker count as present", 200, 0.0).await;
    nft("flush ruleset");
    expect("their removal is noticed", 503, 2.0).await;

    assert!(run_isthmus(apply.split(' ')).status.success());
    expect("the proxy recovers", 200, 0.0).await;
    let entry = serde_json::json!({"apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry",
        "metadata": {"name": "vendor", "namespace": "shop"},
        "spec": {"hosts": ["api.vendor.test"], "resolution": "STATIC", "endpoints": [{"address": "192.0.2.1"}],
            "ports": [{"number": 80, "name": "http", "targetPort": application.port()}]}});
    world.west_region().connect_admin().await.apply_objects(&[entry]).await;
    eventually("the static host resolves and reaches its endpoint", async || {
        let response = run_curl("http://api.vendor.test/");
        (response.stdout == b"west-pay-1")
            .then_some(())
            .ok_or(format!("{response:?}"))
    })
    .await;

    nft(
        "flush ruleset; table inet filter { chain input { type filter hook input priority 0; ct state invalid drop; }; }",
    );
    expect("a reloaded stateful firewall is noticed", 503, 2.0).await;
    assert!(run_isthmus(apply.split(' ')).status.success());
    expect("the proxy recovers again", 200, 0.0).await;
}
