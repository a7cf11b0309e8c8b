//! Finds the registry nodes that have a quorum. One that is cut off from the others still accepts connections.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use proto::registry::v1::{QuorumRequest, register_client::RegisterClient};
use tokio::time::timeout;
use tonic::{Code, Status, transport::Channel};

use super::{ChannelTimeouts, ClientCredentials, dial_grpc};
use crate::identity::ExpectedPeer;

/// Metadata of a lease whose holder looks for a node with a quorum when it is asked to.
pub const FINDS_QUORUM_HEADER: &str = "isthmus-finds-quorum";
/// A node responds within a second.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the node has a quorum. Fails with `UNIMPLEMENTED` if it runs an older release.
pub async fn check_quorum(channel: Channel) -> Result<bool, Status> {
    let mut client = RegisterClient::new(channel);
    let reply = timeout(CHECK_TIMEOUT, client.get_quorum(QuorumRequest {})).await;
    let reply = reply.map_err(|_| Status::deadline_exceeded("quorum check timed out"))??;
    Ok(reply.into_inner().has_quorum)
}

async fn may_have_quorum(channel: Channel) -> bool {
    let checked = check_quorum(channel).await;
    checked.unwrap_or_else(|status| status.code() == Code::Unimplemented)
}

/// Dials all addresses at once. Returns the first node that has a quorum, or is too old to report it.
pub(crate) async fn find_quorum(
    addresses: &[String],
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    timeouts: ChannelTimeouts,
) -> Option<Channel> {
    let mut attempts = FuturesUnordered::new();
    for address in addresses {
        attempts.push(timeout(CHECK_TIMEOUT, async move {
            let channel = dial_grpc(address, credentials, expect, timeouts).await.ok()?;
            may_have_quorum(channel.clone()).await.then_some(channel)
        }));
    }

    loop {
        if let Ok(Some(channel)) = attempts.next().await? {
            return Some(channel);
        }
    }
}

/// Returns `channel`, unless its node has no quorum and another of `addresses` has one.
pub async fn prefer_quorum(
    channel: Channel,
    addresses: &[String],
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    timeouts: ChannelTimeouts,
) -> Channel {
    if addresses.len() < 2 || Box::pin(may_have_quorum(channel.clone())).await {
        return channel;
    }
    find_quorum(addresses, credentials, expect, timeouts)
        .await
        .unwrap_or(channel)
}
