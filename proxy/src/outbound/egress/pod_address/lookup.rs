//! Finds the pod at an address: in the cache, or else at the registry. One task makes all calls, one at a time and in
//! batches. A connection waits for it briefly, and not at all while the registry cannot answer.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mesh::{
    ops::MetricsRegistry,
    runtime::{
        ExitPolicy, ExponentialBackoff, TaskSupervisor, clock,
        queue::{QueueSender, bounded_queue},
    },
    subscribe::RegistryConnectivity,
};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::{
    cache::{CachedHolder, MeshedPod, PodAddressCache},
    networks::PodNetworks,
    source::PodSource,
};

/// How long a connection waits for the registry, as the first request to a service does by default.
const WAIT: Duration = Duration::from_secs(1);
/// The registry counts as unreachable once the subscription has been down this long. It also reconnects routinely.
const OUTAGE_MIN: Duration = Duration::from_secs(2);
/// Maximum waiting connections.
const QUEUE_MAX: usize = 4_096;
/// The most addresses that the registry takes in one call.
const BATCH_MAX: usize = 256;
/// Pause between calls, so that lookups cannot use up the account's call rate at the registry.
const CALL_INTERVAL: Duration = Duration::from_millis(10);
/// The connection to the registry is closed after this long without a lookup.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// First and maximum delay between attempts while the registry cannot answer.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// An address, and a sender that signals when its lookup result is in the cache.
type LookupRequest = (IpAddr, oneshot::Sender<()>);

/// The registry did not answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LookupUnavailable;

/// Looks up pods by address.
pub(crate) struct PodAddressLookup {
    /// A leaf lock, taken only for new connections.
    pub(super) cache: Mutex<PodAddressCache>,
    pub(super) evicted: Counter,
    pub(crate) networks: Arc<PodNetworks>,
    requests: QueueSender<LookupRequest>,
    contact: Arc<RegistryConnectivity>,
    /// Set from a failed call until a call succeeds.
    is_failing: AtomicBool,
    answered: Counter,
    unanswered: Counter,
}

impl PodAddressLookup {
    pub(crate) fn spawn(
        source: impl PodSource,
        contact: Arc<RegistryConnectivity>,
        tasks: &TaskSupervisor,
        metrics: &MetricsRegistry,
    ) -> Arc<Self> {
        let (requests, queue) = bounded_queue(metrics, "pod-lookups", QUEUE_MAX);
        let counter = |result| {
            let help = "lookups of the pod at an address, by whether the registry answered in time";
            metrics.counter("isthmus_pod_lookups_total", help, &[("result", result)])
        };
        let help = "entries evicted because the cache of pod addresses was full";
        let lookup = Arc::new(Self {
            cache: Mutex::default(),
            evicted: metrics.counter("isthmus_pod_lookups_evicted_total", help, &[]),
            networks: Arc::default(),
            requests,
            contact,
            is_failing: AtomicBool::new(false),
            answered: counter("answered"),
            unanswered: counter("unanswered"),
        });
        let (running, stop) = (Arc::clone(&lookup), tasks.shutdown().clone());
        tasks.spawn("pod-lookup", ExitPolicy::StopProcess, async move {
            stop.run_until_triggered(running.run(source, queue)).await;
        });
        lookup
    }

    /// Returns the pod at `address`, if it is known to have a sidecar.
    pub(super) async fn find(&self, address: IpAddr) -> Result<Option<Arc<MeshedPod>>, LookupUnavailable> {
        let cached = self.cache.lock().get(address, clock::now());
        match cached {
            CachedHolder::Pod(pod) => Ok(Some(pod)),
            CachedHolder::NoPod => Ok(None),
            CachedHolder::Unknown => self.refresh(address).await,
        }
    }

    /// Asks the registry, whatever the cache says.
    pub(super) async fn refresh(&self, address: IpAddr) -> Result<Option<Arc<MeshedPod>>, LookupUnavailable> {
        let (done, stored) = oneshot::channel();
        let is_down = self.is_failing.load(Ordering::Relaxed) || self.contact.disconnected_for() >= OUTAGE_MIN;
        if is_down || self.requests.try_send((address, done)).is_err() || timeout(WAIT, stored).await != Ok(Ok(())) {
            self.unanswered.increment(1);
            return Err(LookupUnavailable);
        }
        self.answered.increment(1);
        let cached = self.cache.lock().get(address, clock::now());
        Ok(match cached {
            CachedHolder::Pod(pod) => Some(pod),
            CachedHolder::NoPod | CachedHolder::Unknown => None,
        })
    }

    async fn run(&self, mut source: impl PodSource, mut queue: mpsc::Receiver<LookupRequest>) {
        let mut batch = Vec::new();
        loop {
            if timeout(IDLE_MAX, queue.recv_many(&mut batch, BATCH_MAX)).await.is_err() {
                source.disconnect();
                continue;
            }
            let mut addresses: Vec<_> = batch.iter().map(|(address, _)| *address).collect();
            addresses.sort_unstable();
            addresses.dedup();
            if let Err(error) = self.resolve_into_cache(&mut source, &addresses).await {
                self.is_failing.store(true, Ordering::Relaxed);
                // Dropping a request ends its wait.
                batch.clear();
                while queue.try_recv().is_ok() {}
                warn!(%error, "cannot look up pod addresses; unknown addresses may present any identity of the trust domain");
                self.wait_for_recovery(&mut source, &addresses).await;
            }
            for (_, done) in batch.drain(..) {
                let _ = done.send(()); // The connection may have stopped waiting.
            }
            sleep(CALL_INTERVAL).await;
        }
    }

    async fn wait_for_recovery(&self, source: &mut impl PodSource, addresses: &[IpAddr]) {
        let mut backoff = ExponentialBackoff::new(RETRY.0, RETRY.1);
        loop {
            sleep(backoff.next_wait()).await;
            if self.resolve_into_cache(source, addresses).await.is_ok() {
                self.is_failing.store(false, Ordering::Relaxed);
                return info!("pod address lookups work again");
            }
        }
    }

    async fn resolve_into_cache(&self, source: &mut impl PodSource, addresses: &[IpAddr]) -> Result<(), String> {
        let mut pods = source.resolve(addresses).await?;
        let (mut cache, now) = (self.cache.lock(), clock::now());
        for address in addresses {
            let evicted = cache.insert(*address, pods.remove(address), now);
            self.evicted.increment(evicted as u64);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::future::join_all;
    use mesh::identity::SpiffeId;

    use super::{super::testing::FakePodSource, *};

    const POD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 5));
    const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 6));

    fn start_lookup() -> (Arc<PodAddressLookup>, FakePodSource) {
        let (source, contact) = (FakePodSource::default(), Arc::new(RegistryConnectivity::new(None)));
        contact.set_connected(true);
        for address in [POD, OTHER] {
            source.put(address, SpiffeId::parse("spiffe://eu/ns/shop/sa/db").unwrap());
        }
        let (tasks, metrics) = (TaskSupervisor::default(), MetricsRegistry::default());
        (
            PodAddressLookup::spawn(source.clone(), contact, &tasks, &metrics),
            source,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_connections_costs_one_call() {
        let (lookup, source) = start_lookup();
        let outside = IpAddr::from([10, 0, 0, 7]);
        for _ in 0..2 {
            let found = join_all([POD, outside].repeat(10).into_iter().map(|to| lookup.find(to))).await;
            assert_eq!(found.iter().flatten().flatten().count(), 10);
        }
        assert_eq!(source.state.lock().calls, [[POD, outside]]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_keeps_known_pods_delays_nothing_and_ends_by_itself() {
        let (lookup, source) = start_lookup();
        assert!(lookup.find(POD).await.unwrap().is_some());
        source.state.lock().is_down = true;
        assert_eq!(lookup.refresh(POD).await, Err(LookupUnavailable));
        let (began, calls) = (clock::now(), source.state.lock().calls.len());
        assert!(lookup.find(POD).await.unwrap().is_some() && lookup.find(OTHER).await.is_err());
        assert_eq!((clock::now(), source.state.lock().calls.len()), (began, calls));
        source.state.lock().is_down = false;
        sleep(RETRY.1).await;
        assert!(lookup.find(OTHER).await.unwrap().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_asked_while_the_subscription_is_down() {
        let (lookup, source) = start_lookup();
        lookup.contact.set_connected(false);
        assert!(
            lookup.find(POD).await.unwrap().is_some(),
            "a routine reconnect is no outage"
        );
        sleep(OUTAGE_MIN).await;
        assert!(lookup.find(OTHER).await.is_err());
        assert_eq!(source.state.lock().calls, [[POD]]);
    }
}
