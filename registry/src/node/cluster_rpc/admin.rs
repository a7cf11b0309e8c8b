//! Queries the region's other nodes for their proxies' measurements. Unresponsive nodes are reported; their proxies
//! reconnect to another node and are counted there.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use mesh::{
    identity::{ExpectedPeer, SystemRole},
    net::grpc::{self, ChannelTimeouts, ClientCredentials, MESSAGE_BYTES_MAX, ask_for_client_errors},
};
use proto::admin::v1::{TrafficReply, TrafficRequest, admin_client::AdminClient};
use tonic::{Response, Status, transport::Channel};
use tracing::debug;

use crate::{
    node::context::{NodeConnections, NodeContext},
    store::raft::NodeStatus,
};

/// Connect and response timeout, kept short so a dead node does not delay queries.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Admin API clients for the region's other nodes. Connections to responsive nodes are reused.
#[derive(Default)]
pub(crate) struct NodeClients {
    connections: NodeConnections,
    /// Nodes that did not respond. They are skipped until [`NodeClients::retry_unresponsive_nodes`].
    pub(crate) unresponsive: BTreeSet<String>,
}

impl NodeClients {
    /// Makes the next query retry unresponsive nodes.
    pub(crate) fn retry_unresponsive_nodes(&mut self) {
        self.unresponsive.clear();
    }

    /// Fetches the traffic statistics of all other nodes.
    pub(crate) async fn query_traffic(&mut self, context: &NodeContext, request: &TrafficRequest) -> Vec<TrafficReply> {
        let call = |mut admin: AdminClient<_>| async move { admin.get_traffic(request.clone()).await };
        self.query_all(context, call).await
    }

    pub(crate) async fn query_traffic_with_client_errors(
        &mut self,
        context: &NodeContext,
        request: &TrafficRequest,
    ) -> Vec<TrafficReply> {
        let call =
            |mut admin: AdminClient<_>| async move { admin.get_traffic(ask_for_client_errors(request.clone())).await };
        self.query_all(context, call).await
    }

    /// Calls all other nodes concurrently and returns the successful responses.
    pub(crate) async fn query_all<T, F: Future<Output = Result<Response<T>, Status>>>(
        &mut self,
        context: &NodeContext,
        call: impl Fn(AdminClient<Channel>) -> F,
    ) -> Vec<T> {
        let mut replies = Vec::new();
        for (status, reply) in query_nodes(context, &self.connections, &self.unresponsive, NODE_TIMEOUT * 2, call).await
        {
            if reply.is_none() {
                self.unresponsive.insert(status.node.api_address);
            }
            replies.extend(reply);
        }
        replies
    }
}

/// Calls the other nodes concurrently, except those whose API address is `skipped`. Returns each node with its reply,
/// or with `None` if the call failed or took longer than `timeout`.
pub(crate) async fn query_nodes<T, F: Future<Output = Result<Response<T>, Status>>>(
    context: &NodeContext,
    connections: &NodeConnections,
    skipped: &BTreeSet<String>,
    timeout: Duration,
    call: impl Fn(AdminClient<Channel>) -> F,
) -> Vec<(NodeStatus, Option<T>)> {
    let mut nodes: Vec<_> = context.replica.other_nodes().collect();
    nodes.retain(|status| !skipped.contains(&status.node.api_address));
    let is_queried = |address: &String| nodes.iter().any(|status| status.node.api_address == *address);
    connections.lock().retain(|address, _| is_queried(address));
    let replies = nodes.into_iter().map(async |status| {
        let address = &status.node.api_address;
        let exchange = async {
            let known = connections.lock().get(address).cloned();
            let client = match known {
                Some(client) => client,
                None => connect_to_node(context, address, NODE_TIMEOUT).await?,
            };
            connections.lock().insert(address.clone(), client.clone());
            call(client).await.map_err(|error| error.message().to_owned())
        };
        let reply = tokio::time::timeout(timeout, exchange).await;
        let reply = reply.unwrap_or_else(|_| Err("request timed out".to_owned()));
        if let Err(error) = &reply {
            debug!(%address, error, "cannot fetch measurements from node");
            connections.lock().remove(address);
        }
        (status, reply.ok().map(Response::into_inner))
    });
    join_all(replies).await
}

/// Calls the leader, if it is another node. Allows a longer timeout, because the leader queries other regions.
pub(crate) async fn query_leader<T, F: Future<Output = Result<Response<T>, Status>>>(
    context: &NodeContext,
    call: impl FnOnce(AdminClient<Channel>) -> F,
) -> Option<T> {
    let leader = context.replica.other_nodes().find(|status| status.leader)?;
    let reply = match connect_to_node(context, &leader.node.api_address, NODE_TIMEOUT * 3).await {
        Ok(client) => call(client).await.map_err(|error| error.message().to_owned()),
        Err(error) => Err(error),
    };
    let reply = reply.inspect_err(|error| debug!(error, "cannot forward a query to the leader"));
    reply.ok().map(Response::into_inner)
}

async fn connect_to_node(
    context: &NodeContext,
    address: &str,
    call_timeout: Duration,
) -> Result<AdminClient<Channel>, String> {
    let timeouts = ChannelTimeouts {
        connect: NODE_TIMEOUT,
        call: Some(call_timeout),
    };
    let expect = ExpectedPeer::System(SystemRole::Registry, context.trust_domain.clone());
    let own = ClientCredentials::from(context.identity.clone());
    let channel = grpc::dial_grpc(address, &own, &expect, timeouts).await;
    let channel = channel.map_err(|error| error.to_string())?;
    Ok(AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}
