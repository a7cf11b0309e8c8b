//! On-demand endpoint loading. A proxy knows every service name but calls few services. The first call adds the service
//! to the subscription's interest and waits briefly for its endpoints; idle services are unloaded. While the registry
//! is unreachable, only services not yet loaded are affected.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{sync::watch, time::Instant};
use tracing::{debug, info};

use super::{RegistryConnectivity, ViewReader, WatchInterest};
use crate::{
    model::ServiceName,
    ops::{ConfigSection, MetricsRegistry},
    runtime::clock,
};

#[doc(hidden)]
pub use crate::compat::subscribe_demand::*;

/// Timeouts and limits for on-demand endpoint loading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndpointLoaderConfig {
    /// How long the first call to a service waits for its endpoints. Default 1 s: enough for a registry leader
    /// election, and shorter than a DNS resolver's retry interval.
    pub wait: Duration,
    /// A service unused for this long is unloaded. Default 25 h, so that a daily job does not need the registry.
    pub idle: Duration,
    /// Maximum number of loaded services; the least recently used is evicted. Default 1000.
    pub services_max: usize,
}

impl Default for EndpointLoaderConfig {
    fn default() -> Self {
        Self {
            wait: Duration::from_secs(1),
            idle: Duration::from_secs(25 * 3600),
            services_max: 1000,
        }
    }
}

/// The most services that the registry lets one subscriber watch.
const SERVICES_MAX: usize = 10_000;

impl EndpointLoaderConfig {
    /// Reads `wait`, `idle` and `services_max` from a configuration section. The caller checks for unknown keys.
    #[must_use]
    pub fn read(section: &ConfigSection) -> Self {
        let default = Self::default();
        let settings = Self {
            wait: section.get_or("wait", default.wait),
            idle: section.get_or("idle", default.idle),
            services_max: section.get_or("services_max", default.services_max),
        };
        if settings.wait.is_zero() || settings.wait > Duration::from_secs(5) {
            let error = "must be more than 0 and at most 5s, because resolvers give up after that";
            section.add_error("wait", error);
        }
        if settings.idle < Duration::from_secs(1) {
            section.add_error("idle", "must be at least 1s");
        }
        if !(1..=SERVICES_MAX).contains(&settings.services_max) {
            section.add_error("services_max", format!("must be 1 to {SERVICES_MAX}"));
        }
        settings
    }
}

/// A service's endpoints did not load in time.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("endpoints of {service} not loaded yet: {}", self.describe_cause())]
pub struct EndpointsNotLoaded {
    pub service: ServiceName,
    /// How long the registry has been unreachable; `None` while connected.
    pub silent_for: Option<Duration>,
}

impl EndpointsNotLoaded {
    fn describe_cause(&self) -> String {
        match self.silent_for {
            Some(silent) => format!(
                "this is the first call, and the registry has been unreachable for {}",
                humantime::format_duration(Duration::from_secs(silent.as_secs()))
            ),
            None => "this is the first call, and the registry did not send them in time; retry".to_owned(),
        }
    }
}

/// Loads the endpoints of services on first use and unloads idle ones. Clones share state.
#[derive(Clone, Debug)]
pub struct EndpointLoader {
    inner: Arc<EndpointLoaderState>,
}

struct EndpointLoaderState {
    config: EndpointLoaderConfig,
    pinned: BTreeSet<ServiceName>,
    views: ViewReader,
    interest: watch::Sender<WatchInterest>,
    contact: Arc<RegistryConnectivity>,
    /// When each requested service was last used. Locked on a service's first use and by periodic cleanup, never by the
    /// publisher of catalog views.
    last_used: Mutex<BTreeMap<ServiceName, Instant>>,
    metrics: EndpointLoaderMetrics,
}

impl std::fmt::Debug for EndpointLoaderState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Demand")
            .field("settings", &self.config)
            .finish_non_exhaustive()
    }
}

struct EndpointLoaderMetrics {
    services: Gauge,
    requested: Counter,
    unknown: Counter,
    evicted_idle: Counter,
    evicted_over_limit: Counter,
}

impl EndpointLoaderMetrics {
    fn new(metrics: &MetricsRegistry) -> Self {
        let dropped = |reason: &str| {
            let help = "services whose endpoints were unloaded because they were unused";
            metrics.counter("isthmus_demand_dropped_total", help, &[("reason", reason)])
        };
        let requested = "services whose endpoints were requested";
        let unknown = "calls that failed because a service's endpoints did not load in time";
        Self {
            services: metrics.gauge("isthmus_demand_services", "services whose endpoints are loaded", &[]),
            requested: metrics.counter("isthmus_demand_asked_total", requested, &[]),
            unknown: metrics.counter("isthmus_demand_unknown_total", unknown, &[]),
            evicted_idle: dropped("idle"),
            evicted_over_limit: dropped("bound"),
        }
    }
}

impl EndpointLoader {
    /// Starts with the services in `interest` and `pinned` loaded. If `interest` is not an on-demand one (`names` is
    /// false), it is never modified, because its catalog view already has all endpoints.
    #[must_use]
    pub fn new(
        config: EndpointLoaderConfig,
        pinned: BTreeSet<ServiceName>,
        views: ViewReader,
        interest: watch::Sender<WatchInterest>,
        contact: Arc<RegistryConnectivity>,
        metrics: &MetricsRegistry,
    ) -> Self {
        let now = clock::now();
        let wanted = &interest.borrow().services | &pinned;
        let inner = EndpointLoaderState {
            config,
            pinned,
            views,
            interest,
            contact,
            last_used: Mutex::new(wanted.into_iter().map(|name| (name, now)).collect()),
            metrics: EndpointLoaderMetrics::new(metrics),
        };
        inner.publish_interest(&inner.last_used.lock());
        Self { inner: Arc::new(inner) }
    }

    #[must_use]
    pub fn views(&self) -> &ViewReader {
        &self.inner.views
    }

    /// Waits until the current view has the endpoints of `service`. Never blocks if they are loaded. Otherwise requests
    /// them, once for all concurrent callers, and waits up to [`EndpointLoaderConfig::wait`]. Fails immediately if the registry
    /// has been unreachable for longer than that.
    ///
    /// # Errors
    /// If the endpoints do not arrive in time. They remain requested.
    pub async fn ensure_loaded(&self, service: &ServiceName) -> Result<(), EndpointsNotLoaded> {
        let inner = &*self.inner;
        if inner.views.load().holds_endpoints_of(service) {
            // If the lock is contended, skip updating the last-use time: a later request will update it.
            if let Some(mut used) = inner.last_used.try_lock()
                && let Some(at) = used.get_mut(service)
            {
                *at = clock::now();
            }
            return Ok(());
        }
        inner.request_service(service);
        let held = inner.views.wait_for(|view| view.holds_endpoints_of(service));
        let is_lost = inner.contact.disconnected_for() > inner.config.wait;
        if !is_lost && let Ok(true) = tokio::time::timeout(inner.config.wait, held).await {
            return Ok(());
        }
        inner.metrics.unknown.increment(1);
        Err(EndpointsNotLoaded {
            service: service.clone(),
            silent_for: (!inner.contact.is_connected()).then(|| inner.contact.age(clock::wall()).unwrap_or_default()),
        })
    }

    /// Marks `services` as used and unloads idle ones. Call every few seconds.
    pub fn refresh_usage(&self, services: impl IntoIterator<Item = ServiceName>) {
        let inner = &*self.inner;
        let now = clock::now();
        let mut used = inner.last_used.lock();
        let before = used.len();
        used.extend(services.into_iter().map(|service| (service, now)));
        let (grown, idle) = (used.len(), inner.config.idle);
        used.retain(|service, at| now.duration_since(*at) < idle || inner.pinned.contains(service));
        inner.metrics.evicted_idle.increment((grown - used.len()) as u64);
        inner.evict_over_limit(&mut used);
        if grown > before || used.len() < grown {
            debug!(before, now = used.len(), "services in use");
            inner.publish_interest(&used);
        }
    }

    #[must_use]
    pub fn requested_services(&self) -> BTreeSet<ServiceName> {
        self.inner.last_used.lock().keys().cloned().collect()
    }
}

impl EndpointLoaderState {
    fn request_service(&self, service: &ServiceName) {
        let mut used = self.last_used.lock();
        if used.insert(service.clone(), clock::now()).is_some() {
            return;
        }
        info!(%service, "first call: loading endpoints");
        self.metrics.requested.increment(1);
        self.evict_over_limit(&mut used);
        self.publish_interest(&used);
    }

    /// Evicts the least recently used services beyond the limit.
    fn evict_over_limit(&self, used: &mut BTreeMap<ServiceName, Instant>) {
        let excess = used.len().saturating_sub(self.config.services_max);
        if excess == 0 {
            return;
        }
        let free = used.iter().filter(|(service, _)| !self.pinned.contains(*service));
        let mut by_age: Vec<(Instant, ServiceName)> = free.map(|(service, at)| (*at, service.clone())).collect();
        by_age.sort();
        let dropped = by_age.into_iter().take(excess);
        let count = dropped.map(|(_, service)| used.remove(&service)).count();
        self.metrics.evicted_over_limit.increment(count as u64);
    }

    /// Subscribes to the endpoints of exactly the services in use.
    fn publish_interest(&self, used: &BTreeMap<ServiceName, Instant>) {
        #[expect(clippy::cast_precision_loss, reason = "a gauge of some thousands at most")]
        self.metrics.services.set(used.len() as f64);
        self.interest.send_if_modified(|interest| {
            let is_new = interest.names && !interest.services.iter().eq(used.keys());
            if is_new {
                interest.services = used.keys().cloned().collect();
            }
            is_new
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{EndpointCoverage, View},
        subscribe::{ViewPublisher, samples},
    };

    struct EndpointLoaderFixture {
        demand: EndpointLoader,
        publisher: ViewPublisher,
        interest: watch::Receiver<WatchInterest>,
        contact: Arc<RegistryConnectivity>,
    }

    fn parse_service_name(text: &str) -> ServiceName {
        ServiceName::parse(text).unwrap()
    }

    fn build_test_view(names: &[&str], held: &[&str]) -> View {
        let held = held.iter().map(|text| parse_service_name(text)).collect();
        samples::build_test_view(names).with_coverage(EndpointCoverage::Of(Arc::new(held)))
    }

    fn build_loader_fixture(settings: EndpointLoaderConfig, wanted: &[&str], pinned: &[&str]) -> EndpointLoaderFixture {
        let interest = WatchInterest::on_demand(wanted.iter().map(|text| parse_service_name(text)).collect());
        let (sender, interest) = watch::channel(interest);
        let (publisher, views) = ViewPublisher::new(build_test_view(&["pay.shop", "cart.shop"], wanted));
        let contact = Arc::new(RegistryConnectivity::new(None));
        contact.set_connected(true);
        let pinned = pinned.iter().map(|text| parse_service_name(text)).collect();
        let metrics = MetricsRegistry::default();
        EndpointLoaderFixture {
            demand: EndpointLoader::new(settings, pinned, views, sender, Arc::clone(&contact), &metrics),
            publisher,
            interest,
            contact,
        }
    }

    impl EndpointLoaderFixture {
        fn requested_services(&mut self) -> Vec<String> {
            let interest = self.interest.borrow_and_update();
            interest.services.iter().map(ToString::to_string).collect()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_use_requests_once_and_waits_for_endpoints() {
        let mut fixture = build_loader_fixture(EndpointLoaderConfig::default(), &[], &["pinned.shop"]);
        assert_eq!(fixture.requested_services(), ["pinned.shop"], "wanted from the start");
        let (one, other) = (fixture.demand.clone(), fixture.demand.clone());
        let pay = parse_service_name("pay.shop");
        let publish = async {
            fixture.interest.changed().await.unwrap();
            assert_eq!(fixture.requested_services(), ["pay.shop", "pinned.shop"]);
            // A catalog view without the service's endpoints must not end the wait.
            fixture.publisher.publish(build_test_view(&["pay.shop"], &[]));
            tokio::time::sleep(Duration::from_millis(300)).await;
            assert!(!fixture.interest.has_changed().unwrap(), "two first calls ask once");
            fixture.publisher.publish(build_test_view(&["pay.shop"], &["pay.shop"]));
        };
        let (first, second, ()) = tokio::join!(one.ensure_loaded(&pay), other.ensure_loaded(&pay), publish);
        assert_eq!((first, second), (Ok(()), Ok(())));
        assert_eq!(fixture.demand.ensure_loaded(&pay).await, Ok(()));
        assert!(!fixture.interest.has_changed().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_times_out_and_is_skipped_while_registry_is_down() {
        let mut fixture = build_loader_fixture(EndpointLoaderConfig::default(), &[], &[]);
        let began = clock::now();
        let error = fixture
            .demand
            .ensure_loaded(&parse_service_name("pay.shop"))
            .await
            .unwrap_err();
        assert_eq!((began.elapsed(), error.silent_for), (Duration::from_secs(1), None));
        fixture.contact.set_connected(false);
        let began = clock::now();
        assert!(
            fixture
                .demand
                .ensure_loaded(&parse_service_name("pay.shop"))
                .await
                .is_err()
        );
        assert_eq!(began.elapsed(), Duration::from_secs(1), "it may be back in a moment");
        tokio::time::advance(Duration::from_secs(5)).await;
        let began = clock::now();
        let error = fixture
            .demand
            .ensure_loaded(&parse_service_name("cart.shop"))
            .await
            .unwrap_err();
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert!(
            error.to_string().contains("cart.shop") && error.to_string().contains("been unreachable"),
            "{error}"
        );
        assert_eq!(
            fixture.requested_services(),
            ["cart.shop", "pay.shop"],
            "wanted as soon as it is back"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn idle_and_excess_services_are_evicted_unless_pinned() {
        let settings = EndpointLoaderConfig {
            services_max: 3,
            ..EndpointLoaderConfig::default()
        };
        let mut fixture = build_loader_fixture(settings, &["old.shop", "busy.shop"], &["pinned.shop"]);
        tokio::time::advance(Duration::from_secs(60)).await;
        fixture.demand.refresh_usage([parse_service_name("busy.shop")]);
        assert!(
            fixture
                .demand
                .ensure_loaded(&parse_service_name("pay.shop"))
                .await
                .is_err(),
            "nobody answers here"
        );
        assert_eq!(
            fixture.requested_services(),
            ["busy.shop", "pay.shop", "pinned.shop"],
            "the bound"
        );
        tokio::time::advance(Duration::from_secs(25 * 3600 - 10)).await;
        fixture.demand.refresh_usage([parse_service_name("busy.shop")]);
        tokio::time::advance(Duration::from_secs(60)).await;
        fixture.demand.refresh_usage([]);
        assert_eq!(
            fixture.requested_services(),
            ["busy.shop", "pinned.shop"],
            "idle for over a day"
        );
    }

    #[tokio::test]
    async fn subscriber_to_all_services_needs_no_endpoint_loading() {
        let (sender, interest) = watch::channel(WatchInterest::everything());
        let (_publisher, views) = ViewPublisher::new(samples::build_test_view(&["pay.shop"]));
        let contact = Arc::new(RegistryConnectivity::new(None));
        let demand = EndpointLoader::new(
            EndpointLoaderConfig::default(),
            BTreeSet::new(),
            views,
            sender,
            contact,
            &MetricsRegistry::default(),
        );
        assert_eq!(demand.ensure_loaded(&parse_service_name("pay.shop")).await, Ok(()));
        demand.refresh_usage([parse_service_name("pay.shop")]);
        assert_eq!(*interest.borrow(), WatchInterest::everything());
    }
}
