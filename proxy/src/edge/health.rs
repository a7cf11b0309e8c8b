//! `GET /healthz`: tells DNS or anycast in front whether to send clients to this ingress. Unlike `/ready` it fails while
//! the region is evacuated. It does not look at backends: without local ones, the ingress uses those of other regions.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use arc_swap::ArcSwap;
use axum::{Router, http::StatusCode, routing::any};
use mesh::{
    edge::EdgeListener,
    model::{EndpointState, Timestamp, View, WorkloadId},
    runtime::{Readiness, clock},
};

use super::state::EdgeState;
use crate::pages::DrainSignal;

const DRAINING: &str = "draining";
const EVACUATED: &str = "evacuated";

/// The ports of the Gateway that have a socket.
pub(super) type OpenPorts = Arc<ArcSwap<Vec<u16>>>;

/// The health of an ingress. Clones share state.
#[derive(Clone, Default)]
pub(super) struct EdgeHealth {
    pub(super) ready: Readiness,
    pub(super) open_ports: OpenPorts,
    pub(super) is_draining: Arc<AtomicBool>,
    /// Unset until the ingress has an identity.
    started: Arc<OnceLock<(Arc<EdgeState>, WorkloadId)>>,
}

impl EdgeHealth {
    pub(super) fn follow(&self, state: &Arc<EdgeState>, id: &WorkloadId) {
        self.started.get_or_init(|| (Arc::clone(state), id.clone()));
    }

    pub(super) fn build_drain_signal(&self) -> DrainSignal {
        let is_draining = Arc::clone(&self.is_draining);
        DrainSignal::new(self.ready.clone(), move |on| is_draining.store(on, Ordering::Relaxed))
    }

    /// Names the listeners that cannot serve clients. Unlike a new process, a running one keeps the last valid certificates.
    pub(super) fn list_broken_listeners(&self) -> Vec<String> {
        let listeners = self
            .started
            .get()
            .map(|(state, _)| self.check_listeners(state, clock::wall()));
        let broken = listeners.into_iter().flatten().filter(|(_, can_serve)| !can_serve);
        broken
            .map(|(name, _)| format!("the port and certificate of {name}"))
            .collect()
    }

    /// Each listener's name, and whether it can serve clients. Redirects to an HTTPS listener that cannot are no use.
    fn check_listeners(&self, state: &EdgeState, now: Timestamp) -> Vec<(Arc<str>, bool)> {
        let (gateway, certificates, open) = (
            state.gateway.load(),
            state.certificates.snapshot(),
            self.open_ports.load(),
        );
        let has_tls = gateway.listeners().any(|listener| listener.protocol.terminates_tls());
        let can_serve = |listener: &EdgeListener| match listener.protocol.terminates_tls() {
            true if listener.uses_mesh_identity => state.runtime.identity.is_usable(now),
            true => certificates.can_serve(listener, now),
            false => !has_tls || gateway.has_backends(listener),
        };
        gateway
            .listeners()
            .map(|it| (Arc::clone(&it.name), open.contains(&it.port) && can_serve(it)))
            .collect()
    }

    fn find_failure(&self, pending: &[&str], now: Timestamp) -> Option<&'static str> {
        let Some((state, id)) = self.started.get() else {
            return Some("starting");
        };
        let failure = find_health_failure(
            pending,
            self.check_listeners(state, now)
                .iter()
                .filter(|(_, can_serve)| *can_serve)
                .count(),
            &state.runtime.views.load(),
            now,
        );
        let failure = failure.or(state.runtime.usage.maintenance.borrow().then_some("maintenance"));
        let failure = failure.or(state
            .runtime
            .views
            .load()
            .is_ingress_out(id.as_str(), now)
            .then_some(EVACUATED));
        // Backends refuse an ingress whose own certificate is expired or revoked.
        (!state.runtime.identity.is_usable(now))
            .then_some("no identity")
            .or(failure)
    }

    /// The state for public DNS. An evacuated ingress still serves, and the plan already accounts for its region's.
    pub(super) fn derive_endpoint_state(&self, now: Timestamp) -> EndpointState {
        let is_out =
            |(state, id): &(Arc<EdgeState>, WorkloadId)| state.runtime.views.load().is_ingress_out(id.as_str(), now);
        // The state is part of the registration, so it cannot wait for that.
        let mut pending = self.ready.pending();
        pending.retain(|it| *it != "registered");
        match self.find_failure(&pending, now) {
            Some(EVACUATED) if self.started.get().is_some_and(is_out) => EndpointState::Serving,
            None | Some(EVACUATED) => EndpointState::Ready,
            Some(DRAINING) => EndpointState::Draining,
            Some(_) => EndpointState::Unhealthy,
        }
    }

    pub(super) fn routes(&self) -> Router {
        let health = self.clone();
        let handle_health = async move || match health.find_failure(&health.ready.pending(), clock::wall()) {
            None => (StatusCode::OK, "ok\n".to_owned()),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        };
        Router::new().route("/healthz", any(handle_health))
    }
}

/// Why clients should go elsewhere, in words that name nothing internal. A drill that moves all of the region's traffic
/// counts as an evacuation, so that it also rehearses what is in front.
fn find_health_failure(pending: &[&str], listener_count: usize, view: &View, now: Timestamp) -> Option<&'static str> {
    let mut overrides = view.overrides(now);
    if pending.contains(&"draining") {
        Some(DRAINING)
    } else if !pending.is_empty() {
        Some("starting")
    } else if listener_count == 0 {
        Some("no listeners")
    } else if overrides.any(|order| Some(&order.region) == view.region() && order.percent >= 100) {
        Some(EVACUATED)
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
}
