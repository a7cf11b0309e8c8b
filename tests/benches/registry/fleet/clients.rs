//! Light clients: a proxy's certificate renewal, watch, lease and reports, without its data path.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bench::NAMESPACE;
use futures_util::{StreamExt, TryStreamExt, stream};
use lab::LabRegion;
use mesh::{
    net::nodes::RegistryNodes,
    ops::MetricsRegistry,
    renew::{ObtainIdentityOptions, obtain_identity},
    runtime::{Readiness, Shutdown, TaskSupervisor, clock},
    subscribe::{
        LeaseAttachment, LeaseHolder, Subscription, SubscriptionConfig, TrafficSource, ViewReader, WatchInterest,
        attach::AttachConfig,
    },
};
use proto::{admin::v1::CreateTokenRequest, registry::v1 as pb};

/// All clients watch it.
pub(super) const POPULAR_SERVICE: &str = "popular";
/// Few, because every client holds all names, in one process.
const SERVICES: usize = 50;
const SERVED_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Fleet {
    clients: Vec<(Subscription, LeaseAttachment)>,
    tasks: TaskSupervisor,
    metrics: MetricsRegistry,
    has_traffic: Arc<AtomicBool>,
}

impl Fleet {
    pub(super) async fn join(region: &LabRegion, size: usize) -> anyhow::Result<Self> {
        let admin = region.admin().await.map_err(anyhow::Error::msg)?;
        let mut accounts = Vec::new();
        for name in (0..SERVICES).map(|at| format!("svc-{at}")) {
            bench::grant_services(region, &name, [&name].iter()).await?;
            let request = CreateTokenRequest {
                namespace: NAMESPACE.to_owned(),
                service_account: name.clone(),
                ttl_seconds: 3_600,
                uses: u32::try_from(size)?,
            };
            let token = admin_client::rpc!(admin.create_token(request)).await;
            accounts.push((name, token.map_err(anyhow::Error::msg)?.token));
        }
        let mut fleet = Self {
            clients: Vec::new(),
            tasks: TaskSupervisor::new(Shutdown::default()),
            metrics: MetricsRegistry::default(),
            has_traffic: Arc::default(),
        };
        let starts = stream::iter(0..size).map(|at| fleet.start_client(region, at, &accounts[at % SERVICES]));
        fleet.clients = starts.buffer_unordered(16).try_collect().await?;
        fleet.wait_until_served().await?;
        Ok(fleet)
    }

    async fn start_client(
        &self,
        region: &LabRegion,
        at: usize,
        (account, token): &(String, String),
    ) -> anyhow::Result<(Subscription, LeaseAttachment)> {
        let (id, ready) = (format!("w-{at}"), Readiness::default());
        let nodes = RegistryNodes::from(Vec::from_iter(region.registry().iter().map(ToString::to_string)));
        let mut options = ObtainIdentityOptions::new(None, Some(token.clone()), nodes.clone());
        options.workload = Some(id.parse()?);
        let identity = obtain_identity(options, &self.tasks, &self.metrics).await?;

        let mut interest = WatchInterest::on_demand([format!("{POPULAR_SERVICE}.{NAMESPACE}").parse()?].into());
        interest.sidecar_namespace = Some(NAMESPACE.parse()?);
        let config = SubscriptionConfig::new(nodes.clone(), format!("proxy/{id}"), interest, None);
        let subscription = Subscription::spawn(config, identity.clone(), &self.tasks, &self.metrics, &ready);

        let (mut config, has_traffic) = (AttachConfig::new(nodes), Arc::clone(&self.has_traffic));
        config.measured = Some(TrafficSource::new(move || {
            let called = (1..=3).filter(|_| has_traffic.load(Ordering::Relaxed));
            called.map(|next| build_traffic((at + next) % SERVICES)).collect()
        }));
        let holder = LeaseHolder::Workload(pb::Workload {
            service_account: account.clone(),
            ..bench::build_workload(id, account)
        });
        Ok((
            subscription,
            LeaseAttachment::spawn(config, holder, identity, &self.tasks, &self.metrics, &ready),
        ))
    }

    pub(super) fn size(&self) -> f64 {
        self.clients.len() as f64
    }

    pub(super) fn views(&self) -> impl Iterator<Item = ViewReader> {
        self.clients.iter().map(|(subscription, _)| subscription.views())
    }

    /// Whether each client reports calls to three services.
    pub(super) fn set_traffic(&self, has_traffic: bool) {
        self.has_traffic.store(has_traffic, Ordering::Relaxed);
    }

    /// Waits until all clients have their watch and their lease at once. Returns the seconds for which each was served
    /// meanwhile, on average.
    pub(super) async fn wait_until_served(&self) -> anyhow::Result<f64> {
        let (began, mut served_seconds) = (clock::now(), 0.0);
        loop {
            let last = clock::now();
            tokio::time::sleep(Duration::from_millis(100)).await;
            let served = self
                .clients
                .iter()
                .filter(|(watch, lease)| watch.is_connected() && lease.is_attached())
                .count();
            served_seconds += last.elapsed().as_secs_f64() * served as f64 / self.size();
            if served == self.clients.len() {
                return Ok(served_seconds);
            }
            anyhow::ensure!(
                began.elapsed() < SERVED_TIMEOUT,
                "{served} proxies are served after {SERVED_TIMEOUT:?}"
            );
        }
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.tasks.shutdown().trigger();
    }
}

fn build_traffic(service: usize) -> pb::Traffic {
    pb::Traffic {
        service: format!("svc-{service}.{NAMESPACE}"),
        region: "eu".to_owned(),
        classes: vec![20, 21, 22, 25],
        counts: vec![40, 30, 20, 10],
        ..pb::Traffic::default()
    }
}
