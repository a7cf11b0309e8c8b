//! Joins an existing region: a new node presents its token to any member and receives a certificate and an ID. It
//! becomes a member once it is running.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use mesh::{
    identity::{BootstrapTrust, ExpectedPeer, JoinToken, KeyRequest, Svid, SystemRole, TokenKind, TrustDomain},
    model::{NodeId, RegionId},
    net::grpc::{self, ChannelTimeouts, ClientCredentials},
    renew::PodCredentials,
    runtime::{ExponentialBackoff, clock},
};
use proto::raft::v1::{JoinReply, JoinRequest, raft_client::RaftClient};
use tracing::{info, warn};

use super::{
    RegistryNodeError,
    disk::{MemberRecord, NodeDataDir, NodeMetadata},
};
use crate::{config::Config, store::catalog::LEVEL};

/// How long to keep trying to reach the region, whose nodes may be starting too.
const CONNECT_DEADLINE: Duration = Duration::from_secs(60);
/// Timeout of the join call, which takes two commits.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The credential with which a new node joins its region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeJoinCredential {
    /// An encoded node token.
    Token(String),
    /// In Kubernetes: the pod's service account token.
    Pod {
        /// The token's path, and the region's name and trust anchors.
        pod: PodCredentials,
        /// Raft addresses of other nodes.
        addresses: Vec<String>,
    },
}

/// The secret to present, and how to reach and verify the region.
struct JoinParams {
    secret: String,
    /// A pod's token or a member's certificate may be presented again. A node token works only once.
    is_secret_reusable: bool,
    region: RegionId,
    trust_domain: TrustDomain,
    anchors: Vec<Vec<u8>>,
    addresses: Vec<String>,
}

impl NodeJoinCredential {
    fn into_params(self) -> Result<JoinParams, RegistryNodeError> {
        match self {
            Self::Token(encoded) => {
                let token = JoinToken::decode(&encoded, TokenKind::Node)?;
                token.check_not_expired(clock::wall())?;
                Ok(JoinParams {
                    secret: URL_SAFE_NO_PAD.encode(token.secret.as_bytes()),
                    is_secret_reusable: false,
                    region: token.region,
                    trust_domain: token.trust_domain,
                    anchors: token.anchors,
                    addresses: token.addresses,
                })
            }
            Self::Pod { pod, addresses } => {
                let read = mesh::input::read_credential(&pod.token_file);
                let token = read.map_err(RegistryNodeError::at_path(&pod.token_file))?;
                Ok(JoinParams {
                    secret: token.trim().to_owned(),
                    is_secret_reusable: true,
                    region: pod.region,
                    trust_domain: pod.trust_domain,
                    anchors: pod.anchors,
                    addresses,
                })
            }
        }
    }
}

/// Joins the region and writes everything that `start` needs.
pub(crate) async fn join_region(
    config: &Config,
    invitation: NodeJoinCredential,
) -> Result<NodeMetadata, RegistryNodeError> {
    let disk = NodeDataDir::new(&config.data_dir);
    disk.require_empty()?;
    let params = invitation.into_params()?;
    if params.region != config.region {
        return Err(RegistryNodeError::TokenRegion {
            token: params.region,
            wanted: config.region.clone(),
        });
    }
    let (svid, metadata) = request_membership(config, &params, KeyRequest::generate()?).await?;
    svid.save(&disk.identity_dir())?;
    disk.write_metadata(&metadata)?;
    Ok(metadata)
}

/// Replaces this member, whose replica is damaged, by a new one. Under its old ID it could vote against what it has
/// promised. Nothing changes on disk until a quorum of the others has agreed.
pub(crate) async fn replace_damaged_member(
    config: &Config,
    member: MemberRecord,
) -> Result<NodeMetadata, RegistryNodeError> {
    let disk = NodeDataDir::new(&config.data_dir);
    let (Some(old), Some(bundle)) = (Svid::load(&disk.identity_dir())?, member.metadata.initial_bundle()) else {
        return Err(RegistryNodeError::Spoiled {
            path: disk.identity_dir(),
            fault: "the key is missing",
        });
    };
    let params = JoinParams {
        secret: old.chain_pem(),
        is_secret_reusable: true,
        region: member.metadata.region,
        trust_domain: member.metadata.trust_domain,
        anchors: bundle.anchors().map(|der| der.to_vec()).collect(),
        addresses: member.others,
    };
    let began = clock::now();
    let (svid, metadata) = loop {
        match request_membership(config, &params, KeyRequest::for_same_key(&old)?).await {
            // The others may be electing a leader, or not have noticed yet that this member is down.
            Err(RegistryNodeError::JoinRefused(_)) if began.elapsed() < CALL_TIMEOUT => {
                tokio::time::sleep(Duration::from_secs(1)).await
            }
            result => break result?,
        }
    };
    disk.set_replica_aside()?;
    svid.save(&disk.identity_dir())?;
    disk.write_metadata(&metadata)?;
    disk.remove_member()?;
    Ok(metadata)
}

async fn request_membership(
    config: &Config,
    params: &JoinParams,
    key: KeyRequest,
) -> Result<(Svid, NodeMetadata), RegistryNodeError> {
    let request = JoinRequest {
        secret: params.secret.clone(),
        csr: key.der().to_vec().into(),
        raft_address: config.advertise.raft.clone(),
        api_address: config.advertise.api.clone(),
        federation_address: config.advertise.federation.clone(),
        zone: config.node.zone.to_string(),
        level: LEVEL,
    };
    let reply = send_join_request(params, request).await?;
    let refuse = |text: &str| Err(RegistryNodeError::JoinRefused(text.to_owned()));
    if reply.region != config.region.as_str() || reply.node_id == 0 {
        return refuse("the response is from another region or has no node id; check where the token comes from");
    }
    let svid = key.complete(reply.chain.iter().map(|der| der.to_vec()).collect())?;
    let anchors: Vec<_> = reply.anchors.iter().map(|der| der.to_vec()).collect();
    let id = NodeId(reply.node_id);
    let metadata = NodeMetadata::new(params.region.clone(), params.trust_domain.clone(), id, &anchors);
    if metadata.initial_bundle().is_none() {
        return refuse("its root certificates are not CA certificates");
    }
    info!(node = reply.node_id, region = %config.region, "joined");
    Ok((svid, metadata))
}

/// Connects to any node, with retries, and sends the join request. Only a reusable secret is presented twice.
async fn send_join_request(params: &JoinParams, request: JoinRequest) -> Result<JoinReply, RegistryNodeError> {
    let domain = &params.trust_domain;
    let trust = BootstrapTrust::new(domain.clone(), &params.region, params.anchors.clone())?;
    let credentials = ClientCredentials::from(trust);
    let expect = ExpectedPeer::System(SystemRole::Registry, domain.clone());
    let timeouts = ChannelTimeouts {
        call: Some(CALL_TIMEOUT),
        ..ChannelTimeouts::default()
    };
    let mut began = clock::now();
    let mut backoff = ExponentialBackoff::new(Duration::from_millis(200), Duration::from_secs(5));
    loop {
        let source = match grpc::connect_any_node(&params.addresses, &credentials, &expect, timeouts).await {
            Ok(channel) => match RaftClient::new(channel).join(request.clone()).await {
                Ok(reply) => return Ok(reply.into_inner()),
                // For example, the Kubernetes API server did not review the token.
                Err(status) if params.is_secret_reusable && status.code() == tonic::Code::Unavailable => {
                    warn!(error = status.message(), "cannot join the region yet; retrying");
                    tokio::time::sleep(backoff.next_wait()).await;
                    began = clock::now();
                    continue;
                }
                Err(status) => return Err(RegistryNodeError::JoinRefused(status.message().to_owned())),
            },
            Err(source) => source,
        };
        let waited = clock::now().saturating_duration_since(began);
        if waited >= CONNECT_DEADLINE {
            let source = Box::new(source);
            return Err(RegistryNodeError::Unreachable { waited, source });
        }
        warn!(error = %source, "no node of the region has responded yet; retrying");
        tokio::time::sleep(backoff.next_wait()).await;
    }
}
