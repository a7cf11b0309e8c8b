//! Limits the load of agents on this node: admits them as fast as the leader commits their leases, and spreads them over
//! the nodes again after one returns or joins.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesh::{net::grpc::ServerLoad, runtime::clock};

use super::{AgentSession, AgentStreams};

const INTERVAL: Duration = Duration::from_secs(5);
/// A node may exceed the average by a tenth and this many leases, which is more than chance does.
const TOLERATED_LEASES: usize = 30;

/// With more uncommitted registrations, further ones would only time out.
const REGISTERING_MAX: usize = 32;

impl ServerLoad for AgentStreams {
    fn is_busy(&self) -> bool {
        // Without a leader none can commit, but watches and operators must still get in.
        Arc::strong_count(&self.registering) > REGISTERING_MAX && self.context.replica.position().leader.is_some()
    }

    fn on_backlog(&self) {
        self.leases.mark_overloaded(clock::now().into_std());
    }
}

impl AgentStreams {
    /// Retires some connections while this node has more than its share. Their agents pick any node.
    pub(crate) async fn rebalance(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self
                .leases
                .lock()
                .was_overloaded_within(2 * INTERVAL, clock::now().into_std())
            {
                continue;
            }
            let replica = &self.context.replica;
            let nodes = replica.nodes().into_iter().filter(|node| node.reachable != Some(false));
            let mut leases: BTreeMap<_, usize> = nodes.map(|node| (node.id, 0)).collect();
            for (_, workload) in replica.state().workloads().filter(|(_, it)| !it.unverified) {
                leases.entry(workload.lease.holder).and_modify(|count| *count += 1);
            }
            let own = leases.get(&self.context.node).copied().unwrap_or(0);
            self.surplus.store(
                count_moves(own, &Vec::from_iter(leases.into_values())),
                Ordering::Relaxed,
            );
        }
    }
}

impl AgentSession {
    pub(super) fn move_if_surplus(&self) {
        let take = || {
            self.agents
                .surplus
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
        };
        // Without a name in the certificate, the connection may carry many leases.
        if self.name.is_some() && take().is_ok() {
            self.connection.0.trigger();
        }
    }
}

/// How many of a node's `own` leases to move in one interval. The emptiest node may be down or out of the agents' reach,
/// so the number grows only as that node takes them.
fn count_moves(own: usize, all: &[usize]) -> usize {
    let average = all.iter().sum::<usize>() / all.len().max(1);
    if own <= average + average / 10 + TOLERATED_LEASES {
        return 0;
    }
    let fewest = all.iter().copied().min().unwrap_or(0);
    ((own - average) / 3).min(2 * fewest + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returned_node_gets_its_share_and_then_nothing_moves() {
        let (mut leases, mut random) = ([5_000, 5_000, 5_000, 5_000, 0], fastrand::Rng::with_seed(1));
        for _ in 0..30 {
            for (from, moves) in leases.map(|own| count_moves(own, &leases)).into_iter().enumerate() {
                leases[from] -= moves;
                (0..moves).for_each(|_| leases[random.usize(..5)] += 1);
            }
        }
        assert!(
            leases.iter().all(|own| *own < 4_500 && count_moves(*own, &leases) == 0),
            "{leases:?}"
        );
    }

    #[test]
    fn node_that_takes_no_lease_costs_one_move() {
        assert_eq!(count_moves(5_000, &[5_000, 5_000, 0]), 1);
        assert_eq!(count_moves(30, &[30, 0, 0]), 0);
    }
}
