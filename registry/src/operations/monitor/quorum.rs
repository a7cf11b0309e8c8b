//! Finds out whether the region's majority works without this node, which then stops serving as if it were off.
//!
//! The test is a linearizable read. It fails whichever direction is blocked, and also if this node cannot catch up.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use mesh::{
    identity::{ExpectedPeer, SystemRole},
    net::grpc::{ChannelTimeouts, check_quorum, dial_grpc},
    runtime::Readiness,
};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::{node::context::NodeContext, store::raft::QuorumState};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Short, so that two rounds end long before the majority expires this node's leases.
const TIMEOUTS: ChannelTimeouts = ChannelTimeouts {
    connect: Duration::from_secs(2),
    call: None,
};

/// Keeps the replica's [`QuorumState`] up to date until dropped.
pub(crate) async fn monitor_quorum(context: Arc<NodeContext>, ready: Readiness) {
    loop {
        let read = async {
            while context.replica.linearize().await.is_err() {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = read => {}
            () = follow_other_nodes(&context, &ready) => {}
        }

        publish_state(&context, QuorumState::Member);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Waits for as long as an election takes, then publishes what the other nodes report. Runs until dropped.
async fn follow_other_nodes(context: &NodeContext, ready: &Readiness) {
    sleep(context.config.raft.election_max * 2).await;

    let (mut seen, mut _unready) = (Vec::new(), None);
    loop {
        let state = ask_other_nodes(context).await;
        // Nodes regain a quorum at slightly different times, so a result counts only when it repeats.
        if seen.contains(&state) {
            seen.clear();
            _unready = (state == QuorumState::CutOff).then(|| ready.hold("contact with the majority"));
            publish_state(context, state);
        }
        seen.push(state);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Uses their API ports, which may be open although the Raft port is blocked.
async fn ask_other_nodes(context: &NodeContext) -> QuorumState {
    let mut voters = context.replica.nodes();
    voters.retain(|status| status.voter);
    let majority = voters.len() / 2 + 1;
    let mut replies = FuturesUnordered::new();
    for status in voters.into_iter().filter(|status| status.id != context.node) {
        replies.push(ask_node(context, status.node.api_address));
    }

    let mut silent = 0;
    while let Some(reply) = replies.next().await {
        match reply {
            Some(true) => return QuorumState::CutOff,
            Some(false) => {}
            None => silent += 1,
        }
    }
    // On overloaded machines, reads and new connections time out while Raft still works.
    if silent >= majority && !context.replica.has_working_leader() {
        QuorumState::Isolated
    } else {
        QuorumState::NoQuorum
    }
}

async fn ask_node(context: &NodeContext, address: String) -> Option<bool> {
    let expect = ExpectedPeer::System(SystemRole::Registry, context.trust_domain.clone());
    let channel = dial_grpc(&address, &context.identity.clone().into(), &expect, TIMEOUTS).await;
    let has_quorum = check_quorum(channel.ok()?).await.ok()?;
    // Behind a shared address, this node may have asked itself.
    (has_quorum || address != context.config.advertise.api).then_some(has_quorum)
}

fn publish_state(context: &NodeContext, state: QuorumState) {
    match (context.replica.quorum_state(), state) {
        (before, _) if before == state => return,
        (_, QuorumState::CutOff) => {
            warn!("the other nodes have a quorum without this one; sending clients to them. Run isthmus doctor");
        }
        (QuorumState::CutOff, _) => info!("serving clients again"),
        _ => {}
    }
    context.views.set_outdated(state == QuorumState::CutOff);
    context.replica.set_quorum_state(state);
}
