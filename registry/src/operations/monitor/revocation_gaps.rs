//! Finds the proxies and peers where revocations are not known to be in effect.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesh::{
    codes::GapState,
    model::{RegionId, Revision},
    runtime::clock,
};
use proto::admin::v1::{RevocationGap, RevocationGapsRequest, admin_client::AdminClient};

use crate::{
    federation::PeerStatus,
    node::{cluster_rpc::NodeClients, context::NodeContext},
    store::catalog::CatalogState,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// An outdated proxy or peer that is gone for less than this may only be reconnecting.
const OUTDATED_RETENTION: Duration = Duration::from_secs(600);

/// Why a revocation may not be in effect.
pub(crate) enum GapCause {
    Pending,
    Outdated,
    PeerUnreachable,
    NodeUnreachable,
}

impl GapCause {
    pub(crate) fn at(self, who: String) -> RevocationGap {
        let (cause, what, next) = match self {
            Self::Pending => (
                GapState::Pending,
                "has not confirmed the latest revocation",
                "isthmus revoke list",
            ),
            Self::Outdated => (
                GapState::Outdated,
                "runs an older release, and accepts revoked certificates",
                "upgrade it",
            ),
            Self::PeerUnreachable => (
                GapState::Unreachable,
                "is disconnected, and has not confirmed the latest revocation",
                "restore the link; the revocation then follows",
            ),
            Self::NodeUnreachable => (GapState::Unreachable, "did not report on its proxies", "isthmus doctor"),
        };
        RevocationGap {
            who,
            cause: cause.into(),
            what: what.to_owned(),
            next: next.to_owned(),
        }
    }
}

/// Keeps `has_outdated_verifiers` up to date until dropped.
pub(crate) async fn monitor_outdated_verifiers(context: Arc<NodeContext>) {
    // Any revision makes a node report them, also before the first revocation.
    let request = RevocationGapsRequest { revision: 1 };
    let (mut nodes, mut until) = (NodeClients::default(), clock::now());
    loop {
        nodes.retry_unresponsive_nodes();
        let call = |mut admin: AdminClient<_>| async move { admin.get_revocation_gaps(request).await };
        let others = nodes.query_all(&context, call).await;
        let mut gaps = list_gaps(&context, Revision(request.revision));
        gaps.extend(others.into_iter().flat_map(|list| list.gaps));

        if gaps.into_iter().any(|gap| gap.cause == GapState::Outdated) {
            until = clock::now() + OUTDATED_RETENTION;
        }
        context
            .has_outdated_verifiers
            .store(clock::now() < until, Ordering::Relaxed);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// The revision of this region's newest revocation, or 0.
pub(crate) fn newest_revision(state: &CatalogState) -> Revision {
    let own = state.revocations().filter(|(_, record)| record.imported_from.is_none());
    own.map(|(_, record)| record.revision).max().unwrap_or_default()
}

/// The gaps up to `revision` among this node's proxies and, on the leader, the peers.
pub(crate) fn list_gaps(context: &NodeContext, revision: Revision) -> Vec<RevocationGap> {
    let (state, mut gaps) = (context.replica.state(), Vec::new());
    if revision.0 > 0 || state.revocations().next().is_some() {
        for (who, enforced) in context.hub.subscribers().list_revocation_progress() {
            match enforced {
                None => gaps.push(GapCause::Outdated.at(who)),
                Some(enforced) if enforced < revision => gaps.push(GapCause::Pending.at(who)),
                Some(_) => {}
            }
        }
    }
    if context.replica.position().is_leader {
        for peer in state.peers().map(|peer| &peer.record.region) {
            gaps.extend(list_peer_gaps(&state, peer, &context.federation.status(peer), revision));
        }
    }
    gaps
}

fn list_peer_gaps(
    state: &CatalogState,
    peer: &RegionId,
    status: &PeerStatus,
    revision: Revision,
) -> Vec<RevocationGap> {
    let who = format!("region {peer}");
    let is_unconfirmed = status.acknowledged < revision || status.enforces_revocations.is_none();
    let cause = match (is_unconfirmed, status.connected) {
        _ if revision.0 == 0 => None,
        _ if status.enforces_revocations == Some(false) => Some(GapCause::Outdated),
        (true, true) => Some(GapCause::Pending),
        (true, false) => Some(GapCause::PeerUnreachable),
        (false, _) => None,
    };
    let lost = status
        .lost_revocations
        .iter()
        // An older peer takes a notice for a revocation.
        .filter(|id| !id.is_lapse_notice())
        .filter(|id| state.trust_domain().is_some_and(|own| id.belongs_to(own)) && state.revocation(id).is_none());
    let lost = lost.map(|id| RevocationGap {
        who: who.clone(),
        cause: GapState::Lost.into(),
        what: format!(
            "reports that {} was revoked before this region was restored; here it is valid again",
            id.subject()
        ),
        next: format!("isthmus revoke {} --force", id.subject()),
    });
    lost.chain(cause.map(|cause| cause.at(who.clone()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::testing::{TestCatalog, parse_id};

    #[test]
    fn peer_counts_only_if_it_enforces_and_has_acknowledged() {
        let state = TestCatalog::new("eu").state;
        let notice = mesh::identity::RevocationId::lapse_notice(&parse_id("spiffe://eu.test/ns/shop/sa/pay"), "pay");
        for (connected, acknowledged, enforces_revocations, lost, expected) in [
            (false, 5, Some(true), None, ""),
            (true, 4, Some(true), None, "pending"),
            (true, 5, None, None, "pending"),
            (false, 4, Some(true), None, "unreachable"),
            (true, 5, Some(false), None, "outdated"),
            (true, 5, Some(true), Some("eu.test/workload/pay"), "lost"),
            (true, 5, Some(true), Some(notice.as_str()), ""),
            (true, 5, Some(true), Some("ap.test/workload/pay"), ""),
        ] {
            let status = PeerStatus {
                connected,
                acknowledged: Revision(acknowledged),
                enforces_revocations,
                lost_revocations: lost.into_iter().map(parse_id).collect(),
                ..PeerStatus::default()
            };
            let gaps = list_peer_gaps(&state, &parse_id("us"), &status, Revision(5));
            assert_eq!(gaps.into_iter().map(|gap| gap.cause).collect::<String>(), expected);
        }
    }
}
