//! Updates a node's gauges once a second from existing state: catalog sizes, peers, drills and subscriber lag.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh::{
    model::{EndpointState, RegionId, Timestamp},
    ops::MetricsRegistry,
    runtime::clock,
};
use tokio::time::Instant;

use crate::{
    node::{context::NodeContext, environment::delayed_interval},
    operations::drill,
    store::catalog::CatalogState,
};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

struct GaugeUpdater {
    context: Arc<NodeContext>,
    metrics: MetricsRegistry,
    /// The IDs of the running drills, with the time that this node first saw each.
    drills: BTreeMap<String, Instant>,
    /// Every peer seen since startup. Gauges cannot be unregistered, so those of removed peers are set to 0.
    known_peers: BTreeSet<RegionId>,
}

/// Runs until it is dropped.
pub(crate) async fn update_gauges(context: Arc<NodeContext>, metrics: MetricsRegistry) {
    let mut updater = GaugeUpdater {
        context: Arc::clone(&context),
        metrics,
        drills: BTreeMap::new(),
        known_peers: BTreeSet::new(),
    };
    let mut tick = delayed_interval(UPDATE_INTERVAL);
    loop {
        tick.tick().await;
        let (state, now) = (context.replica.state(), context.now());
        context.metrics.clock.set(now.0 as f64 / 1e3);
        updater.update_catalog_gauges(&state);
        updater.update_peer_gauges(&state, now);
        updater.update_drill_gauges(&state, now);
        let lag = context.hub.subscribers().lag_max(now);
        context.metrics.subscriber_lag.set(lag.as_secs_f64());
    }
}

impl GaugeUpdater {
    fn update_catalog_gauges(&self, state: &CatalogState) {
        let meters = &self.context.metrics;
        meters.services.set(state.service_count() as f64);
        meters.endpoints.set(state.endpoint_counts().total(|it| it.all) as f64);
        meters.unverified.set(state.unverified_count() as f64);
        meters.exports.set(state.exports().count() as f64);
        let own = state.gateways().filter(|it| it.region == self.context.config.region);
        let ready = own.filter(|gateway| gateway.state == EndpointState::Ready);
        meters.gateways_ready.set(ready.count() as f64);
        if let Some(authority) = state.authority() {
            meters.authority_not_after.set(authority.not_after.0 as f64 / 1e3);
        }
    }

    fn update_peer_gauges(&mut self, state: &CatalogState, now: Timestamp) {
        let meters = &self.context.metrics;
        meters.peers.set(state.peers().count() as f64);
        let connected = state.region_statuses().filter(|status| status.connected).count();
        meters.peers_connected.set(connected as f64);
        for region in state.peers().map(|peer| &peer.record.region) {
            self.known_peers.insert(region.clone());
            if let Some(heard_at) = self.context.federation.status(region).heard_at.filter(|at| at.0 > 0) {
                let name = "isthmus_federation_heard_age_seconds";
                let help = "time since the last message from the peer; followers update it every 30 s";
                self.set_peer_gauge(region, name, help, now.since(heard_at).as_secs_f64());
            }
        }
        for region in &self.known_peers {
            let help = "1 while the region is a peer, 0 after it was removed";
            let is_peer = u8::from(state.peer(region).is_some());
            self.set_peer_gauge(region, "isthmus_federation_peer", help, is_peer.into());
        }
    }

    /// Looks up the gauge on each call, which is cheap for a few peers once a second.
    fn set_peer_gauge(&self, region: &RegionId, name: &'static str, help: &'static str, value: f64) {
        self.metrics.gauge(name, help, &[("peer", region.as_str())]).set(value);
    }

    fn update_drill_gauges(&mut self, state: &CatalogState, now: Timestamp) {
        let mut active = drill::list_active_drills(state, now);
        let evacuations = active.extract_if(.., |it| it.kind == drill::EVACUATION_KIND).count();
        self.context.metrics.evacuations.set(evacuations as f64);
        for region in self.known_peers.iter().chain([&self.context.config.region]) {
            let name = "isthmus_registry_region_proven_timestamp_seconds";
            let help = "when a full evacuation of the region last succeeded in a drill of this region, unix seconds; 0 = never";
            let proven_at_ms = state.drill_proof(region).map_or(0, |(_, record)| record.updated_at.0);
            let gauge = self.metrics.gauge(name, help, &[("region", region.as_str())]);
            gauge.set(proven_at_ms as f64 / 1e3);
        }
        let running: Vec<_> = active.into_iter().map(|drill| drill.id).collect();
        self.drills.retain(|id, _| running.contains(id));
        for id in running {
            self.drills.entry(id).or_insert_with(clock::now);
        }
        let oldest = self.drills.values().map(Instant::elapsed).max().unwrap_or_default();
        self.context.metrics.drills.set(self.drills.len() as f64);
        self.context.metrics.drill_age.set(oldest.as_secs_f64());
    }
}
