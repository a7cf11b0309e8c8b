//! Queries the region's other nodes for their proxies' measurements. Unresponsive nodes are reported; their proxies
//! reconnect to another node and are counted there.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use mesh::{
    identity::{ExpectedPeer, SystemRole},
    net::grpc::{self, ChannelTimeouts, ClientCredentials, MESSAGE_BYTES_MAX},
};
use proto::admin::v1::{TrafficReply, TrafficRequest, admin_client::AdminClient};
use tonic::{Response, Status, transport::Channel};
use tracing::debug;

use crate::context::NodeContext;

/// Connect and response timeout, kept short so a dead node does not delay queries.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Admin API clients for the region's other nodes. Connections to responsive nodes are reused.
#[derive(Default)]
pub(crate) struct NodeClients {
    connections: BTreeMap<String, AdminClient<Channel>>,
    /// Nodes that did not respond. They are skipped until [`NodeClients::retry_unresponsive_nodes`].
    pub(crate) unresponsive: BTreeSet<String>,
}

impl NodeClients {
    /// Makes the next query retry unresponsive nodes.
    pub(crate) fn retry_unresponsive_nodes(&mut self) {
        self.unresponsive.clear();
    }

    /// Fetches the traffic statistics of all other nodes.
    pub(crate) async fn query_traffic(&mut self, parts: &NodeContext, request: &TrafficRequest) -> Vec<TrafficReply> {
        let call = |mut admin: AdminClient<_>| async move { admin.get_traffic(request.clone()).await };
        self.query_all(parts, call).await
    }

    /// Calls all other nodes concurrently and returns the successful responses.
    pub(crate) async fn query_all<T, F: Future<Output = Result<Response<T>, Status>>>(
        &mut self,
        parts: &NodeContext,
        call: impl Fn(AdminClient<Channel>) -> F,
    ) -> Vec<T> {
        let mut nodes = parts.replica.nodes();
        nodes.retain(|status| status.id != parts.node && !self.unresponsive.contains(&status.node.api_address));
        let addresses: Vec<_> = nodes.into_iter().map(|status| status.node.api_address).collect();
        let known = &self.connections;
        let responses = join_all(addresses.iter().map(async |address| {
            let asked = async {
                let client = match known.get(address) {
                    Some(client) => client.clone(),
                    None => connect_to_node(parts, address, NODE_TIMEOUT).await?,
                };
                let response = call(client.clone()).await;
                let response = response.map_err(|status| status.message().to_owned())?;
                Ok((client, response.into_inner()))
            };
            let asked = tokio::time::timeout(NODE_TIMEOUT * 2, asked).await;
            asked.unwrap_or_else(|_| Err("request timed out".to_owned()))
        }))
        .await;
        self.connections.clear();
        let mut replies = Vec::new();
        for (address, response) in addresses.into_iter().zip(responses) {
            match response {
                Ok((client, reply)) => {
                    replies.push(reply);
                    self.connections.insert(address, client);
                }
                Err(error) => {
                    debug!(%address, error, "cannot fetch measurements from node");
                    self.unresponsive.insert(address);
                }
            }
        }
        replies
    }
}

/// Connects to the leader, if it is another node. Allows a longer timeout, because the leader queries other regions.
pub(crate) async fn connect_to_leader(parts: &NodeContext) -> Result<AdminClient<Channel>, String> {
    let mut nodes = parts.replica.nodes().into_iter();
    let leader = nodes.find(|status| status.leader && status.id != parts.node);
    let leader = leader.ok_or("no other node is the leader")?;
    connect_to_node(parts, &leader.node.api_address, NODE_TIMEOUT * 3).await
}

pub(super) async fn connect_to_node(
    parts: &NodeContext,
    address: &str,
    call_timeout: Duration,
) -> Result<AdminClient<Channel>, String> {
    let timeouts = ChannelTimeouts {
        connect: NODE_TIMEOUT,
        call: Some(call_timeout),
    };
    let expect = ExpectedPeer::System(SystemRole::Registry, parts.trust_domain.clone());
    let own = ClientCredentials::from(parts.identity.clone());
    let channel = grpc::dial_grpc(address, &own, &expect, timeouts).await;
    let channel = channel.map_err(|error| error.to_string())?;
    Ok(AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}
