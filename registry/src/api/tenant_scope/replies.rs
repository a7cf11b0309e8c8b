//! Removes what belongs to other tenants from status, events, taps and route explanations. Deterministic, no I/O.

use mesh::model::{RegionId, ServiceName};
use proto::admin::v1 as pb;

use super::TenantScope;

impl TenantScope {
    fn own_service_names(&self) -> impl Iterator<Item = &ServiceName> {
        let names = self.state.service_names();
        names.filter(|name| self.owns_namespace(name.namespace().as_str()))
    }

    fn count_endpoints(&self, is_counted: impl Fn(&RegionId) -> bool) -> u64 {
        let counts = self.state.endpoint_counts();
        let clusters = self.own_service_names().flat_map(|name| counts.clusters(name));
        clusters
            .filter(|(region, ..)| is_counted(region))
            .map(|(.., it)| u64::from(it.all))
            .sum()
    }

    /// Keeps the region's nodes, peers and gateways. Fields that are not named here are withheld.
    pub(crate) fn filter_status(&self, mut status: pb::Status) -> pb::Status {
        status
            .subscribers
            .retain(|it| it.name.strip_prefix("proxy/").and_then(|id| self.owns_workload(id)) == Some(true));
        status.warnings.retain(|text| self.mentions_own(text));
        status.warnings.iter_mut().for_each(|text| self.redact(text));
        status.peers.iter_mut().for_each(|peer| self.filter_peer(peer));
        pb::Status {
            position: status.position,
            nodes: status.nodes,
            peers: status.peers,
            subscribers: status.subscribers,
            services: self.own_service_names().count() as u64,
            endpoints: self.count_endpoints(|_| true),
            version: status.version,
            trust_domain: status.trust_domain,
            warnings: status.warnings,
            gateways: status.gateways,
            unreachable_gateways: status.unreachable_gateways,
            level: status.level,
            ..pb::Status::default()
        }
    }

    pub(crate) fn filter_peer(&self, peer: &mut pb::Peer) {
        peer.imported_endpoints = self.count_endpoints(|region| region.as_str() == peer.region);
        if let Some(import) = &mut peer.import {
            import.services.retain(|service| self.owns_service(service));
        }
        self.redact(&mut peer.divergence);
        self.redact(&mut peer.last_error);
    }

    /// Returns whether to keep the trust domain. Its URL is withheld, because it may contain a secret.
    pub(crate) fn filter_trust_domain(&self, row: &mut pb::TrustDomainStatus) -> bool {
        row.may_call.retain(|service| self.owns_service(service));
        (row.url, row.error) = (String::new(), String::new());
        !row.may_call.is_empty()
    }

    /// Returns whether to keep the event.
    pub(crate) fn filter_event(&self, event: &mut pb::Event) -> bool {
        let is_kept = match event.kind.as_str() {
            "peer" | "gateway" | "restart" => true,
            "tenant" => event.name == self.tenant.as_str(),
            "object" => self.mentions_own(&event.name),
            "drill" => self.filter_drill_event(event),
            _ => self.owns_service(&event.name),
        };
        if is_kept {
            self.redact(&mut event.text);
        }
        is_kept
    }

    pub(crate) fn filter_tap(&self, reply: &mut pb::TapReply) {
        reply.sightings.retain(|seen| self.owns_service(&seen.service));
        for seen in &mut reply.sightings {
            self.redact(&mut seen.rule);
        }
    }

    /// A route that an operator of the region wrote can lead to another tenant's endpoints.
    pub(crate) fn filter_route_explanation(&self, reply: &mut pb::WhyReply) {
        reply.candidates.retain(|candidate| {
            candidate
                .endpoint
                .as_ref()
                .is_none_or(|it| self.owns_namespace(&it.namespace))
        });
        // A fallback that is not in use has no candidates, and may be another tenant's too.
        let endpoints = reply.candidates.iter().filter_map(|it| it.endpoint.as_ref());
        let shown: Vec<String> = endpoints.map(|it| it.id.clone()).collect();
        reply.admissions.retain_mut(|admission| {
            admission.endpoints.retain(|id| shown.contains(id));
            !admission.endpoints.is_empty()
        });
        self.redact(&mut reply.verdict);
        self.redact(&mut reply.rule);
    }
}
