//! Clients see almost no failures when one of two endpoints, one of two gateways or a whole region hangs. Real
//! processes are frozen with SIGSTOP, so they accept connections but never respond. This counts failures and ejections;
//! `isthmus demo` measures latency in a release build.

use std::{net::SocketAddr, path::Path, time::Duration};

use lab::{
    LabGateway, LabRegion, LabSpec, LocalFederation, PortBlock, get,
    load::LoadGenerator,
    tally::{LoadStats, RequestRecorder},
};
use mesh::runtime::{Shutdown, TaskSupervisor, clock};
use rustix::process::{Pid, Signal, kill_process};
use tests::{TEST_TIMEOUT, eventually, find_isthmus_binary};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::Instant,
};

/// How long one endpoint or gateway stays frozen. The next constant is the time for a whole region.
const PART_SILENT: Duration = Duration::from_secs(5);
const REGION_SILENT: Duration = Duration::from_secs(10);

/// Requests per second of the busy client: as much as a debug build sustains on a busy machine.
const BUSY_RATE: u32 = 200;
/// The percentage of requests that may fail when a whole region hangs. None may fail when one of two endpoints or
/// gateways does.
const REGION_LOST_PERCENT: f64 = 0.2;

fn assert_failure_rate_within(what: &str, figures: &LoadStats, lost_percent: f64) {
    assert!(
        100.0 - figures.success() <= lost_percent,
        "{what}: {} of {} requests failed, for example: {:?}",
        figures.failed,
        figures.requests,
        figures.failure,
    );
}

async fn sum_counter(admin: SocketAddr, name: &str) -> u64 {
    let (_, page) = tests::http::fetch_admin_page(admin, "/metrics").await.unwrap();
    page.lines()
        .filter(|line| line.starts_with(name))
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

/// Calls `pay.shop` through its own proxy at a fixed rate until dropped.
struct SteadyClient {
    admin: SocketAddr,
    rate: u32,
    tally: RequestRecorder,
    stop: Shutdown,
}

impl SteadyClient {
    fn start(lab: &mut LocalFederation, name: &str, rate: u32) -> Self {
        let load = LoadGenerator {
            proxy: lab.caller(name).unwrap().outbound,
            url: "http://pay.shop/".into(),
            rate,
            patience: TEST_TIMEOUT,
        };
        let stop = Shutdown::default();
        let tally = load.start(&TaskSupervisor::new(stop.clone()), &stop);
        let admin = lab.caller(name).unwrap().admin;
        Self {
            admin,
            rate,
            tally,
            stop,
        }
    }

    /// Returns how often the client's proxy has ejected an endpoint or a gateway.
    async fn count_ejections(&self) -> u64 {
        sum_counter(self.admin, "isthmus_outbound_ejections_total").await
    }

    /// Waits until the last second's statistics satisfy `is_expected`.
    async fn wait_for_stats(&self, what: &str, is_expected: impl Fn(&LoadStats) -> bool) {
        let begun = clock::now();
        eventually(what, async || {
            let now = clock::now();
            let figures = self.tally.window(now - Duration::from_secs(1), now);
            if begun.elapsed() > Duration::from_secs(1) && is_expected(&figures) {
                Ok(())
            } else {
                Err(format!("{figures:?}"))
            }
        })
        .await;
    }

    /// Waits until all requests scheduled in the `span` after `from` have ended, and returns their statistics. The
    /// frozen process must stay frozen until then, or it would still serve the waiting requests.
    async fn final_stats(&self, from: Instant, span: Duration) -> LoadStats {
        let figures = || self.tally.window(from, from + span);
        let due = u64::from(self.rate) * span.as_secs();
        eventually("each request ends", async || {
            let now = figures();
            // Allow one request fewer, since the span may begin and end between two requests.
            if now.requests + 1 >= due && now.waiting == 0 {
                Ok(())
            } else {
                Err(format!("{} of {due} were due, {} wait", now.requests, now.waiting))
            }
        })
        .await;
        figures()
    }
}

impl Drop for SteadyClient {
    fn drop(&mut self) {
        self.stop.trigger();
    }
}

/// Starts the clients and two workloads in `eu`, with failover to `us` (two gateways) and then `ap`.
async fn start_test_regions(dir: &Path) -> LocalFederation {
    let spec = LabSpec {
        nodes: 1,
        gateways: 2,
        log: "warn".to_owned(),
        ..LabSpec::three_regions(find_isthmus_binary())
    };
    let mut lab = LocalFederation::plan(&dir.join("lab"), &spec).unwrap();
    for other in [0, 2] {
        lab.regions[other].gateways.truncate(1);
    }
    lab.regions[2].workloads.truncate(1);
    lab.bootstrap(|_| {}).await.unwrap();
    lab
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn hung_endpoint_gateway_or_region_causes_almost_no_failures() {
    let dir = tempfile::tempdir().unwrap();
    let mut lab = Box::pin(start_test_regions(dir.path())).await;
    freeze_one_endpoint(&mut lab).await;
    stop_workloads(&mut lab.regions[0]).await;
    freeze_one_gateway(&mut lab).await;
    freeze_region(&mut lab).await;
    lab.kill_all().await;
}

async fn freeze_one_endpoint(lab: &mut LocalFederation) {
    let caller = SteadyClient::start(lab, "acme", 100);
    caller
        .wait_for_stats("served at home", |figures| figures.share("eu") > 99.0)
        .await;
    // This endpoint is in the client's zone, so it gets all of the client's traffic.
    let endpoint = &lab.regions[0].workloads[0].process;
    let (ejections, stopped) = (caller.count_ejections().await, clock::now());
    endpoint.pause().unwrap();
    let figures = caller.final_stats(stopped, PART_SILENT).await;
    assert!(caller.count_ejections().await > ejections, "the endpoint is ejected");
    endpoint.resume().unwrap();
    assert_failure_rate_within("one of two endpoints", &figures, 0.0);
}

/// Stops a region's workloads gracefully, so that its traffic fails over.
async fn stop_workloads(region: &mut LabRegion) {
    for workload in &mut region.workloads {
        send_signal(workload.process.pid().unwrap(), Signal::TERM);
        eventually("a workload ends", async || !workload.process.is_running()).await;
    }
}

/// Goes by bytes, because a gateway may hold only idle connections, whose silence ejects nothing.
async fn find_busiest_gateway(region: &LabRegion) -> &LabGateway {
    let count_recent_bytes = async |gateway: &LabGateway| {
        let before = sum_counter(gateway.admin, "isthmus_gateway_bytes_total").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        sum_counter(gateway.admin, "isthmus_gateway_bytes_total").await - before
    };
    let [first, second] = &region.gateways[..] else {
        panic!("the region has two gateways")
    };
    let bytes = tokio::join!(count_recent_bytes(first), count_recent_bytes(second));
    if bytes.0 > bytes.1 { first } else { second }
}

async fn freeze_one_gateway(lab: &mut LocalFederation) {
    let caller = SteadyClient::start(lab, "acme", 100);
    caller
        .wait_for_stats("served by us", |figures| figures.share("us") > 99.0)
        .await;
    let gateway = &find_busiest_gateway(&lab.regions[1]).await.process;
    let (ejections, stopped) = (caller.count_ejections().await, clock::now());
    gateway.pause().unwrap();
    let figures = caller.final_stats(stopped, PART_SILENT).await;
    assert!(caller.count_ejections().await > ejections, "the gateway is ejected");
    gateway.resume().unwrap();
    assert_failure_rate_within("one of two gateways", &figures, 0.0);
}

async fn freeze_region(lab: &mut LocalFederation) {
    let few = SteadyClient::start(lab, "acme", 100);
    let served = |figures: &LoadStats| figures.share("us") > 99.0;
    few.wait_for_stats("served by us", served).await;
    let many = SteadyClient::start(lab, "globex", BUSY_RATE);
    many.wait_for_stats("served by us", served).await;
    let callers = [
        (&many, many.count_ejections().await),
        (&few, few.count_ejections().await),
    ];
    let stopped = clock::now();
    lab.regions[1].pause().unwrap();
    for (caller, ejections) in callers {
        let what = format!("region, {} requests/s", caller.rate);
        assert_failure_rate_within(
            &what,
            &caller.final_stats(stopped, REGION_SILENT).await,
            REGION_LOST_PERCENT,
        );
        assert!(
            caller.count_ejections().await > ejections,
            "{what}: its gateways are ejected"
        );
    }
    drop(many);
    lab.regions[1].resume().unwrap();
    few.wait_for_stats("served by us again", |figures| figures.served_by("us") > 0)
        .await;
}

fn send_signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal).unwrap();
}

/// Returns a process's state letter from `/proc`; `None` if it no longer exists.
fn read_process_state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(") ").next()?.chars().next()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_process_dies_with_its_parent() {
    let mut ports = PortBlock::reserve(1).unwrap();
    let listen = ports.take().unwrap();
    let program = find_isthmus_binary();
    let script = format!(
        "{} --die-with-parent demo-app --listen {listen} --region eu --name app & echo $!; wait",
        program.display()
    );
    // The shell stands in for an `isthmus demo` process that is killed while a region is frozen.
    let mut shell = Command::new("/bin/sh")
        .args(["-c", &script])
        .stdout(std::process::Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
    let pid: u32 = lines.next_line().await.unwrap().unwrap().parse().unwrap();
    eventually("it answers", async || get(listen, "/").await.map(drop)).await;
    send_signal(pid, Signal::STOP);
    eventually("it is stopped", async || read_process_state(pid) == Some('T')).await;
    shell.kill().await.unwrap();
    // The orphaned process may remain a zombie until its new parent reaps it.
    eventually("it is gone", async || {
        matches!(read_process_state(pid), None | Some('Z' | 'X'))
    })
    .await;
}
