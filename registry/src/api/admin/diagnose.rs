//! Collects facts about this node and its dependencies for `isthmus doctor`. Works without a quorum. Every probe has a
//! timeout, and concurrency is limited.

mod addresses;
mod disk;
mod dns;
mod findings;
mod reach;
mod removed_peers;
mod standbys;

use std::{sync::Arc, time::Duration};

use mesh::{
    model::Timestamp,
    route::{find_excluded_services, find_unknown_regions},
    runtime::clock,
};
use proto::admin::v1 as pb;

use super::{
    AdminHandler,
    status::{
        count_ready_gateways, list_ineffective_objects, list_overridden_services, list_unavailable_services,
        node_to_proto, policies,
    },
};
use crate::{
    api::fields::to_strings,
    error::RegistryApiError,
    identity::authority::parse_validity_period,
    node::context::{ApiResult, NodeContext},
    operations::monitor::{legacy_gaps, revocation_gaps},
    store::catalog::CatalogState,
};

/// Maximum concurrent diagnoses. Each writes to disk and opens connections.
pub(crate) const DIAGNOSES_MAX: usize = 2;
/// Timeout for a linearizable read: two elections at the default timers.
const QUORUM_WAIT: Duration = Duration::from_secs(3);

impl AdminHandler {
    pub(crate) async fn diagnose(&self, _: pb::DiagnoseRequest) -> ApiResult<pb::NodeFacts> {
        let context = &self.context;
        let busy = |_| RegistryApiError::Busy {
            what: "diagnoses",
            bound: DIAGNOSES_MAX,
            wait: Duration::from_secs(2),
        };
        let slot = Arc::clone(&context.diagnose_permits)
            .try_acquire_owned()
            .map_err(busy)?;
        let reading = self.read_local().await?;
        let state = &reading.state;
        let (nodes, no_quorum, disk, dns, reach) = tokio::join!(
            context.replica.probe_nodes(),
            self.probe_quorum(),
            disk::probe_disk(&context.files, context.config.raft.disk_reserve_mib),
            dns::probe_dns(context.addresses.get().map(|bound| bound.dns), &context.config.dns),
            reach::probe_connectivity(context, state),
        );
        let node = Arc::clone(context);
        // The review continues if the caller leaves, so it keeps the permit.
        let review = tokio::task::spawn_blocking(move || (review_catalog(&node), slot));
        let (review, _slot) = review.await.map_err(|_| RegistryApiError::Unexpected)?;
        Ok(pb::NodeFacts {
            position: Some(reading.position),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: context.config.node.name.clone(),
            trust_domain: context.trust_domain.to_string(),
            // Read the clock as late as possible, because the client compares it with its own to detect skew.
            wall_ms: context.now().0,
            no_quorum,
            nodes: nodes.into_iter().map(|status| node_to_proto(status, state)).collect(),
            disk: Some(disk),
            certificates: self.list_certificates(state),
            authority: Some(self.authority_status(state)),
            reach,
            dns: Some(dns),
            peers: self.peer_statuses(state),
            trusted_domains: self.trusted_domains(state),
            foreign_trust_domains: self.trust_domain_statuses(state),
            subscribers: context.list_subscribers(),
            unverified_endpoints: state.unverified_count() as u64,
            drills: self.active_drills(state),
            contests: list_duplicate_ids(context),
            exports: state.exports().count() as u64,
            ready_gateways: count_ready_gateways(context, state) as u64,
            objectives: context
                .objectives
                .list(&context.views.load(), context.now(), &context.traffic),
            ..review
        })
    }

    /// Attempts a linearizable read and returns the error, if any.
    async fn probe_quorum(&self) -> Option<String> {
        match tokio::time::timeout(QUORUM_WAIT, self.context.replica.linearize()).await {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("no leader confirmed a read within {QUORUM_WAIT:?}")),
        }
    }

    fn list_certificates(&self, state: &CatalogState) -> Vec<pb::Certificate> {
        let row = |usage: &str, subject: &str, not_before: Timestamp, not_after: Timestamp| pb::Certificate {
            r#use: usage.to_owned(),
            subject: subject.to_owned(),
            not_before_ms: not_before.0,
            not_after_ms: not_after.0,
        };
        let (svid, domain) = (self.context.identity.svid(), self.context.trust_domain.to_string());
        let mut all = vec![row("node", &svid.id().to_string(), svid.not_before(), svid.not_after())];
        if let Some(authority) = state.authority() {
            let validity = authority.chain.first().and_then(|der| parse_validity_period(der));
            let not_before = validity.map_or(Timestamp(0), |validity| validity.not_before);
            all.push(row("authority", &domain, not_before, authority.not_after));
        }
        let anchors = state.own_bundle().into_iter().flat_map(|bundle| bundle.anchors());
        for validity in anchors.filter_map(|der| parse_validity_period(&der)) {
            all.push(row("anchor", &domain, validity.not_before, validity.not_after));
        }
        let forecast = self.context.forecast_expiry();
        all.push(row("workload", &domain, forecast.seen_at, forecast.expires_at));
        all
    }

    /// The local and peer trust domains for which this node has trust anchors.
    fn trusted_domains(&self, state: &CatalogState) -> Vec<String> {
        let peers = state.peers().map(|peer| peer.record.bundle.trust_domain());
        let domains = std::iter::once(&self.context.trust_domain).chain(peers);
        let has_anchors = |domain: &&mesh::identity::TrustDomain| {
            let bundle = self.context.identity.bundle(domain);
            bundle.is_some_and(|bundle| bundle.anchors().len() > 0)
        };
        to_strings(domains.filter(has_anchors))
    }
}

fn list_duplicate_ids(context: &NodeContext) -> Vec<pb::Contest> {
    let duplicates = context.duplicate_ids.list(clock::now().into_std()).into_iter();
    let rows = duplicates.map(|duplicate| pb::Contest {
        who: duplicate.lessee.to_string(),
        addresses: duplicate.addresses.into_iter().collect(),
    });
    rows.collect()
}

/// The facts that need a scan of the catalog. Blocks, for too long to share a thread with heartbeats and Raft.
fn review_catalog(context: &NodeContext) -> pb::NodeFacts {
    let (state, view) = (&context.replica.state(), context.views.load());
    let exported = policies::ExportedServices::new(&view);
    pb::NodeFacts {
        overruled: list_overridden_services(context),
        stalled: list_ineffective_objects(context),
        unreadable: policies::list_unreadable_objects(context),
        unmatched_selectors: policies::list_unmatched_selectors(context, state),
        failover_denials: policies::list_failover_denials(&exported),
        deny_bypasses: policies::list_deny_bypasses(&exported),
        unknown_regions: policies::list_field_findings(&view, find_unknown_regions),
        excluded_services: policies::list_field_findings(&view, find_excluded_services),
        findings: findings::list_findings(context, state, &view),
        unserved: list_unavailable_services(state),
        enforcement_gaps: legacy_gaps::list_enforcement_gaps(context),
        revocation_gaps: revocation_gaps::list_gaps(context, revocation_gaps::newest_revision(state)),
        ..pb::NodeFacts::default()
    }
}
