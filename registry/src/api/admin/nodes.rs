//! Admin calls that describe this node, remove Raft nodes, and release the endpoints held by mass-loss protection.

use mesh::model::NodeId;
use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{
    error::RegistryApiError,
    node::context::ApiResult,
    store::catalog::{CatalogCommand, DivergenceSubject},
};

impl AdminHandler {
    pub(crate) async fn get_pod_watch_status(&self, _: pb::PodWatchStatusRequest) -> ApiResult<pb::PodWatchStatus> {
        let directory = self.context.pod_directory.as_ref();
        Ok(pb::PodWatchStatus {
            is_current: directory.is_some_and(|directory| directory.is_current()),
        })
    }

    pub(crate) async fn get_public_dns(&self, _: pb::PublicDnsRequest) -> ApiResult<pb::PublicDnsStatus> {
        Ok(pb::PublicDnsStatus::clone(&self.context.public_dns.load()))
    }

    pub(crate) async fn remove_node(&self, request: pb::RemoveNodeRequest) -> ApiResult<pb::Committed> {
        let node = NodeId(request.node);
        let known = self
            .context
            .replica
            .nodes()
            .into_iter()
            .find(|status| status.id == node);
        let known = known.ok_or_else(|| RegistryApiError::NotFound {
            what: "node",
            id: node.to_string(),
            hint: "isthmus status lists them",
        })?;
        self.context.replica.remove_node(node).await?;
        self.log_audit(&format!("node {node}"), &known.node.raft_address, "none");
        // A membership change has no catalog revision of its own, so commit a command to get one: clear the node's
        // divergence record if it has one, or else a no-op.
        let subject = DivergenceSubject::Node(node);
        let command = match self.context.replica.state().finding(&subject) {
            Some(_) => CatalogCommand::PutFinding { subject, finding: None },
            None => CatalogCommand::Noop,
        };
        self.commit(command).await
    }

    pub(crate) async fn release_unverified(&self, _: pb::ReleaseUnverifiedRequest) -> ApiResult<pb::Committed> {
        self.commit(CatalogCommand::ReleaseUnverified).await
    }
}
