//! `isthmus doctor` reports exactly the fault that was injected. Uses real daemons, real sockets and the compiled
//! binary; tests note where something is faked.

mod catalogue;
mod disk;

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::Path,
    sync::{Arc, LazyLock},
    time::Duration,
};

use disk::with_disk;
use lab::PortBlock;
use mesh::{
    identity::{ClientAuth, ExpectedPeer, KeyRequest, LocalIdentity, Svid, SystemRole, TrustBundle, TrustDomain},
    model::RegionId,
    net::grpc::{self, ChannelTimeouts, GrpcServerOptions},
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor, WallClock, clock},
};
use parking_lot::Mutex;
use proto::{
    admin::v1::RemovePeerRequest,
    registry::v1::{Interest, Start, WatchRequest, watch_client::WatchClient, watch_request::Kind},
};
use registry::{
    NodeEnvironment,
    authority::{IssuingCa, RootCa},
};
use serde_json::Value;
use tempfile::TempDir;
use tests::{InProcessRegion, TestFederation, eventually, eventually_within, run_isthmus};

const HOUR: Duration = Duration::from_secs(3600);

/// The exit code of `doctor`, the names of its faults and warnings, and its full report.
struct DoctorOutput {
    code: i32,
    names: Vec<String>,
    report: Value,
}

/// Runs `doctor` against these addresses. Disk findings are left out of `names`, because the test machine is shared.
fn run_doctor(addresses: &[String], credentials: &Path) -> DoctorOutput {
    let addresses = addresses.join(",");
    let dir = credentials.to_str().unwrap();
    let line = format!("doctor -o json --registry {addresses} --credentials {dir}");
    let output = run_isthmus(line.split(' '));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let report: Value = serde_json::from_str(&text)
        .unwrap_or_else(|error| panic!("{error}: {text}\n{}", String::from_utf8_lossy(&output.stderr)));
    let findings = report["findings"].as_array().unwrap().clone();
    let mut names: Vec<String> = findings
        .iter()
        .filter(|finding| ["warning", "fault"].contains(&finding["level"].as_str().unwrap()))
        .map(|finding| finding["name"].as_str().unwrap().to_owned())
        .filter(|name| name != "disk-slow" && name != "disk-nearly-full")
        .collect();
    names.sort();
    names.dedup();
    let faults = findings
        .iter()
        .any(|finding| finding["level"] == "fault" && finding["name"] != "disk-slow");
    let code = output.status.code().unwrap();
    if faults {
        assert_eq!(code, 1, "{text}");
    }
    DoctorOutput { code, names, report }
}

fn run_region_doctor(region: &InProcessRegion) -> DoctorOutput {
    run_doctor(&region.api_addresses(), &region.node_dir(1).join("operator"))
}

/// Waits until `doctor` reports exactly `names`, since leases, elections and links take a moment.
async fn wait_for_findings(region: &InProcessRegion, names: &[&str]) -> DoctorOutput {
    wait_for_diagnosis(|| run_region_doctor(region), names).await
}

/// Repeats `run` until it reports exactly `names`. On a busy machine, one of `doctor`'s probes may time out.
async fn wait_for_diagnosis(run: impl Fn() -> DoctorOutput, names: &[&str]) -> DoctorOutput {
    let mut last = None;
    eventually_within(
        Duration::from_secs(90),
        &format!("doctor reports {names:?}"),
        async || {
            let diagnosis = run();
            let met = diagnosis.names == names;
            let seen = format!("{:#}", diagnosis.report);
            last = Some(diagnosis);
            if met { Ok(()) } else { Err(seen) }
        },
    )
    .await;
    last.unwrap()
}

/// Returns an address that nothing listens on.
/// Not an ephemeral port: the kernel may give one of those to another socket as soon as it is free.
fn find_unused_address() -> String {
    static PORTS: LazyLock<Mutex<PortBlock>> = LazyLock::new(|| Mutex::new(PortBlock::reserve(100).unwrap()));
    PORTS.lock().take().unwrap().to_string()
}

/// Writes operator credentials with a certificate that `authority` issued at `at` for `life`, and with these trust
/// anchors.
fn write_credentials(
    authority: &IssuingCa,
    anchors: &TrustBundle,
    at: mesh::model::Timestamp,
    life: Duration,
) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    issue_svid(authority, SystemRole::Operator, at, life)
        .save(dir.path())
        .unwrap();
    let pem: String = anchors
        .anchors()
        .map(|der| mesh::identity::encode_pem("CERTIFICATE", &der))
        .collect();
    fs::write(dir.path().join("bundle.pem"), pem).unwrap();
    dir
}

fn issue_svid(authority: &IssuingCa, role: SystemRole, at: mesh::model::Timestamp, life: Duration) -> Svid {
    let key = KeyRequest::generate().unwrap();
    let id = role.id(authority.trust_domain());
    let chain = authority.issue(key.der(), &id, life, at).unwrap();
    key.complete(chain).unwrap()
}

/// Creates an untrusted root that claims to be the root of `west`.
fn create_untrusted_ca() -> (IssuingCa, RootCa) {
    let (region, domain) = (RegionId::parse("west").unwrap(), TrustDomain::parse("west").unwrap());
    IssuingCa::create(&region, &domain, clock::wall()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_lost_trust_and_unreachable_peer() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let diagnosis = wait_for_findings(world.west_region(), &[]).await;
    assert_eq!(diagnosis.code, 0, "{:#}", diagnosis.report);
    assert_eq!(wait_for_findings(world.east_region(), &[]).await.code, 0);

    // Remove the peering on one side only.
    let request = RemovePeerRequest {
        region: "west".to_owned(),
    };
    let parted = world.east_region().connect_admin().await;
    parted
        .call_rpc(|mut admin| async move { admin.remove_peer(request).await })
        .await
        .unwrap();
    let diagnosis = wait_for_findings(world.west_region(), &["trust-bundle-unknown"]).await;
    assert!(
        diagnosis
            .report
            .to_string()
            .contains("does not know this region's bundle"),
        "{:#}",
        diagnosis.report
    );

    // Kill the peer's registry, so that its port is closed.
    world.east_region().first_node().part.kill().await;
    let diagnosis = wait_for_findings(world.west_region(), &["port-closed"]).await;
    let text = diagnosis.report.to_string();
    assert!(text.contains("15016") && text.contains("region east"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn reports_dead_node_and_lost_quorum_until_recovery() {
    let world = TestFederation::start_registry("west", 3).await;
    let region = world.west_region();
    assert_eq!(wait_for_findings(region, &[]).await.code, 0);
    region.node(3).part.kill().await;
    let diagnosis = wait_for_findings(region, &["node-down"]).await;
    assert!(
        diagnosis.report.to_string().contains("remove-node 3"),
        "{:#}",
        diagnosis.report
    );
    region.node(2).part.kill().await;
    let diagnosis = wait_for_findings(region, &["no-quorum", "node-down"]).await;
    assert!(
        diagnosis.report.to_string().contains("nodes 2, 3 down"),
        "{:#}",
        diagnosis.report
    );
    region.node(2).part.start().await;
    wait_for_findings(region, &["node-down"]).await;
    region.node(3).part.start().await;
    wait_for_findings(region, &[]).await;
}

/// The gateway runs but advertises an address that nothing listens on, as with a missing firewall rule.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_gateway_is_reported_as_closed_port() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    wait_for_findings(region, &[]).await;
    let token = region
        .connect_admin()
        .await
        .create_join_token("isthmus-system", "gateway")
        .await;
    let text = format!(
        "region = 'west'\ncluster = 'west'\nid = 'west-gateway'\nlisten = '127.0.0.1:0'\nadvertise = '{advertise}'\n\
         registry = {registry:?}\ndata_dir = {dir:?}\n[identity]\ntoken = {token:?}\n\
         [admin]\nready = '127.0.0.1:0'\nmetrics = '127.0.0.1:0'\npages = '127.0.0.1:0'\n",
        advertise = find_unused_address(),
        registry = region.api_addresses(),
        dir = world.dir().join("gateway"),
    );
    let config = eastwest_gateway::Config::parse(&text).unwrap_or_else(|faults| panic!("{faults}"));
    let stop = Shutdown::default();
    let running = Box::pin(eastwest_gateway::start(config, stop.clone())).await.unwrap();
    let diagnosis = wait_for_findings(region, &["port-closed"]).await;
    let text = diagnosis.report.to_string();
    assert!(
        text.contains("gateway west-gateway: tunnels (documented port 15443)"),
        "{text}"
    );
    stop.trigger();
    running.finish().await.unwrap();
    wait_for_findings(region, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distinguishes_causes_of_connection_failure() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let (own, address) = (region.node_dir(1).join("operator"), region.api_addresses());
    let now = clock::wall();
    wait_for_findings(region, &[]).await;
    // Whatever the cause, `doctor` adds how long the certificates last without a registry.
    let time_left = "certificates-running-out";
    let closed = [find_unused_address()];
    eventually("doctor knows the time left", async || {
        run_doctor(&closed, &own).names == [time_left, "port-closed"]
    })
    .await;
    let expect_cause = async |addresses: &[String], dir: &Path, cause: &str| {
        let run = || {
            let mut diagnosis = run_doctor(addresses, dir);
            diagnosis.names.retain(|name| name != time_left);
            diagnosis
        };
        wait_for_diagnosis(run, &[cause]).await;
    };

    // Check how `doctor` reports unreachable addresses.
    expect_cause(&[find_unused_address(), address[0].clone()], &own, "port-closed").await;
    expect_cause(&["no-such-name.invalid:15012".to_owned()], &own, "name-unresolved").await;
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    expect_cause(&[silent.local_addr().unwrap().to_string()], &own, "port-closed").await;
    expect_cause(&[region.first_node().http.to_string()], &own, "not-tls").await;

    // Check how `doctor` reports invalid client credentials.
    expect_cause(&address, Path::new("/nowhere"), "credentials-missing").await;
    let (foreign, root) = create_untrusted_ca();
    let wrong = write_credentials(&foreign, &root.bundle(1).unwrap(), now, HOUR);
    expect_cause(&address, wrong.path(), "certificate-wrong-ca").await;
    let pem = fs::read_to_string(region.node_dir(1).join("root-key.pem")).unwrap();
    let real = RootCa::from_pem(&pem, get_west_region_id(), foreign.trust_domain()).unwrap();
    let (anchors, signer) = (real.bundle(1).unwrap(), real.create_issuing_ca(now).unwrap());
    // The certificate does not fit the bundle.
    let torn = write_credentials(&foreign, &anchors, now, HOUR);
    expect_cause(&address, torn.path(), "certificate-wrong").await;
    let expired = write_credentials(&signer, &anchors, mesh::model::Timestamp(now.0 - 3 * 3600 * 1000), HOUR);
    expect_cause(&address, expired.path(), "certificate-expired").await;
    let soon = write_credentials(&signer, &anchors, mesh::model::Timestamp(now.0 - 50 * 60 * 1000), HOUR);
    expect_cause(&address, soon.path(), "certificate-near-expiry").await;

    // Check how `doctor` reports invalid server certificates.
    let (gateway, tasks) = start_fake_server(&signer, &anchors, SystemRole::Gateway, HOUR).await;
    expect_cause(&[gateway.to_string()], &own, "certificate-wrong-identity").await;
    tasks.shutdown().trigger();
    let (late, tasks) = start_fake_server(&signer, &anchors, SystemRole::Registry, Duration::from_secs(1)).await;
    expect_cause(&[late.to_string()], &own, "certificate-expired").await;
    tasks.shutdown().trigger();
}

fn get_west_region_id() -> &'static RegionId {
    static WEST: std::sync::OnceLock<RegionId> = std::sync::OnceLock::new();
    WEST.get_or_init(|| RegionId::parse("west").unwrap())
}

/// Starts a server with a certificate from the region's CA that has the wrong role or a short lifetime.
async fn start_fake_server(
    signer: &IssuingCa,
    anchors: &TrustBundle,
    role: SystemRole,
    life: Duration,
) -> (SocketAddr, TaskSupervisor) {
    let svid = issue_svid(signer, role, clock::wall(), life);
    let identity = LocalIdentity::new(svid, [Arc::new(anchors.clone())]).unwrap();
    let listener = mesh::net::listen::listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let tasks = TaskSupervisor::default();
    let served = grpc::serve_grpc(
        listener,
        identity,
        GrpcServerOptions::new("impostor", ClientAuth::Optional),
        tonic::service::Routes::default(),
        tasks.clone(),
        MetricsRegistry::default(),
    );
    tasks.spawn("impostor", ExitPolicy::Ignore, served);
    (address, tasks)
}

/// A single-node region with a custom configuration.
struct SingleNodeRegion {
    dir: TempDir,
    api: String,
    stop: Shutdown,
    running: registry::Running,
}

impl SingleNodeRegion {
    /// Initializes the region with `first` appended to its configuration, then runs it with `then` instead.
    async fn start(first: &str, then: &str) -> Self {
        Self::start_with_environment(first, then, NodeEnvironment::real).await
    }

    /// Like `start`, with a custom clock or file system.
    async fn start_with_environment(
        first: &str,
        then: &str,
        machine: impl FnOnce(&registry::Config) -> NodeEnvironment,
    ) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let [api, raft, federation] = std::array::from_fn(|_| find_unused_address());
        let config = |extra: &str| {
            let text = format!(
                "region = 'west'\ndata_dir = {dir:?}\n[listen]\napi = '{api}'\nraft = '{raft}'\n\
                 federation = '{federation}'\nhttp = '127.0.0.1:0'\ndns = '127.0.0.1:0'\n{extra}",
                dir = folder.path().join("data"),
            );
            registry::Config::parse(&text).unwrap_or_else(|faults| panic!("{faults}"))
        };
        Box::pin(registry::init_region(&config(first))).await.unwrap();
        let stop = Shutdown::default();
        let config = config(then);
        let running = registry::start_on(machine(&config), config, None, stop.clone());
        let running = Box::pin(running).await.unwrap();
        tokio::time::timeout(Duration::from_secs(30), running.ready.wait())
            .await
            .unwrap();
        Self {
            dir: folder,
            api,
            stop,
            running,
        }
    }

    fn run_doctor(&self) -> DoctorOutput {
        run_doctor(std::slice::from_ref(&self.api), &self.dir.path().join("data/operator"))
    }

    /// Returns the names of all findings, including those about disk space.
    fn finding_names(&self) -> Vec<String> {
        let report = self.run_doctor().report;
        let findings = report["findings"].as_array().unwrap();
        let wrong = findings
            .iter()
            .filter(|finding| finding["name"] != "" && finding["name"] != "disk-slow");
        wrong
            .map(|finding| finding["name"].as_str().unwrap().to_owned())
            .collect()
    }

    async fn shut_down(self) {
        self.stop.trigger();
        self.running.wait_until_stopped().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_unreachable_dns_upstream() {
    let upstream = format!(
        "[dns]\nupstreams = ['{}']\nupstream_timeout = '200ms'\n",
        find_unused_address()
    );
    let solo = SingleNodeRegion::start(&upstream, &upstream).await;
    wait_for_diagnosis(|| solo.run_doctor(), &["dns-upstream-unreachable"]).await;
    solo.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_nearly_full_and_full_disk() {
    for (free_mib, finding) in [(200, "disk-nearly-full"), (32, "disk-full")] {
        let solo = SingleNodeRegion::start_with_environment("", "", with_disk(free_mib, Duration::ZERO)).await;
        eventually(finding, async || {
            let names = solo.finding_names();
            (names == [finding]).then_some(()).ok_or_else(|| format!("{names:?}"))
        })
        .await;
        solo.shut_down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_slow_disk() {
    let slow = with_disk(10_000, Duration::from_millis(600));
    let solo = SingleNodeRegion::start_with_environment("", "", slow).await;
    let diagnosis = wait_for_diagnosis(|| solo.run_doctor(), &[]).await;
    let findings = diagnosis.report["findings"].as_array().unwrap();
    let disk = findings
        .iter()
        .find(|finding| finding["name"] == "disk-slow")
        .unwrap_or_else(|| panic!("{:#}", diagnosis.report));
    assert_eq!((disk["level"].as_str(), diagnosis.code), (Some("fault"), 1), "{disk:#}");
    solo.shut_down().await;
}

/// Only the node's clock is simulated; its certificates and sockets are real.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_clock_skew() {
    let clock = WallClock::simulated(clock::now(), clock::wall());
    let off = clock.clone();
    let solo = SingleNodeRegion::start_with_environment("", "", |config| NodeEnvironment {
        clock: off,
        ..NodeEnvironment::real(config)
    });
    let solo = solo.await;
    wait_for_diagnosis(|| solo.run_doctor(), &[]).await;
    clock.set_skew_ms(-12_000);
    let diagnosis = wait_for_diagnosis(|| solo.run_doctor(), &["clock-skew"]).await;
    assert_eq!(diagnosis.code, 0, "a warning");
    clock.set_skew_ms(60_000);
    let diagnosis = wait_for_diagnosis(|| solo.run_doctor(), &["clock-skew"]).await;
    assert_eq!(diagnosis.code, 1, "{:#}", diagnosis.report);
    solo.shut_down().await;
}

/// Uses a fake subscriber, because no proxy built from this tree reports another version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_proxy_version_skew() {
    let world = TestFederation::start_registry("west", 1).await;
    let region = world.west_region();
    let identity = region.issue_identity("shop", "pay").await;
    let expect = ExpectedPeer::System(SystemRole::Registry, identity.trust_domain());
    let (address, credentials) = (region.api_addresses()[0].clone(), identity.into());
    let channel = grpc::dial_grpc(&address, &credentials, &expect, ChannelTimeouts::default()).await;
    let (requests, outgoing) = tokio::sync::mpsc::channel(4);
    let start = Start {
        interest: Some(Interest {
            services: vec!["pay.shop".to_owned()],
            ..Interest::default()
        }),
        subscriber: "proxy/old-1".to_owned(),
        version: "0.0.9".to_owned(),
        ..Start::default()
    };
    requests
        .send(WatchRequest {
            kind: Some(Kind::Start(start)),
        })
        .await
        .unwrap();
    let mut client = WatchClient::new(channel.unwrap());
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let _updates = client.subscribe(outgoing).await.unwrap().into_inner();
    let diagnosis = wait_for_findings(region, &["version-skew"]).await;
    assert_eq!(diagnosis.code, 0, "a warning is no fault");
    assert!(
        diagnosis.report.to_string().contains("0.0.9: proxy/old-1"),
        "{:#}",
        diagnosis.report
    );
}
