//! The part of a lease stream that concerns restores: refuses it on standby, and exchanges grant receipts.

use std::sync::Arc;

use mesh::net::{grpc::GrpcCaller, nodes::history::GRANT_HEADER};
use proto::registry::v1::{AgentReply, agent_reply::Kind};
use tonic::{Status, metadata::MetadataMap};
use tracing::info;

use crate::{
    api::grant_receipt::{accepts_receipts, find_lost_grant, issue_receipt},
    node::context::NodeContext,
    store::{
        catalog::{AccountGrant, CatalogCommand, HistoryChange, WorkloadAccount},
        watch::{WatchHub, gate},
    },
};

/// After a takeover, about this many streams reopen per heartbeat interval, so that no lease waits for a rate limit.
const REOPENED_MAX: usize = 100;

/// Ends a lease stream if the registry goes on standby, or the metadata that the client got is out of date.
pub(super) struct LeaseStreamGuard {
    hub: Arc<WatchHub>,
    /// What the proxy's receipt says; `None` if the client keeps none.
    receipt: Option<(WorkloadAccount, Arc<AccountGrant>)>,
    has_new_definition: bool,
    /// The client was not told which incarnations are replaced.
    predates_takeover: bool,
}

impl LeaseStreamGuard {
    /// Also returns the metadata of the response.
    pub(super) async fn admit(
        context: &NodeContext,
        caller: Option<&GrpcCaller>,
        request: &MetadataMap,
    ) -> Result<(Self, MetadataMap), Status> {
        let state = context.hub.state();
        gate::refuse_on_standby(&state)?;
        context.hub.gate.mark_used();

        let (mut metadata, mut receipt) = (gate::build_history_header(&state), None);
        if let Some(shown) = request.get(GRANT_HEADER)
            && let Some((namespace, name)) = caller.and_then(|it| it.id.as_ref()?.workload())
        {
            let account = WorkloadAccount { namespace, name };
            if accepts_receipts(&state, context.now())
                && let Some(grant) = find_lost_grant(&state, &account, shown.to_str().unwrap_or_default())
            {
                info!(target: "audit", %account, ?grant, "recovering a grant from after the snapshot");
                let change = HistoryChange::Regrant {
                    account: account.clone(),
                    grant,
                };
                Box::pin(context.propose(CatalogCommand::ChangeHistory(change))).await?;
            }

            let latest = context.hub.latest_version();
            let issued = issue_receipt(&latest.state, latest.revision, &account).unwrap_or_default();
            metadata.insert(GRANT_HEADER, issued.parse().expect("base64 is ASCII"));
            receipt = Some((account.clone(), latest.state.account_grant(&account)));
        }

        let guard = Self {
            hub: Arc::clone(&context.hub),
            receipt,
            has_new_definition: false,
            predates_takeover: !state.own_history().has_taken_over(),
        };
        Ok((guard, metadata))
    }

    /// Only a new definition can depend on a newer grant, so a grant that grows does not reconnect all its workloads.
    pub(super) fn may_send(&mut self, reply: &AgentReply) -> bool {
        let state = self.hub.state();
        self.has_new_definition |= matches!(reply.kind, Some(Kind::Attached(_)));
        let is_heartbeat = matches!(reply.kind, Some(Kind::Heartbeat(_)));
        let needs_history = is_heartbeat
            && self.predates_takeover
            && state.own_history().has_taken_over()
            && fastrand::usize(..=state.lease_count()) < REOPENED_MAX;
        let is_redefined = is_heartbeat && std::mem::take(&mut self.has_new_definition);
        let needs_receipt = self
            .receipt
            .as_ref()
            .filter(|_| is_heartbeat)
            .is_some_and(|(account, shown)| {
                let grant = state.account_grant(account);
                grant != *shown && (is_redefined || !shown.services.is_subset(&grant.services))
            });
        !needs_history && !needs_receipt && gate::refuse_on_standby(&state).is_ok()
    }
}
