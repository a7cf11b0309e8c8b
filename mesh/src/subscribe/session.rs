//! Keeps the catalog view current over one watch stream to any registry node of the region, reconnecting when it ends.
//! While disconnected, the last view stays published.

mod acks;
mod error;
mod meters;

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use proto::registry::v1::{self as pb, watch_client::WatchClient, watch_request::Kind};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use tracing::{info, warn};

use self::{
    acks::AckScheduler,
    error::{RECORDS_MAX, WatchSessionError},
    meters::SubscriptionMetrics,
};
use super::{
    EndpointLoader, RegistryConnectivity, ViewPublisher, ViewReader, WatchInterest, cache, demand,
    interest::SIDECAR_SCOPE_HEADER,
    interest_tracker::{InterestTracker, SnapshotNeeded},
    persist::{UnsavedCatalogView, is_worth_saving, persist_views},
    shares,
};
use crate::{
    identity::LocalIdentity,
    model::{CatalogUpdate, Cursor, ServiceName, Timestamp, View, WireError},
    net::{
        grpc,
        nodes::{RegistryConnection, RegistryNodes, history},
    },
    ops::{MetricsRegistry, format_error_chain},
    renew::hold_readiness_while_expired,
    runtime::{ExitPolicy, ExponentialBackoff, Readiness, ReadinessGuard, TaskSupervisor, clock},
};

/// Capacity of the outgoing request queue.
const REQUESTS_MAX: usize = 16;
/// How many times to reject a view older than the current one before accepting it. Gives a lagging node time to catch
/// up.
const STALE_REJECTIONS_MAX: u32 = 3;
const AGE_TICK: Duration = Duration::from_secs(1);

/// Configuration of a [`Subscription`].
#[derive(Clone, Debug)]
pub struct SubscriptionConfig {
    /// The region's registry nodes.
    pub nodes: RegistryNodes,
    /// Subscriber name shown to operators.
    pub subscriber: String,
    /// The resources to watch. If endpoints are loaded on demand, the services that were loaded in the cached catalog
    /// view are added.
    pub interest: WatchInterest,
    /// Path of the view cache file; `None` disables caching.
    pub cache: Option<PathBuf>,
    /// Minimum interval between cache writes. Default 500 ms; anything lost is fetched again as a delta.
    pub cache_interval: Duration,
    /// Initial and maximum reconnect backoff. Default 100 ms to 5 s.
    pub retry: (Duration, Duration),
    /// Timeout per connection attempt, including the handshake. Default 2 s, to fail over quickly to another node.
    pub connect_timeout: Duration,
}

impl SubscriptionConfig {
    #[must_use]
    pub fn new(
        nodes: impl Into<RegistryNodes>,
        subscriber: String,
        interest: WatchInterest,
        cache: Option<PathBuf>,
    ) -> Self {
        Self {
            nodes: nodes.into(),
            subscriber,
            interest,
            cache,
            cache_interval: Duration::from_millis(500),
            retry: (Duration::from_millis(100), Duration::from_secs(5)),
            connect_timeout: Duration::from_secs(2),
        }
    }
}

/// Handle to a registry watch that runs until its task group stops.
#[derive(Debug)]
pub struct Subscription {
    views: ViewReader,
    interest: watch::Sender<WatchInterest>,
    contact: Arc<RegistryConnectivity>,
}

impl Subscription {
    /// Publishes the cached view, if valid, and spawns the task that keeps it current. Blocks while reading the cache.
    /// Holds `ready` until the first view, cached or received, and while the certificate is expired.
    #[must_use]
    pub fn spawn(
        mut config: SubscriptionConfig,
        identity: LocalIdentity,
        tasks: &TaskSupervisor,
        metrics: &MetricsRegistry,
        ready: &Readiness,
    ) -> Self {
        let mut pending = Some(ready.hold("first view"));
        let cached = config.cache.as_deref().and_then(|path| {
            cache::load_cached_view(path).unwrap_or_else(|error| {
                warn!(error = %format_error_chain(&error), "saved routing state cannot be used");
                None
            })
        });
        let cached = cached.filter(|cached| cached.has_policies_for(&config.interest));
        let contact = Arc::new(RegistryConnectivity::new(cached.as_ref().map(|cached| cached.saved_at)));
        let is_partial = cached.as_ref().is_some_and(|cached| cached.is_partial);
        let (view, complete_for) = match cached {
            None => (View::default(), None),
            Some(mut cached) => {
                info!(revision = %cached.view.cursor().revision, "routing state loaded from disk");
                identity.replace_foreign_bundles(&cached.view);
                identity.replace_revocations(cached.view.revocations().clone());
                pending = None;
                // Trust bundles cached before this certificate was issued may belong to a replaced CA.
                if cached.saved_at >= identity.svid().not_before() {
                    identity.replace_bundles(cached.view.bundles().values().cloned());
                }
                if let (true, Some(before)) = (config.interest.names, &cached.interest) {
                    // Keep the services loaded that were in use before the restart.
                    config.interest.services.extend(before.services.iter().cloned());
                }
                if let Some(own) = &config.interest.sidecar_namespace {
                    cached.view.pack_unused_services(own);
                }
                (cached.view, cached.interest)
            }
        };
        let (publisher, views) = ViewPublisher::new(view);
        let (interest, wanted) = watch::channel(config.interest.clone());
        let (saves, to_save) = watch::channel(None);
        let written = watch::Sender::new(0);
        super::takeover::require_current_view(views.clone(), to_save.clone(), written.subscribe());
        if let Some(path) = config.cache.clone() {
            let keep = persist_views(path, config.cache_interval, to_save, written, tasks.shutdown().clone());
            tasks.spawn("view-cache", ExitPolicy::StopProcess, keep);
        }
        let saving = config.nodes.clone().retry_failed_saves();
        tasks.spawn_until_shutdown("node-addresses", ExitPolicy::StopProcess, saving);
        hold_readiness_while_expired(identity.clone(), ready.clone(), tasks);
        let follower = SubscriptionTask {
            metrics: SubscriptionMetrics::new(metrics),
            config,
            identity,
            publisher: Arc::new(publisher),
            wanted,
            asked: InterestTracker::new(complete_for),
            saves,
            is_partial,
            contact: Arc::clone(&contact),
            pending,
            stale_rejections: 0,
        };
        tasks.spawn_until_shutdown("subscription", ExitPolicy::StopProcess, follower.run());
        Self {
            views,
            interest,
            contact,
        }
    }

    #[must_use]
    pub fn views(&self) -> ViewReader {
        self.views.clone()
    }

    /// Changes the set of watched resources.
    pub fn set_interest(&self, interest: WatchInterest) {
        let replace = |current: &mut WatchInterest| std::mem::replace(current, interest) != *current;
        self.interest.send_if_modified(replace);
    }

    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.contact.is_connected()
    }

    /// The state of the connection to the registry.
    #[must_use]
    pub fn connectivity(&self) -> Arc<RegistryConnectivity> {
        Arc::clone(&self.contact)
    }

    /// Creates an on-demand endpoint loader for this subscription. `pinned` services are never unloaded.
    #[must_use]
    pub fn endpoint_loader(
        &self,
        config: demand::EndpointLoaderConfig,
        pinned: BTreeSet<ServiceName>,
        metrics: &MetricsRegistry,
    ) -> EndpointLoader {
        let (views, interest) = (self.views.clone(), self.interest.clone());
        EndpointLoader::new(config, pinned, views, interest, Arc::clone(&self.contact), metrics)
    }

    /// Time since the registry last confirmed that the catalog view is current: zero while connected, `None` if it
    /// never has.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.contact.age(clock::wall())
    }
}

/// A chunked update that has not been fully received.
struct PartialUpdate {
    view: View,
    records: usize,
    full: bool,
    has_shares: bool,
}

struct SubscriptionTask {
    config: SubscriptionConfig,
    identity: LocalIdentity,
    publisher: Arc<ViewPublisher>,
    wanted: watch::Receiver<WatchInterest>,
    asked: InterestTracker,
    saves: watch::Sender<Option<UnsavedCatalogView>>,
    /// The cached catalog view came from an older release and may lack resources, so the next stream starts with a
    /// snapshot.
    is_partial: bool,
    contact: Arc<RegistryConnectivity>,
    pending: Option<ReadinessGuard>,
    stale_rejections: u32,
    metrics: SubscriptionMetrics,
}

impl SubscriptionTask {
    async fn run(mut self) {
        let (age, contact) = (self.metrics.age.clone(), Arc::clone(&self.contact));
        let publisher = Arc::clone(&self.publisher);
        let tick = async move {
            let mut interval = tokio::time::interval(AGE_TICK);
            loop {
                interval.tick().await;
                publisher.expire_exceptions();
                if let Some(current) = contact.age(clock::wall()) {
                    age.set(current.as_secs_f64());
                }
            }
        };
        tokio::select! {
            () = tick => {}
            () = self.reconnect_loop() => {}
        }
    }

    async fn reconnect_loop(&mut self) {
        let mut backoff = ExponentialBackoff::new(self.config.retry.0, self.config.retry.1);
        loop {
            let before = self.publisher.current().cursor();
            let Err(error) = self.run_session().await;
            if self.contact.is_connected() {
                self.contact.set_connected(false);
                self.metrics.connected.set(0.0);
                self.metrics.ended.increment(1);
                if error.is_routine() {
                    backoff.reset();
                    info!("replacing the subscription's connection");
                } else {
                    warn!(error = %format_error_chain(&error), "lost the subscription to the registry; routing continues with the last known state");
                }
            } else {
                warn!(error = %format_error_chain(&error), "cannot subscribe to the registry; routing continues with the last known state");
            }
            if self.publisher.current().cursor() != before {
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    /// Runs one watch stream until it fails.
    async fn run_session(&mut self) -> Result<std::convert::Infallible, WatchSessionError> {
        let connection = self
            .config
            .nodes
            .connect(&self.identity, self.config.connect_timeout)
            .await
            .map_err(Box::new)?;
        let nodes = self.config.nodes.clone();
        let Err(error) = tokio::select! {
            ended = self.follow(&connection) => ended,
            () = connection.replaced() => Err(WatchSessionError::Moved),
            () = nodes.poll_for_better_node(&connection) => Err(WatchSessionError::Moved),
        };
        connection.on_call_failed(match &error {
            WatchSessionError::Status(status) => Some(status),
            _ => None,
        });
        Err(error)
    }

    async fn follow(&mut self, connection: &RegistryConnection) -> Result<std::convert::Infallible, WatchSessionError> {
        let mut client = WatchClient::new(connection.channel()).max_decoding_message_size(grpc::MESSAGE_BYTES_MAX);

        let interest = self.wanted.borrow_and_update().clone();
        let opening = self.asked.open_stream(interest.clone());
        let view = self.publisher.current();
        let resumes = view.region().is_some() && opening.resumes && !self.is_partial;
        let (requests, outgoing) = mpsc::channel(REQUESTS_MAX);
        let shown = opening.previous_interest.filter(|_| resumes);
        let start = pb::Start {
            interest: Some(interest.to_wire(opening.sequence)),
            held: resumes.then(|| view.cursor().into()),
            subscriber: self.config.subscriber.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            shown: shown.map(|shown| shown.to_wire(0)),
        };
        let held = view.cursor().incarnation.to_string();
        let request = history::request_with_header(ReceiverStream::new(outgoing), history::HISTORY_HEADER, &held);
        drop(view);
        // Cannot fail: the queue is empty and its receiver is alive.
        let _ = requests.try_send(wrap_watch_request(Kind::Start(start)));
        let stream = client.subscribe(request);
        // Treat a node that accepts the connection but never responds as down.
        let stream = tokio::time::timeout(self.config.connect_timeout * 2 + connection.waited, stream).await;
        let response = stream.map_err(|_| WatchSessionError::Closed)??;
        self.config.nodes.history.check_response(response.metadata()).await?;
        // An older node sends all objects. Its deltas do not fit a view from a newer one, nor the reverse.
        let is_unscoped =
            interest.sidecar_namespace.is_some() && !response.metadata().contains_key(SIDECAR_SCOPE_HEADER);
        if is_unscoped && resumes {
            self.asked.invalidate();
            return Err(WatchSessionError::Unsure);
        }
        let mut updates = response.into_inner();

        let mut building: Option<PartialUpdate> = None;
        let mut acks = AckScheduler::default();
        loop {
            let update = tokio::select! {
                update = updates.message() => update?.ok_or(WatchSessionError::Closed)?,
                ack = acks.wait_until_due() => {
                    // If the queue is full, drop this ack: acks are cumulative, so a later one covers it.
                    let _ = requests.try_send(wrap_watch_request(Kind::Ack(ack)));
                    continue;
                }
                Ok(()) = self.wanted.changed(), if self.asked.can_send_interest() => {
                    let interest = self.wanted.borrow_and_update().clone();
                    let sequence = self.asked.change_interest(interest.clone());
                    let message = wrap_watch_request(Kind::Interest(interest.to_wire(sequence)));
                    requests.send(message).await.map_err(|_| WatchSessionError::Closed)?;
                    continue;
                }
            };
            if !self.contact.is_connected() {
                info!(subscriber = %self.config.subscriber, "subscribed");
                self.metrics.connected.set(1.0);
            }
            self.contact.set_connected(true);
            let has_news = building.is_some() || is_worth_saving(&update, &self.publisher.current());
            if let Some((applied, widened)) = self.apply_chunk(update, &mut building)? {
                self.is_partial |= is_unscoped;
                let is_saved = |saved: &UnsavedCatalogView| saved.interest.as_ref() == self.asked.satisfied_interest();
                let has_new_interest = widened && !self.saves.borrow().as_ref().is_some_and(is_saved);
                self.publish(applied, has_news || has_new_interest);
                acks.schedule(self.publisher.current().cursor());
            }
        }
    }

    /// Applies one chunk of a registry update. On the last chunk, returns the new catalog view and whether it confirms
    /// a new watch interest.
    fn apply_chunk(
        &mut self,
        mut update: pb::Update,
        building: &mut Option<PartialUpdate>,
    ) -> Result<Option<(View, bool)>, WatchSessionError> {
        let (more, made_for, committed_at) = (update.more, update.interest, update.committed_at_ms);
        let current = self.publisher.current();
        if building.is_none() {
            self.check_update_revision(&update, &current)?;
        }
        let has_shares =
            shares::upgrade_legacy_tenant_shares(&mut update) || building.as_ref().is_some_and(|it| it.has_shares);
        let (base, before, full) = match building.take() {
            // Later chunks of a snapshot add to the first one.
            Some(building) => {
                update.full = false;
                (Arc::new(building.view), building.records, building.full)
            }
            None => (current, 0, update.full),
        };
        let records = before + update.upserts.len() + update.removed.len();
        if records > RECORDS_MAX {
            return Err(WatchSessionError::TooLarge);
        }
        let mut view = base.with_update(CatalogUpdate::try_from(update)?);
        if let Some(own) = &self.config.interest.sidecar_namespace {
            view.pack_unused_services(own);
        }
        if more {
            *building = Some(PartialUpdate {
                view,
                records,
                full,
                has_shares,
            });
            return Ok(None);
        }
        let widened = self.asked.on_update(made_for, full);
        let widened = widened.map_err(|SnapshotNeeded| WatchSessionError::Unsure)?;
        self.is_partial = has_shares || (self.is_partial && !full);
        let next = view.with_coverage(self.asked.endpoint_coverage());
        if full {
            self.metrics.snapshots.increment(1);
        } else {
            self.metrics.updates.increment(1);
        }
        if committed_at > 0 {
            let lag = clock::wall().since(Timestamp(committed_at));
            self.metrics.applied.record(lag.as_secs_f64());
        }
        Ok(Some((next, widened)))
    }

    fn check_update_revision(&mut self, update: &pb::Update, current: &View) -> Result<(), WatchSessionError> {
        let Some(held) = update.held.map(Cursor::from) else {
            return Err(WireError::new("update.held", "is missing").into());
        };
        let own = current.cursor();
        if current.region().is_none() {
            return update.full.then_some(()).ok_or(WatchSessionError::OtherIncarnation);
        }
        if held.incarnation != own.incarnation {
            if update.full {
                return Ok(());
            }
            self.asked.invalidate();
            return Err(WatchSessionError::OtherIncarnation);
        }
        if held.revision < own.revision {
            self.stale_rejections += 1;
            if self.stale_rejections <= STALE_REJECTIONS_MAX {
                let (theirs, held) = (held.revision, own.revision);
                return Err(WatchSessionError::Behind { theirs, held });
            }
            if !update.full {
                // After several retries the registry node is still behind this client, so only a snapshot can
                // resynchronize the catalog view.
                self.asked.invalidate();
                return Err(WatchSessionError::OtherIncarnation);
            }
        }
        self.stale_rejections = 0;
        Ok(())
    }

    /// Publishes `view`. An update that changes only the revision is not saved to disk, at the cost of a longer delta
    /// after a restart.
    fn publish(&mut self, view: View, should_save: bool) {
        self.identity.replace_revocations(view.revocations().clone());
        // Install trust bundles first, so that every peer in the new view can be verified. The local trust domain's
        // bundle is never removed.
        self.identity.replace_bundles(view.bundles().values().cloned());
        self.identity.replace_foreign_bundles(&view);
        self.metrics.revision.set(view.cursor().revision.0 as f64);
        self.publisher.publish(view);
        if should_save {
            let number = self.saves.borrow().as_ref().map_or(0, |last| last.number) + 1;
            self.saves.send_replace(Some(UnsavedCatalogView {
                number,
                view: self.publisher.current(),
                interest: self.asked.satisfied_interest().cloned(),
                is_partial: self.is_partial,
            }));
        }
        self.pending = None;
    }
}

fn wrap_watch_request(kind: Kind) -> pb::WatchRequest {
    pb::WatchRequest { kind: Some(kind) }
}
