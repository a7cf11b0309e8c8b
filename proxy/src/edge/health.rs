//! `GET /healthz`: tells DNS or anycast in front whether to send clients to this ingress. Unlike `/ready` it fails while
//! the region is evacuated. It does not look at backends: without local ones, the ingress uses those of other regions.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use axum::{Router, http::StatusCode, routing::get};
use mesh::{
    edge::{CompiledGateway, EdgePort, ListenerProtocol},
    model::{Timestamp, View},
    runtime::{Readiness, ReadinessGuard, clock},
    subscribe::ViewReader,
};
use tokio::sync::watch;

use super::certificates::CertificateStore;

/// The ports of the Gateway that have a socket.
pub(super) type OpenPorts = Arc<ArcSwap<Vec<u16>>>;

/// The health of an ingress. Clones share state.
#[derive(Clone, Default)]
pub(super) struct EdgeHealth {
    pub(super) ready: Readiness,
    pub(super) open_ports: OpenPorts,
    /// Unset until the ingress has an identity.
    views: Arc<OnceLock<ViewReader>>,
    gateways: Arc<OnceLock<watch::Receiver<Arc<CompiledGateway>>>>,
    certificates: Arc<OnceLock<CertificateStore>>,
    draining: Arc<OnceLock<ReadinessGuard>>,
}

impl EdgeHealth {
    pub(super) fn follow(
        &self,
        views: &ViewReader,
        gateways: watch::Receiver<Arc<CompiledGateway>>,
        certificates: &CertificateStore,
    ) {
        self.certificates.get_or_init(|| certificates.clone());
        self.gateways.get_or_init(|| gateways);
        self.views.get_or_init(|| views.clone());
    }

    /// Fails readiness and health from now on. Traffic keeps flowing.
    pub(super) fn start_draining(&self) {
        self.draining.get_or_init(|| self.ready.hold("draining"));
    }

    /// Counts the open ports with a listener that has a key pair or needs none.
    fn count_serving_ports(&self) -> usize {
        let (Some(gateways), Some(certificates)) = (self.gateways.get(), self.certificates.get()) else {
            return 0;
        };
        let gateway = Arc::clone(&gateways.borrow());
        let is_serving = |port: &&EdgePort| {
            port.listeners().any(|listener| {
                let has_key_pair = listener
                    .certificates
                    .iter()
                    .any(|it| certificates.key_pair(it).is_some());
                can_serve(listener.protocol, has_key_pair)
            })
        };
        let open = self.open_ports.load_full();
        open.iter()
            .filter_map(|number| gateway.port(*number))
            .filter(is_serving)
            .count()
    }

    pub(super) fn routes(&self) -> Router {
        let health = self.clone();
        let handle_health = async move || {
            let view = health.views.get().map(ViewReader::load).unwrap_or_default();
            let port_count = health.count_serving_ports();
            match find_health_failure(&health.ready.pending(), port_count, &view, clock::wall()) {
                None => (StatusCode::OK, "ok\n".to_owned()),
                Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
            }
        };
        Router::new().route("/healthz", get(handle_health))
    }
}

fn can_serve(protocol: ListenerProtocol, has_key_pair: bool) -> bool {
    has_key_pair || !matches!(protocol, ListenerProtocol::Https | ListenerProtocol::TlsTerminate)
}

/// Why clients should go elsewhere, in words that name nothing internal. A drill that moves all of the region's traffic
/// counts as an evacuation, so that it also rehearses what is in front.
fn find_health_failure(pending: &[&str], port_count: usize, view: &View, now: Timestamp) -> Option<&'static str> {
    let mut overrides = view.overrides(now);
    if pending.contains(&"draining") {
        Some("draining")
    } else if !pending.is_empty() {
        Some("starting")
    } else if port_count == 0 {
        Some("no listeners")
    } else if overrides.any(|order| Some(&order.region) == view.region() && order.percent >= 100) {
        Some("evacuated")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use mesh::model::{CatalogResource, CatalogUpdate, Cursor, TrafficOverride};

    use super::*;

    fn build_view_of_eu(evacuated: &str, percent: u8) -> View {
        let order = TrafficOverride {
            id: "evacuation-1".parse().unwrap(),
            region: evacuated.parse().unwrap(),
            percent,
            expires_at: Timestamp(100),
            origin: "eu".parse().unwrap(),
            reason: String::new(),
        };
        View::default().with_update(CatalogUpdate {
            region: "eu".parse().unwrap(),
            held: Cursor::default(),
            full: true,
            upserts: vec![CatalogResource::Override(order)],
            removed: Vec::new(),
            committed_at: None,
        })
    }

    #[test]
    fn health_fails_without_a_port() {
        let failure = find_health_failure(&[], 0, &View::default(), Timestamp(0));
        assert_eq!(failure, Some("no listeners"));
    }

    #[test]
    fn health_fails_while_starting_draining_or_fully_evacuated() {
        for (pending, evacuated, percent, now, expected) in [
            (&[][..], "eu", 100, 99, Some("evacuated")),
            (&[], "eu", 100, 100, None),
            (&[], "eu", 50, 99, None),
            (&[], "us", 100, 99, None),
            (&["routes"], "us", 100, 99, Some("starting")),
            (&["draining", "routes"], "us", 100, 99, Some("draining")),
        ] {
            let failure = find_health_failure(pending, 1, &build_view_of_eu(evacuated, percent), Timestamp(now));
            assert_eq!(failure, expected, "{pending:?} {evacuated} {percent} {now}");
        }
    }

    #[test]
    fn only_listeners_that_terminate_tls_need_a_key_pair() {
        for protocol in [ListenerProtocol::Https, ListenerProtocol::TlsTerminate] {
            assert!(can_serve(protocol, true) && !can_serve(protocol, false));
        }
        assert!(can_serve(ListenerProtocol::Http, false) && can_serve(ListenerProtocol::TlsPassthrough, false));
    }
}
