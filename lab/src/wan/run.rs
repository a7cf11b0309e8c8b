//! Runs one scenario: builds the network, starts the processes, applies the events under load, and removes everything again.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, anyhow, ensure};
use futures_util::future::{join_all, try_join_all, try_join3};
use mesh::runtime::{TaskSupervisor, clock};
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::time::{Instant, sleep_until};

use super::{
    application::{Application, ExecutionCounts},
    client::LoadClient,
    envoy::start_envoy,
    isthmus::IsthmusDeployment,
    load::{ClientSpec, PlannedCall},
    network::WanNetwork,
    operation::OperationOutput,
    processes::ProcessSet,
    recording::{Recording, seconds_since},
    scenario::{Event, Replicas, Scenario},
    topology::{APPLICATION_PORT, OUTBOUND_PORT, Protocol, Region, Replica, UPSTREAM_PORT},
    versions::MixedVersions,
};

/// The proxy to measure, with the path of its executable.
#[derive(Clone, Debug)]
pub enum ProxyUnderTest {
    Isthmus(PathBuf),
    /// Isthmus during an upgrade.
    Mixed(MixedVersions),
    Envoy(PathBuf),
}

impl ProxyUnderTest {
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Isthmus(_) | Self::Mixed(_) => "Isthmus",
            Self::Envoy(_) => "Envoy",
        }
    }
}

/// Runs a scenario and blocks until it has ended. Configuration, data and logs go to `dir`. Runs may be concurrent.
///
/// # Errors
/// Fails without root, if `dir` is not empty, or if a process crashes or does not become ready.
pub fn run_scenario(scenario: &Scenario, proxy: &ProxyUnderTest, dir: &Path) -> anyhow::Result<Recording> {
    // The directory holds keys and tokens.
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    ensure!(fs::read_dir(dir)?.next().is_none(), "{} is not empty", dir.display());
    let dir = dir.canonicalize()?;
    crate::raise_file_limit().map_err(anyhow::Error::msg)?;
    let run = || -> anyhow::Result<Recording> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(Box::pin(async {
            let tasks = TaskSupervisor::default();
            let run = ScenarioRun {
                scenario,
                proxy,
                network: WanNetwork::create(&tasks).await?,
                processes: ProcessSet::new(&dir),
                applications: Mutex::default(),
                executions: ExecutionCounts::default(),
                tasks,
            };
            let clients = run.set_up().await?;
            run.record(&clients).await
        }))
    };
    // A thread of its own, because it moves between namespaces.
    let result = thread::scope(|scope| scope.spawn(run).join());
    result.map_err(|_| anyhow!("the thread of the run panicked"))?
}

struct ScenarioRun<'a> {
    scenario: &'a Scenario,
    proxy: &'a ProxyUnderTest,
    network: Arc<WanNetwork>,
    processes: ProcessSet,
    /// Guards the table only.
    applications: Mutex<BTreeMap<Replica, Arc<Application>>>,
    executions: ExecutionCounts,
    tasks: TaskSupervisor,
}

/// A relay waits for longer than any client.
const RELAY_TIMEOUT: Duration = Duration::from_secs(60);

impl ScenarioRun<'_> {
    fn isthmus(&self) -> Option<IsthmusDeployment<'_>> {
        let (executable, mixed) = match self.proxy {
            ProxyUnderTest::Isthmus(executable) => (executable, None),
            ProxyUnderTest::Mixed(mixed) => (&mixed.current, Some(mixed)),
            ProxyUnderTest::Envoy(_) => return None,
        };
        Some(IsthmusDeployment {
            executable,
            mixed,
            scenario: self.scenario,
            network: &self.network,
            processes: &self.processes,
            tasks: &self.tasks,
        })
    }

    async fn set_up(&self) -> anyhow::Result<Vec<LoadClient>> {
        try_join_all(Region::ALL.map(|region| self.start_region(region))).await?;
        if let Some(isthmus) = self.isthmus() {
            isthmus.federate().await?;
            isthmus.start_dashboard_if_used().await?;
        }
        let mut clients = Vec::new();
        for index in 0..self.scenario.clients.len() {
            clients.push(self.start_client(index).await?);
        }
        Ok(clients)
    }

    async fn start_region(&self, region: Region) -> anyhow::Result<()> {
        if let Some(isthmus) = self.isthmus() {
            isthmus.start_region(region).await?;
        }
        let replicas = [self.scenario.replicas(region), self.scenario.relay_replicas(region)];
        self.start_replicas(replicas.concat()).await
    }

    async fn start_replicas(&self, replicas: Vec<Replica>) -> anyhow::Result<()> {
        try_join_all(replicas.into_iter().map(|replica| self.start_replica(replica))).await?;
        Ok(())
    }

    async fn start_replica(&self, replica: Replica) -> anyhow::Result<()> {
        let machine = replica.machine();
        self.network.connect(machine).await?;
        let behavior = self.scenario.behaviors[replica.region.index()];
        let (protocol, namespace) = (self.scenario.protocol, self.network.namespace(replica.region));
        let next_hop = replica.hop.checked_sub(1).map(|hop| {
            let spec = ClientSpec {
                timeout: RELAY_TIMEOUT,
                ..ClientSpec::DEFAULT
            };
            let proxy = SocketAddr::from((machine.loopback(), OUTBOUND_PORT));
            LoadClient::new(
                spec,
                (protocol, hop),
                &[proxy],
                Arc::clone(namespace),
                self.tasks.clone(),
            )
        });
        let executions = Arc::clone(&self.executions);
        let fresh = Application::new(replica, protocol, behavior, executions, next_hop, self.tasks.clone());
        // A restarted replica keeps its count of requests.
        let application = Arc::clone(self.applications.lock().entry(replica).or_insert(fresh));
        self.listen(replica, &application)?;
        if let Some(isthmus) = self.isthmus() {
            isthmus.start_replica(replica).await?;
        }
        Ok(())
    }

    fn listen(&self, replica: Replica, application: &Arc<Application>) -> std::io::Result<()> {
        let address = match self.proxy {
            ProxyUnderTest::Isthmus(_) | ProxyUnderTest::Mixed(_) => replica.machine().loopback(),
            ProxyUnderTest::Envoy(_) => replica.machine().address(),
        };
        application.listen(
            self.network.namespace(replica.region),
            (address, APPLICATION_PORT).into(),
        )
    }

    /// Restarts crashed applications, and stops and continues their proxies as their behaviors say.
    async fn supervise_replicas(&self) -> anyhow::Result<std::convert::Infallible> {
        let (began, mut paused) = (clock::now(), BTreeMap::new());
        loop {
            for (replica, application) in self.select(Replicas::All) {
                if application.take_restart() {
                    self.listen(replica, &application)?;
                }
                let is_paused = application.behavior().pause_left(began.elapsed()).is_some();
                if paused.insert(replica, is_paused).unwrap_or(false) != is_paused {
                    let signal = if is_paused { Signal::STOP } else { Signal::CONT };
                    self.processes.signal(&replica.to_string(), signal)?;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn start_client(&self, index: usize) -> anyhow::Result<LoadClient> {
        let (spec, protocol) = (self.scenario.clients[index], self.scenario.protocol);
        let (machine, namespace) = (spec.region.client_machine(index), self.network.namespace(spec.region));
        self.network.connect(machine).await?;
        if let Some(isthmus) = self.isthmus() {
            let name = client_name(index);
            isthmus.start_client_proxy(machine, &name, spec.service_account).await?;
        } else if let ProxyUnderTest::Envoy(executable) = self.proxy {
            start_envoy(executable, self.scenario, index, namespace, &self.processes)?;
        }
        let port = match protocol {
            Protocol::Tcp => UPSTREAM_PORT,
            Protocol::Http | Protocol::Grpc => OUTBOUND_PORT,
        };
        let application = |replica: &Replica| SocketAddr::from((replica.machine().loopback(), APPLICATION_PORT));
        let targets = match spec.is_direct {
            true => self.scenario.replicas(spec.region).iter().map(application).collect(),
            false => vec![SocketAddr::from((machine.loopback(), port))],
        };
        let service = (protocol, self.scenario.relays);
        let client = LoadClient::new(spec, service, &targets, Arc::clone(namespace), self.tasks.clone());
        let first = PlannedCall {
            id: u64::MAX,
            due: 0.0,
            is_get: true,
            path: spec.path,
            session: None,
        };
        let probe = async || {
            let outcome = client.call(&first).await;
            let failure = outcome.failure.unwrap_or_default();
            if self.scenario.denies(&spec) {
                ensure!(failure.starts_with("403"), "expected status 403, got {failure:?}");
            } else {
                ensure!(outcome.replica.is_some(), "{failure}");
            }
            if let Some(isthmus) = self.isthmus().filter(|_| !spec.is_direct) {
                isthmus.check_view(machine).await?;
            }
            anyhow::Ok(())
        };
        self.processes.wait_for("the first response", probe).await?;
        Ok(client)
    }

    async fn record(&self, clients: &[LoadClient]) -> anyhow::Result<Recording> {
        let cpu_before = thread_cpu_time();
        let origin = clock::now() + seconds(self.scenario.warm_up_seconds);
        let origin_ms = clock::wall().plus(seconds(self.scenario.warm_up_seconds)).0;
        let end = origin + seconds(self.scenario.seconds);
        let runs = clients.iter().enumerate();
        let runs = runs.map(|(at, client)| client.run(self.scenario.plan_calls(at), origin, end));
        let load = async {
            tokio::select! {
                samples = join_all(runs) => Ok(samples),
                Err(error) = self.supervise_replicas() => Err(error),
            }
        };
        let (mut samples, (), outputs) = try_join3(load, self.apply_events(origin), self.operate(origin)).await?;
        for sample in samples.iter_mut().flatten() {
            sample.executions = self.executions.lock().get(&sample.call).copied().unwrap_or(0);
        }
        let lab_cpu = thread_cpu_time().zip(cpu_before).map(|(after, before)| after - before);
        self.processes.check_no_crashes()?;
        ensure!(!self.tasks.shutdown().is_triggered(), "the packet relay failed");
        if let Some(isthmus) = self.isthmus() {
            for (index, spec) in self.scenario.clients.iter().enumerate() {
                let machine = spec.region.client_machine(index);
                // The pages only help with a diagnosis; the run is valid without them.
                let _ = isthmus.save_pages(machine, &client_name(index)).await;
            }
        }
        let mut arrivals = Vec::new();
        for (replica, application) in self.select(Replicas::All) {
            let times = application.arrivals().into_iter();
            arrivals.extend(times.map(|time| (seconds_since(origin, time), replica.region)));
        }
        Ok(Recording {
            clients: samples,
            arrivals,
            start: -f64::from(self.scenario.warm_up_seconds),
            end: f64::from(self.scenario.seconds),
            lab_cpu,
            outputs,
            origin_ms,
        })
    }

    async fn operate(&self, origin: Instant) -> anyhow::Result<Vec<OperationOutput>> {
        let Some(isthmus) = &self.isthmus() else {
            return Ok(Vec::new());
        };
        let operations = self.scenario.operations.iter().map(async |&(second, operation)| {
            sleep_until(origin + seconds(second) + operation.offset()).await;
            let (exit_code, text) = isthmus.operate(second, operation).await?;
            anyhow::Ok(OperationOutput {
                operation,
                ended: seconds_since(origin, clock::now()),
                exit_code,
                text,
            })
        });
        try_join_all(operations).await
    }

    async fn apply_events(&self, origin: Instant) -> anyhow::Result<()> {
        for &(second, event) in &self.scenario.events {
            sleep_until(origin + seconds(second)).await;
            let applied = self.apply(event).await;
            applied.with_context(|| format!("{event:?} failed"))?;
        }
        Ok(())
    }

    async fn apply(&self, event: Event) -> anyhow::Result<()> {
        match event {
            Event::Behave(replicas, behavior) => {
                for (_, application) in self.select(replicas) {
                    application.set_behavior(behavior);
                }
            }
            Event::StopListening(replicas) => {
                for (_, application) in self.select(replicas) {
                    application.stop_listening();
                }
            }
            Event::Kill(replicas) => {
                for (replica, application) in self.select(replicas) {
                    self.processes.signal(&replica.to_string(), Signal::KILL)?;
                    application.stop_listening();
                }
            }
            Event::Restart(replicas) => {
                let replicas = self.select(replicas).into_keys().collect();
                self.start_replicas(replicas).await?;
            }
            Event::PowerOff(replicas) => {
                let replicas = self.select(replicas).into_keys();
                try_join_all(replicas.map(|replica| self.power_off(replica))).await?;
            }
            Event::Replace(region) => self.replace_replicas(region).await?,
            // It is part of the client's plan.
            Event::Rate(_) => {}
            Event::Impair(one, other, impairment) => {
                self.network.impair(one, other, impairment);
                self.network.impair(other, one, impairment);
            }
            Event::ImpairOneWay(from, to, impairment) => self.network.impair(from, to, impairment),
        }
        Ok(())
    }

    async fn power_off(&self, replica: Replica) -> anyhow::Result<()> {
        // SIGKILL would close the proxy's connection to the registry, which a dead machine does not do.
        self.processes.signal(&replica.to_string(), Signal::STOP)?;
        self.network.disconnect(replica.machine()).await
    }

    async fn replace_replicas(&self, region: Region) -> anyhow::Result<()> {
        let (old, count) = (
            self.scenario.replicas(region),
            self.scenario.replica_counts[region.index()],
        );
        let new = (count + 1..=2 * count).map(|number| Replica::of_pay(region, number));
        self.start_replicas(new.collect()).await?;
        for replica in old {
            self.processes.signal(&replica.to_string(), Signal::TERM)?;
        }
        Ok(())
    }

    fn select(&self, replicas: Replicas) -> BTreeMap<Replica, Arc<Application>> {
        let mut applications = self.applications.lock().clone();
        applications.retain(|replica, _| replicas.contains(*replica));
        applications
    }
}

/// The CPU time of this thread, which runs all clients, the relay and all applications of a run.
fn thread_cpu_time() -> Option<Duration> {
    let statistics = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let nanoseconds = statistics.split(' ').next()?.parse().ok()?;
    Some(Duration::from_nanos(nanoseconds))
}

fn client_name(index: usize) -> String {
    format!("client-{}", index + 1)
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}
