//! Follows this workload's role in its single-active services: publishes its terms, and tells the inbound listener which
//! services get no connections. A failed check takes effect without the registry.

use std::{sync::Arc, time::Duration};

use mesh::{
    model::{Endpoint, EndpointState, ServiceName, View},
    runtime::clock,
};
use tracing::{info, warn};

use super::{
    LiveConfig,
    claim::{EndpointRole, RivalTerms},
    state::ReloadState,
};
use crate::{agent::probe::CheckResult, inbound::ServiceBlock};

/// How often a superseded endpoint probes the active one.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// A probe may take this long, plus its round trips: TCP, TLS and the status, and one to spare.
const PROBE_TIME: Duration = Duration::from_millis(700);
const PROBE_ROUND_TRIPS: u32 = 4;

impl LiveConfig {
    /// Updates the roles and the blocked services. Returns whether a term has changed, so that it must be registered.
    pub(super) fn review_roles(&self, state: &mut ReloadState) -> bool {
        let (names, view) = (state.current.single_active_services(), self.targets.views.load());
        let (before, mut blocked) = (state.term_labels(), state.failing_services());
        state.claims.retain(|name, _| names.contains(name));
        for name in names {
            let entry = view.service(&name).filter(|_| view.holds_endpoints_of(&name));
            let entry = entry.map(|(_, entry)| entry);
            let all = || entry.into_iter().flat_map(|entry| entry.endpoints.values());
            let own = all().find(|it| self.is_own_endpoint(state, it));
            let is_rival = |it: &&Arc<Endpoint>| own.is_none_or(|own| own.id != it.id);
            let rivals = entry.map(|entry| {
                let passing = entry.passing_endpoints().filter(is_rival);
                let passing = passing.map(|it| (it.active_term(), own.is_none_or(|own| it.id < own.id)));
                RivalTerms {
                    highest: all().filter(is_rival).map(|it| it.active_term()).max().unwrap_or(0),
                    passing: passing.max(),
                }
            });
            let result = match own.map(|own| own.state) {
                Some(EndpointState::Maintenance) => CheckResult::Failing,
                _ => state.check_result(&name),
            };

            let claim = state.claims.entry(name.clone()).or_default();
            let previous = claim.role;
            claim.adopt_term(own.map_or(0, |own| own.active_term()));
            claim.update(result, rivals);
            match claim.role {
                role if role == previous => {}
                EndpointRole::Active => info!(service = %name, term = claim.term, "this endpoint is active"),
                EndpointRole::Standby => info!(service = %name, "this endpoint is a standby"),
                EndpointRole::Superseded => {
                    warn!(service = %name, "this endpoint passes its check, but another one is still active");
                    self.superseded.notify_one();
                }
            }
            if claim.role != EndpointRole::Active {
                blocked.insert(name, ServiceBlock::Inactive);
            }
        }
        self.targets.inbound.set_blocked_services(blocked);
        before != state.term_labels()
    }

    /// The ID is unknown until the workload has registered.
    fn is_own_endpoint(&self, state: &ReloadState, endpoint: &Endpoint) -> bool {
        match self
            .targets
            .attachment
            .endpoint_ids()
            .borrow()
            .get(endpoint.service.name())
        {
            Some(id) => endpoint.id.as_str() == id,
            None => {
                (&endpoint.cluster, endpoint.address, endpoint.inbound_port)
                    == (
                        &state.current.cluster,
                        state.registered_address(),
                        self.targets.inbound.address().port(),
                    )
            }
        }
    }

    /// Never returns.
    pub(crate) async fn follow_roles(self: Arc<Self>) {
        let follow_views = async {
            let mut views = self.targets.views.clone();
            while views.changed().await.is_ok() {
                let mut state = self.state.lock();
                if !state.claims.is_empty() && self.review_roles(&mut state) {
                    self.register(&state);
                }
            }
        };
        tokio::join!(follow_views, self.probe_active_endpoints());
    }

    async fn probe_active_endpoints(&self) {
        let (started, mut reloads) = (clock::now(), self.status.subscribe());
        loop {
            let names = self.current().single_active_services();
            for name in &names {
                let view = self.targets.views.load();
                if view.service(name).is_some() {
                    self.targets.outbound.load_endpoints(name).await;
                }
                if self
                    .state
                    .lock()
                    .claims
                    .get(name)
                    .is_none_or(|it| it.role != EndpointRole::Superseded)
                {
                    continue;
                }
                let (answers, is_outdated) = self.probe_active_endpoint(&view, name).await;
                let mut state = self.state.lock();
                let before = state.term_labels();
                let is_same_rival = find_active(&view, name) == find_active(&self.targets.views.load(), name);
                if let Some(claim) = state.claims.get_mut(name).filter(|_| is_same_rival) {
                    claim.record_probe(answers, is_outdated, started.elapsed());
                }
                self.review_roles(&mut state);
                if before != state.term_labels() {
                    self.register(&state);
                }
            }
            tokio::select! {
                _ = reloads.changed() => {}
                () = self.superseded.notified() => {}
                () = tokio::time::sleep(PROBE_INTERVAL), if !names.is_empty() => {}
            }
        }
    }

    /// Returns whether it answers, and whether its state in the view may be outdated.
    async fn probe_active_endpoint(&self, view: &View, name: &ServiceName) -> (Option<bool>, bool) {
        let active = find_active(view, name);
        let Some((active, port)) = active.and_then(|it| Some((it, *it.ports.first()?))) else {
            return (None, false);
        };
        let region = &active.locality.region;
        let peer = view.region_status(region).filter(|_| Some(region) != view.region());
        let round_trip = peer.and_then(|it| it.round_trip);
        let limit = PROBE_TIME + round_trip.unwrap_or_default() * PROBE_ROUND_TRIPS;
        let probe = Box::pin(self.targets.outbound.probe_active_endpoint(name, port));
        let answers = tokio::time::timeout(limit, probe).await.unwrap_or(Some(false));
        (answers, active.unverified || peer.is_some_and(|it| !it.connected))
    }
}

fn find_active<'a>(view: &'a View, name: &ServiceName) -> Option<&'a Arc<Endpoint>> {
    view.service(name)?.1.active_endpoint()
}
