//! Keeps the published Gateway up to date with the view. The endpoints of a new backend are loaded before its route is
//! published, so a client sees the old result and then the new one, and nothing between.

use std::{sync::Arc, time::Duration};

use mesh::{
    edge::CompiledGateway,
    model::{ServiceName, View},
    subscribe::{EndpointLoader, demand::EndpointLoaderConfig},
};
use tokio::time::{Interval, MissedTickBehavior};
use tracing::{debug, warn};

use super::state::PublishedGateway;

/// The longest interval at which the backends are marked as used, so that those without traffic stay loaded.
const KEEP_LOADED_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The only writer of a [`PublishedGateway`].
pub(super) struct GatewayUpdater {
    demand: EndpointLoader,
    /// How long a change waits for the endpoints of its new backends.
    wait: Duration,
    keep_loaded: Interval,
    /// Called with each Gateway before any request can use it.
    prepare: Box<PrepareFn>,
}

type PrepareFn = dyn Fn(&Arc<CompiledGateway>) + Send + Sync;

impl GatewayUpdater {
    pub(super) fn new(
        demand: EndpointLoader,
        config: &EndpointLoaderConfig,
        prepare: impl Fn(&Arc<CompiledGateway>) + Send + Sync + 'static,
    ) -> Self {
        let mut keep_loaded = tokio::time::interval((config.idle / 2).min(KEEP_LOADED_INTERVAL_MAX));
        keep_loaded.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            demand,
            wait: config.wait,
            keep_loaded,
            prepare: Box::new(prepare),
        }
    }

    /// Publishes the Gateway of the first view, which may be the cached one.
    pub(super) async fn publish_first(&self, published: &PublishedGateway) {
        self.wait_for_view(|view| view.region().is_some()).await;
        self.publish_latest(published).await;
        let gateway = published.load();
        if gateway.gateways().next().is_none() {
            let selector = gateway.selector();
            warn!("{selector}: not found, so no port is open; create it with `isthmus apply`");
        }
    }

    /// Publishes the Gateway of every later view. Never returns.
    pub(super) async fn follow(mut self, published: &PublishedGateway) {
        let mut views = self.demand.views().clone();
        loop {
            self.publish_latest(published).await;
            tokio::select! {
                Ok(_) = views.changed() => {}
                _ = self.keep_loaded.tick() => self.demand.refresh_usage(published.load().services().cloned()),
            }
        }
    }

    async fn publish_latest(&self, published: &PublishedGateway) {
        let current = Arc::clone(&published.load());
        let next = current.with_view(&self.demand.views().load());
        let added = find_added_services(&current, &next);
        if !added.is_empty() {
            self.demand.refresh_usage(added.iter().cloned());
            let loaded = self.wait_for_view(|view| added.iter().all(|service| view.holds_endpoints_of(service)));
            // Publish in any case: the change may also take access away. Requests then wait for the endpoints themselves.
            if tokio::time::timeout(self.wait, loaded).await.is_err() {
                warn!("publishing routes before the endpoints of their backends have loaded");
            }
        }
        debug!(revision = %next.view().cursor().revision, routes = next.route_count(), "gateway published");
        let next = Arc::new(next);
        (self.prepare)(&next);
        published.publish(next);
    }

    async fn wait_for_view(&self, is_enough: impl Fn(&View) -> bool) {
        if !self.demand.views().wait_for(is_enough).await {
            // The subscription has ended, so the process is stopping.
            std::future::pending::<()>().await;
        }
    }
}

/// The backends that `next` has and `current` has not.
fn find_added_services(current: &CompiledGateway, next: &CompiledGateway) -> Vec<ServiceName> {
    if next.has_same_services(current) {
        return Vec::new();
    }
    // Both are in order, so one pass finds the difference.
    let mut known = current.services().peekable();
    let is_added = |service: &&ServiceName| {
        while known.next_if(|other| other < service).is_some() {}
        known.peek() != Some(service)
    };
    next.services().filter(is_added).cloned().collect()
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, pin::pin};

    use mesh::{
        edge::GatewaySelector,
        model::{EndpointCoverage, Protocol},
        subscribe::WatchInterest,
    };
    use serde_json::json;

    use super::*;
    use crate::testing::ProxyTestMesh;

    const API: &str = "gateway.networking.k8s.io/v1";

    fn add_route(mesh: &mut ProxyTestMesh, backend: &str) {
        mesh.add_service(&format!("{backend}.shop"), 80, Protocol::Http);
        let rule = json!({"backendRefs": [{"name": backend, "port": 80}]});
        let route = json!({"parentRefs": [{"name": "public"}], "rules": [rule]});
        mesh.put_object(API, "HTTPRoute", backend, &route);
        mesh.publish_catalog_view();
    }

    #[tokio::test(start_paused = true)]
    async fn route_is_published_when_its_endpoints_have_loaded_or_the_wait_is_over() {
        let mut mesh = ProxyTestMesh::new();
        mesh.coverage = EndpointCoverage::Of(Arc::default());
        mesh.interest.send_replace(WatchInterest::on_demand(BTreeSet::new()));
        let listener = json!({"name": "http", "port": 80, "protocol": "HTTP"});
        let gateway = json!({"gatewayClassName": "isthmus", "listeners": [listener]});
        mesh.put_object(API, "Gateway", "public", &gateway);
        let config = EndpointLoaderConfig::default();
        let (views, interest, contact) = (mesh.views.clone(), mesh.interest.clone(), Arc::clone(&mesh.contact));
        let demand = EndpointLoader::new(config, BTreeSet::new(), views, interest, contact, &mesh.metrics);
        let selector = GatewaySelector::Gateway("shop".parse().unwrap(), "public".into());
        let published = PublishedGateway::new(Arc::new(CompiledGateway::new(selector)));
        let mut following = pin!(GatewayUpdater::new(demand.clone(), &config, |_| {}).follow(&published));
        let mut count_routes_after = async |span| {
            tokio::time::timeout(span, &mut following).await.unwrap_err();
            published.load().route_count()
        };

        add_route(&mut mesh, "first");
        assert_eq!(count_routes_after(config.wait / 10).await, 0);
        let requested = demand.requested_services();
        assert_eq!(requested, BTreeSet::from(["first.shop".parse().unwrap()]));
        mesh.coverage = EndpointCoverage::Of(Arc::new(requested));
        mesh.publish_catalog_view();
        assert_eq!(count_routes_after(config.wait / 10).await, 1);

        add_route(&mut mesh, "second");
        assert_eq!(count_routes_after(config.wait / 2).await, 1);
        assert_eq!(count_routes_after(config.wait).await, 2);

        // Backends without traffic stay loaded.
        assert_eq!(count_routes_after(config.idle * 2).await, 2);
        demand.refresh_usage([]);
        assert_eq!(demand.requested_services().len(), 2);
    }
}
