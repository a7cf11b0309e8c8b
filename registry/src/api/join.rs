//! `isthmus.raft.v1.Raft.Join`: admits a new node that presents a node token. Responds before changing the membership,
//! because the node needs its certificate to become reachable.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use mesh::{
    identity::system,
    input::split_host_port,
    model::{NodeId, Zone},
    runtime::{ExitPolicy, ExponentialBackoff, clock},
};
use proto::raft::v1::{JoinReply, JoinRequest};
use tonic::Status;
use tracing::{info, warn};

use super::{
    certificate::{self, compute_secret_digest},
    rejoin::{ReturningMachine, is_certificate_chain},
};
use crate::{
    api::fields::invalid_field,
    error::{RegistryApiError, check_parsed_field},
    identity::authority::{
        CertificateSubject,
        attest::{self, AttestationProof},
        pods::is_pod_token,
    },
    node::context::{ApiResult, NodeContext},
    store::{
        catalog::{CatalogCommand, CommandReply, TokenGrant},
        raft::{
            JoinHandler, NodeAddresses, NodeStatus,
            membership::{self, JOIN_TIMEOUT},
        },
    },
};

/// Handles join requests from new registry nodes.
pub(crate) struct NodeJoinHandler(pub(crate) Arc<NodeContext>);

impl JoinHandler for NodeJoinHandler {
    fn join(&self, request: JoinRequest) -> BoxFuture<'_, Result<JoinReply, Status>> {
        let log = |error: &RegistryApiError| warn!(%error, "node refused");
        async move { Ok(self.admit(request).await.inspect_err(log)?) }.boxed()
    }
}

impl NodeJoinHandler {
    async fn admit(&self, request: JoinRequest) -> ApiResult<JoinReply> {
        let node = parse_node_addresses(&request)?;
        let (level, region) = (request.level.max(1), self.0.replica.state().level());
        if level < region {
            return Err(RegistryApiError::OutdatedNode { level, region });
        }
        let (is_pod, is_member) = (is_pod_token(&request.secret), is_certificate_chain(&request.secret));
        let grant = if is_member {
            self.verify_damaged_member(&request).await?
        } else if is_pod {
            self.verify_registry_pod(&request.secret, &node).await?
        } else {
            let digest = compute_secret_digest(&request.secret)?;
            certificate::redeem_token(&self.0, digest, &request, |grant| *grant == TokenGrant::Node).await?
        };
        let warrant = attest::approve_identity(AttestationProof::Token(&grant), &self.0.trust_domain)?;
        let CommandReply::Node(id) = self.0.propose(CatalogCommand::AllocateNode).await?.reply else {
            return Err(RegistryApiError::Unexpected);
        };
        let state = self.0.replica.state();
        let lifetime = self.0.config.certificates.lifetime;
        let subject = CertificateSubject::new(&warrant.id, None);
        let chain = certificate::sign_csr(&state, &request.csr, subject, lifetime, clock::wall())?.chain;
        let anchors = state.own_bundle().ok_or(RegistryApiError::Empty)?.anchors();
        let reply = JoinReply {
            node_id: id.0,
            chain,
            anchors: anchors.map(|der| der.to_vec().into()).collect(),
            region: self.0.config.region.to_string(),
            trust_domain: self.0.trust_domain.to_string(),
        };
        info!(node = %id, address = node.raft_address, "node accepted; waiting for it to start");
        let add = add_node_with_retry(Arc::clone(&self.0), id, node, is_pod || is_member);
        self.0.tasks.spawn("add-node", ExitPolicy::Ignore, add);
        Ok(reply)
    }

    /// Authenticates a member that has lost its data. It may only take the address of a member that is down.
    async fn verify_damaged_member(&self, request: &JoinRequest) -> ApiResult<TokenGrant> {
        let (machine, address) = (
            ReturningMachine::verify(&self.0, &request.secret, &request.csr)?,
            &request.raft_address,
        );
        let is_replaceable = |it: &NodeStatus| it.node.raft_address == *address && it.reachable == Some(false);
        if machine.id != system::registry_id(&self.0.trust_domain)
            || !self.0.replica.probe_nodes().await.iter().any(is_replaceable)
        {
            return Err(RegistryApiError::Token(format!(
                "is not from a member at {address} that is down"
            )));
        }
        machine.admit(&self.0, address).await?;
        Ok(TokenGrant::Node)
    }

    /// Authenticates a registry pod by its service account token. It may join only at an address that starts with its
    /// pod name.
    async fn verify_registry_pod(&self, token: &str, node: &NodeAddresses) -> ApiResult<TokenGrant> {
        let holder = certificate::review_pod_token(&self.0, token).await?;
        let grant = holder.grant();
        let pod = holder.pod.unwrap_or_default();
        let host = node.raft_address.split(['.', ':']).next();
        if grant != TokenGrant::Node || host != Some(&pod) {
            let address = &node.raft_address;
            return Err(RegistryApiError::Token(format!(
                "belongs to pod {pod:?} of {}/{}, which cannot become the node at {address}",
                holder.namespace, holder.service_account
            )));
        }
        Ok(grant)
    }
}

fn parse_node_addresses(request: &JoinRequest) -> ApiResult<NodeAddresses> {
    for (name, address) in [
        ("raft_address", &request.raft_address),
        ("api_address", &request.api_address),
        ("federation_address", &request.federation_address),
    ] {
        if split_host_port(address).is_none() {
            return Err(invalid_field(name, "is not host:port"));
        }
    }
    let zone: Zone = check_parsed_field("zone", request.zone.parse())?;
    Ok(NodeAddresses {
        raft_address: request.raft_address.clone(),
        api_address: request.api_address.clone(),
        federation_address: request.federation_address.clone(),
        zone: zone.to_string(),
    })
}

/// Adds the node to the Raft group, retrying until it is reachable and no other membership change is in progress. With
/// `replaces`, first removes an old node at the same address, as left by one that lost its data.
async fn add_node_with_retry(context: Arc<NodeContext>, id: NodeId, node: NodeAddresses, replaces: bool) {
    let began = clock::now();
    let mut backoff = ExponentialBackoff::new(Duration::from_millis(100), Duration::from_secs(2));
    loop {
        let adding = try_add_node(&context, id, &node, replaces);
        let error = match context.tasks.shutdown().run_until_triggered(adding).await {
            None => return,
            Some(Ok(())) => return info!(node = %id, "node is a member"),
            Some(Err(error)) => error,
        };
        if began.elapsed() >= JOIN_TIMEOUT {
            warn!(node = %id, address = node.raft_address, %error, "node did not start in time; it needs a new token and an empty data_dir");
            return;
        }
        info!(node = %id, %error, "node not added yet");
        tokio::time::sleep(backoff.next_wait()).await;
    }
}

async fn try_add_node(
    context: &NodeContext,
    id: NodeId,
    node: &NodeAddresses,
    replaces: bool,
) -> Result<(), membership::MembershipError> {
    let is_old = |other: &NodeStatus| replaces && other.id != id && other.node.raft_address == node.raft_address;
    if let Some(old) = context.replica.nodes().into_iter().find(is_old) {
        // Until the new node runs, the old one is what entitles it to ask again.
        if !context.replica.is_running(id, node).await {
            return Err(membership::MembershipError::Busy);
        }
        info!(node = %old.id, "removing the previous node at this address");
        context.replica.remove_node(old.id).await?;
    }
    context.replica.add_node(id, node.clone()).await
}
