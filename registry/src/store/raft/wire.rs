//! Node-to-node messages, carried in the Raft service's `Payload`.
//!
//! Every request names the group, the sender and the receiver. This guards against reassigned addresses and against
//! nodes from before a restore.

use mesh::model::{Incarnation, Revision};
use serde::{Deserialize, Serialize};

use super::{
    membership::{self, MembershipChange},
    propose::{self, ProposalFailure},
    witness::MemberReport,
};
use crate::store::{
    catalog::CatalogCommand,
    tags::tags,
    transient::{
        ejections::ProxyEjections,
        outcomes::ForwardedOutcomes,
        quota::coordinator::{QuotaGrant, QuotaUsageReport},
    },
};

/// A request with its sender and its receiver.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RequestEnvelope<T> {
    /// The incarnation of the sender's catalog, which changes when a region is restored; zero if not yet known.
    pub(crate) group: Incarnation,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Log index of the sender's applied membership; `None` if it has never been a member.
    pub(crate) members_at: Option<u64>,
    pub(crate) body: T,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ResponseEnvelope<T> {
    Body(T),
    /// The sender was removed by a committed membership newer than the one it knows.
    Removed,
}

/// A node-to-node request outside the Raft protocol, usually from a follower to the leader.
#[derive(Debug)]
pub(crate) enum NodeRequest {
    /// Commands to commit, each with its own result.
    Propose {
        commands: Vec<CatalogCommand>,
        /// How much longer the sender's callers will wait, in milliseconds.
        patience_ms: u64,
    },
    Change(MembershipChange),
    /// Leadership transfer: the receiver should start an election now.
    Elect,
    /// Queries the receiver's supported feature level.
    Level,
    /// Tenant quota usage reported by proxies.
    Charge(Vec<QuotaUsageReport>),
    /// Queries the endpoints ejected by the receiver's proxies.
    Ejected,
    /// The endpoints that the sender's proxies have moved their traffic away from.
    Diverted(Vec<String>),
    /// The outcomes that the sender's proxies have reported.
    Outcomes(Vec<ForwardedOutcomes>),
    /// Queries the receiver's [`MemberReport`].
    Report,
}

/// Borrowed form of [`NodeRequest`], with the same encoding.
#[derive(Debug, Serialize)]
pub(crate) enum NodeRequestRef<'a> {
    Propose {
        commands: Vec<&'a CatalogCommand>,
        patience_ms: u64,
    },
    Change(&'a MembershipChange),
    Elect,
    Level,
    Charge(&'a [QuotaUsageReport]),
    Ejected,
    Diverted(&'a [String]),
    Outcomes(&'a [ForwardedOutcomes]),
}

#[derive(Debug)]
pub(crate) enum NodeResponse {
    /// One result for each command.
    Proposed(Vec<Result<propose::CommittedProposal, ProposalFailure>>),
    Changed(Result<(), membership::MembershipError>),
    /// The node is not the leader and did nothing.
    NotLeader,
    /// The node started an election.
    Standing,
    /// The highest feature level that the node supports.
    Level(u32),
    Charged(Vec<QuotaGrant>),
    /// Endpoints ejected by the node's proxies.
    Ejected(Vec<ProxyEjections>),
    Recorded,
    Report(MemberReport),
}

#[derive(Debug)]
pub(crate) enum ReadIndexResponse {
    /// Once this revision is applied, a read sees all writes acknowledged before the request.
    At(Revision),
    NotLeader,
    /// The leader could not confirm a quorum in time.
    Failed(propose::ProposeError),
}

tags!(NodeRequest {
    0 => Propose { commands, patience_ms },
    1 => Change(change),
    2 => Elect,
    3 => Level,
    4 => Charge(reports),
    5 => Ejected,
    6 => Diverted(ids),
    7 => Outcomes(reports),
    11 => Report,
});

tags!(NodeResponse {
    0 => Proposed(results),
    1 => Changed(result),
    2 => NotLeader,
    3 => Standing,
    4 => Level(level),
    5 => Charged(standings),
    6 => Ejected(ejections),
    7 => Recorded,
    11 => Report(report),
});

tags!(ReadIndexResponse {
    0 => At(revision),
    1 => NotLeader,
    2 => Failed(error),
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::raft::type_config::{decode_versioned, encode_with_version};

    #[test]
    fn borrowed_and_owned_requests_encode_identically() {
        let command = CatalogCommand::AllocateNode;
        let borrowed = NodeRequestRef::Propose {
            commands: vec![&command],
            patience_ms: 7,
        };
        let bytes = encode_with_version("ask", &borrowed).expect("encodes");
        let NodeRequest::Propose { commands, patience_ms } = decode_versioned("ask", &bytes).expect("decodes") else {
            panic!("another variant");
        };
        assert_eq!((commands.len(), patience_ms), (1, 7));
        for (borrowed, owned) in [
            (NodeRequestRef::Elect, NodeRequest::Elect),
            (NodeRequestRef::Level, NodeRequest::Level),
            (NodeRequestRef::Ejected, NodeRequest::Ejected),
            (NodeRequestRef::Diverted(&[]), NodeRequest::Diverted(Vec::new())),
            (NodeRequestRef::Outcomes(&[]), NodeRequest::Outcomes(Vec::new())),
        ] {
            assert_eq!(
                encode_with_version("ask", &borrowed).expect("encodes"),
                encode_with_version("ask", &owned).expect("encodes")
            );
        }
        let change = MembershipChange::Remove { id: 3 };
        let bytes = encode_with_version("ask", &NodeRequestRef::Change(&change)).expect("encodes");
        assert!(matches!(
            decode_versioned("ask", &bytes),
            Ok(NodeRequest::Change(MembershipChange::Remove { id: 3 }))
        ));
    }
}
