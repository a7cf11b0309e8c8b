//! The registry call that tells which addresses belong to pods with a sidecar.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use mesh::{
    identity::{ExpectedPeer, LocalIdentity, SystemRole, TrustDomain},
    model::ClusterId,
    net::{
        grpc::{ChannelTimeouts, connect_any_node},
        nodes::RegistryNodes,
    },
    ops::format_error_chain,
};
use proto::registry::v1::{self as pb, pod_addresses_client::PodAddressesClient};
use tonic::{Code, transport::Channel};

use super::cache::MeshedPod;

/// Short enough to try a second node within the time that a connection waits.
const TIMEOUTS: ChannelTimeouts = ChannelTimeouts {
    connect: Duration::from_secs(1),
    call: Some(Duration::from_secs(1)),
};

/// The pods that have some of the requested addresses.
pub(crate) type PodsByAddress = HashMap<IpAddr, Arc<MeshedPod>>;

/// Where pods are looked up.
pub(crate) trait PodSource: Send + 'static {
    /// Fails with the reason, for the log.
    fn resolve(&mut self, addresses: &[IpAddr]) -> impl Future<Output = Result<PodsByAddress, String>> + Send;

    /// Releases the connection while there are no lookups.
    fn disconnect(&mut self) {}
}

/// Looks up pods at any registry node of the region.
#[derive(Clone)]
pub(crate) struct RegistryPodSource {
    nodes: RegistryNodes,
    identity: LocalIdentity,
    cluster: ClusterId,
    /// Only after a lookup has failed on the connection of the lease.
    channel: Option<Channel>,
}

impl RegistryPodSource {
    pub(crate) fn new(nodes: RegistryNodes, identity: LocalIdentity, cluster: ClusterId) -> Self {
        Self {
            nodes,
            identity,
            cluster,
            channel: None,
        }
    }

    /// Asks for the pod networks, only on the connection of the lease. An earlier release lists none.
    pub(super) async fn fetch_networks(&self) -> Option<String> {
        let mut client = PodAddressesClient::new(self.nodes.open_channel(&self.identity)?);
        let call = client.resolve(pb::ResolvePodsRequest {
            cluster: self.cluster.to_string(),
            addresses: Vec::new(),
        });
        let response = tokio::time::timeout(TIMEOUTS.connect, call).await.ok()?.ok()?;
        Some(response.metadata().get(pb::POD_NETWORKS)?.to_str().ok()?.to_owned())
    }

    /// Keeps the channel only if the call succeeds.
    async fn call(&mut self, channel: Channel, addresses: &[IpAddr]) -> Result<PodsByAddress, String> {
        let request = pb::ResolvePodsRequest {
            cluster: self.cluster.to_string(),
            addresses: addresses.iter().map(ToString::to_string).collect(),
        };
        let reply = PodAddressesClient::new(channel.clone()).resolve(request).await;
        let reply = reply.map_err(|status| match status.code() {
            Code::Unimplemented => "the registry is from an earlier release; upgrade it".to_owned(),
            _ => status.message().to_owned(),
        })?;
        self.channel = Some(channel);
        let domain = self.identity.trust_domain();
        let pods = reply.into_inner().pods.into_iter();
        Ok(pods.filter_map(|pod| parse_pod(pod, &domain)).collect())
    }
}

impl PodSource for RegistryPodSource {
    async fn resolve(&mut self, addresses: &[IpAddr]) -> Result<PodsByAddress, String> {
        let (own, shared) = (self.channel.take(), self.nodes.open_channel(&self.identity));
        if let Some(channel) = own.clone().or(shared)
            && let Ok(Ok(pods)) = tokio::time::timeout(TIMEOUTS.connect, self.call(channel, addresses)).await
        {
            self.channel = own;
            return Ok(pods);
        }
        let expect = ExpectedPeer::System(SystemRole::Registry, self.identity.trust_domain());
        let (nodes, credentials) = (self.nodes.all_addresses(), self.identity.clone().into());
        let channel = connect_any_node(&nodes, &credentials, &expect, TIMEOUTS).await;
        let channel = channel.map_err(|error| format_error_chain(&error))?;
        self.call(channel, addresses).await
    }

    fn disconnect(&mut self) {
        self.channel = None;
    }
}

fn parse_pod(pod: pb::AddressedPod, domain: &TrustDomain) -> Option<(IpAddr, Arc<MeshedPod>)> {
    let identity = domain.workload_id(&pod.namespace.parse().ok()?, &pod.service_account.parse().ok()?);
    let (address, name) = (pod.address.parse().ok()?, pod.name);
    Some((address, Arc::new(MeshedPod { name, identity })))
}
