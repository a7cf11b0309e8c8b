//! Admin calls that bring a region back after a restore or a move.

use std::time::Duration;

use mesh::codes::GapState;
use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{
    config::check_advertised_address,
    error::{RegistryApiError, check_parsed_field},
    node::context::ApiResult,
    store::catalog::{CatalogCommand, CommandRejection, HistoryChange, RestoreStage},
};

/// A peer reports lost revocations in the first digest after its import, and sends one every second.
const PEER_REPORT_WAIT: Duration = Duration::from_secs(3);

impl AdminHandler {
    pub(crate) async fn promote_registry(&self, _: pb::PromoteRegistryRequest) -> ApiResult<pb::Committed> {
        if (!self.latest_state().await?.own_history().has_taken_over() || self.context.hub.gate.is_muted())
            && let Some(rival) = Box::pin(self.context.history.survey()).await.rival
        {
            return Err(CommandRejection::Conflict(format!("{rival}; stop all its nodes first")).into());
        }

        let committed = self
            .commit(CatalogCommand::ChangeHistory(HistoryChange::Promote))
            .await?;
        self.context.hub.gate.mark_used();
        self.log_audit("registry", "restored", "promoted");
        Ok(committed)
    }

    pub(crate) async fn readmit_machines(&self, _: pb::ReadmitMachinesRequest) -> ApiResult<pb::Committed> {
        // Peers report the revocations that the snapshot lacks only once the restore has taken over.
        let state = self.latest_state().await?;
        match state.peers().next().map(|_| state.own_history().stage) {
            None => {}
            Some(RestoreStage::Current) => tokio::time::sleep(PEER_REPORT_WAIT).await,
            Some(RestoreStage::Standby) => {
                let text = "this registry is on standby; first run: isthmus registry promote";
                return Err(CommandRejection::Conflict(text.to_owned()).into());
            }
            Some(stage) => {
                if stage == RestoreStage::Unconfirmed {
                    self.promote_registry(pb::PromoteRegistryRequest {}).await?;
                }
                return Err(RegistryApiError::Restoring);
            }
        }

        let gaps = self.list_revocations(pb::ReadOptions::default()).await?.gaps;
        if let Some(lost) = gaps.iter().find(|gap| gap.cause == GapState::Lost) {
            let text = format!("{} {}; first run: {}", lost.who, lost.what, lost.next);
            return Err(CommandRejection::Conflict(text).into());
        }

        let committed = self
            .commit(CatalogCommand::ChangeHistory(HistoryChange::Readmit))
            .await?;
        self.log_audit("certificates that expired before the restore", "refused", "readmitted");
        Ok(committed)
    }

    /// Needs no quorum. A wrong address is harmless, because every Raft request names its receiver.
    pub(crate) async fn readdress_nodes(&self, request: pb::RaftAddressList) -> ApiResult<pb::RaftAddress> {
        let (replica, mut moves) = (&self.context.replica, Vec::new());
        for pb::RaftAddress { node, address } in request.nodes {
            check_parsed_field("nodes.address", check_advertised_address(&address))?;
            let member = replica.nodes().into_iter().find(|it| it.id.0 == node);
            let unknown = || RegistryApiError::NotFound {
                what: "node",
                id: node.to_string(),
                hint: "isthmus --local status lists them",
            };
            moves.push((member.ok_or_else(unknown)?, address));
        }

        for (member, address) in moves {
            self.log_audit(
                &format!("address of node {}", member.id),
                &member.node.raft_address,
                &address,
            );
            replica.redirect_node(member, address);
        }
        Ok(pb::RaftAddress {
            node: self.context.node.0,
            address: self.context.config.advertise.raft.clone(),
        })
    }
}
