//! The watch hub: holds the newest catalog version for all subscribers. The state machine is its only writer.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesh::{
    model::{CatalogResource, Cursor, Namespace, ResourceKey, Revision, ServiceName, View},
    ops::MetricsRegistry,
    runtime::{ExitPolicy, TaskSupervisor, clock},
    subscribe::{ViewPublisher, ViewReader},
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    CatalogPublisher, CatalogVersion, ChangeHistory, PublishedEntry, WatchScope,
    digests::RecentCatalogDigests,
    gate::HistoryGate,
    shared_update::WatchUpdateCache,
    sidecars::{SidecarFeed, SidecarSubscriber},
    status::SubscriberTable,
    wakers::{WakeOnDrop, WakerSet},
};
use crate::store::catalog::CatalogState;

/// Number of catalog changes kept for resuming subscribers: minutes' worth in a busy region, a few megabytes.
const HISTORY_CHANGES_MAX: usize = 8_192;
/// How often the local view is checked for expired guardrail exceptions, as in the proxies.
const EXCEPTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes catalog versions to subscribers.
#[derive(Debug)]
pub struct WatchHub {
    versions: watch::Sender<Arc<CatalogVersion>>,
    /// The subscribers' wakers, woken after each new catalog version and when the hub is dropped.
    pub(super) wakers: Arc<WakerSet>,
    /// Dropped after `versions`, so woken subscribers find the channel closed.
    _wake_on_drop: WakeOnDrop,
    pub(super) update_cache: Arc<WatchUpdateCache>,
    sidecars: Arc<SidecarFeed>,
    subscribers: Arc<SubscriberTable>,
    /// Reads the catalog view that this node's DNS and admin API use. Created on first use.
    views: Mutex<Option<ViewReader>>,
    digests: Mutex<RecentCatalogDigests>,
    pub(crate) gate: HistoryGate,
}

impl WatchHub {
    /// Creates a hub with an empty catalog.
    #[must_use]
    pub fn new(metrics: &MetricsRegistry) -> Arc<Self> {
        let nothing = Arc::new(CatalogVersion {
            state: Arc::default(),
            revision: Revision(0),
            history: ChangeHistory::new(Revision(0), HISTORY_CHANGES_MAX),
        });
        let wakers = Arc::<WakerSet>::default();
        Arc::new(Self {
            sidecars: Arc::default(),
            versions: watch::Sender::new(nothing),
            _wake_on_drop: WakeOnDrop(Arc::clone(&wakers)),
            wakers,
            update_cache: Arc::default(),
            subscribers: SubscriberTable::new(metrics),
            views: Mutex::new(None),
            digests: Mutex::default(),
            gate: HistoryGate::default(),
        })
    }

    #[must_use]
    pub fn latest_version(&self) -> Arc<CatalogVersion> {
        Arc::clone(&self.versions.borrow())
    }

    #[must_use]
    pub fn state(&self) -> Arc<CatalogState> {
        Arc::clone(&self.versions.borrow().state)
    }

    /// Watches for new catalog versions. Intermediate ones may be skipped.
    #[must_use]
    pub fn watch_versions(&self) -> watch::Receiver<Arc<CatalogVersion>> {
        self.versions.subscribe()
    }

    /// The catalog digest at a revision; `None` unless the revision is recent.
    #[must_use]
    pub fn digest_at(&self, revision: Revision) -> Option<u128> {
        self.digests.lock().digest_at(revision)
    }

    #[must_use]
    pub fn subscribers(&self) -> &Arc<SubscriberTable> {
        &self.subscribers
    }

    /// Subscribes a sidecar that has loaded `services`. `held` is its cursor, with the services that it had loaded then.
    pub(crate) fn subscribe_sidecar(
        &self,
        namespace: Namespace,
        services: &BTreeSet<ServiceName>,
        held: Option<(Cursor, &BTreeSet<ServiceName>)>,
    ) -> SidecarSubscriber {
        self.sidecars.subscribe(namespace, services, held)
    }

    /// Returns a reader of the region's full catalog view, for DNS and the admin API. A task spawned on `tasks` keeps
    /// it current.
    #[must_use]
    pub fn local_views(&self, tasks: &TaskSupervisor) -> ViewReader {
        // The lock ensures that only the first call spawns the task.
        let mut views = self.views.lock();
        if let Some(views) = views.as_ref() {
            return views.clone();
        }
        let mut versions = self.watch_versions();
        let first = advance_view(&View::default(), &versions.borrow_and_update());
        let (publisher, reader) = ViewPublisher::new(first.unwrap_or_default());
        let stop = tasks.shutdown().clone();
        let follow = async move {
            while wait_for_version(&mut versions, &publisher).await {
                let version = Arc::clone(&versions.borrow_and_update());
                if let Some(view) = advance_view(&publisher.current(), &version) {
                    publisher.publish(view);
                }
            }
            // The hub is gone, so the process is about to shut down.
            std::future::pending::<()>().await;
        };
        tasks.spawn("local-view", ExitPolicy::StopProcess, async move {
            stop.run_until_triggered(follow).await;
        });
        *views = Some(reader.clone());
        reader
    }
}

/// Expires guardrail exceptions until there is a new catalog version. Returns false once the hub is dropped.
async fn wait_for_version(versions: &mut watch::Receiver<Arc<CatalogVersion>>, publisher: &ViewPublisher) -> bool {
    while publisher.current().next_exception_expiry().is_some() {
        match tokio::time::timeout(EXCEPTION_CHECK_INTERVAL, versions.changed()).await {
            Ok(changed) => return changed.is_ok(),
            Err(_) => publisher.expire_exceptions(),
        }
    }
    versions.changed().await.is_ok()
}

/// Advances a view to a catalog version, sharing the catalog's endpoint maps. `None` until the region is initialized.
fn advance_view(view: &View, version: &CatalogVersion) -> Option<View> {
    let delta = WatchScope::Everything.delta(version, view.cursor());
    let mut update = delta.or_else(|| WatchScope::Everything.snapshot(version))?;
    let mut services = BTreeSet::new();
    update.upserts.retain(|resource| match resource {
        CatalogResource::Endpoint(endpoint) => {
            services.insert(endpoint.service.clone());
            false
        }
        _ => true,
    });
    update.removed.retain(|key| match key {
        ResourceKey::Endpoint(service, _) => {
            services.insert(service.clone());
            false
        }
        _ => true,
    });
    let mut next = view.with_update(update);
    for service in services {
        next.set_endpoints(&service, version.state.endpoint_map(&service));
    }
    Some(next)
}

impl CatalogPublisher for WatchHub {
    fn publish(&self, published: PublishedEntry) {
        let (revision, at) = (published.revision, published.at);
        let mut sums = self.digests.lock();
        if published.reset {
            sums.reset();
        }
        sums.push(revision, published.state.digest());
        drop(sums);
        let (before, state) = (self.latest_version(), published.state);
        let mut history = before.history.clone();
        // Revisions are not comparable after the catalog was restored or replaced by a snapshot.
        let is_reset = published.reset || before.state.incarnation() != state.incarnation();
        let cursor = Cursor {
            incarnation: state.incarnation(),
            revision,
        };
        self.sidecars
            .publish(&state, cursor, at, (!is_reset).then_some(&published.changes));
        if is_reset {
            history = ChangeHistory::new(revision, HISTORY_CHANGES_MAX);
        } else {
            history.push(revision, at, published.changes);
        }
        self.versions.send_replace(Arc::new(CatalogVersion {
            state,
            revision,
            history,
        }));
        self.wakers.wake_all();
        self.subscribers.revision.store(revision.0, Ordering::Release);
        let metrics = &self.subscribers.metrics;
        #[expect(clippy::cast_precision_loss, reason = "a gauge; exact up to 2^53 entries")]
        metrics.revision.set(revision.0 as f64);
        if !published.reset && at.0 > 0 {
            metrics.published.record(clock::wall().since(at).as_secs_f64());
        }
    }
}
