//! The stored state and reports of the drills that this region runs. Subscribers and peers never see them.
//! Deterministic, no I/O.

use mesh::model::{ObjectId, RegionId, Revision, Timestamp};
use prost::Message as _;
use proto::admin::v1 as pb;
use serde::{Deserialize, Serialize};

/// Maximum concurrent drills of one region. The leader polls all nodes and peers for each.
pub(super) const RUNNING_DRILLS_MAX: usize = 4;
/// Finished drills that are kept, in addition to the last proof of each region and the last run of each schedule.
pub(super) const DRILL_REPORTS_MAX: usize = 100;

/// How far a drill has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrillPhase {
    /// Accepted. The leader is measuring the baseline.
    Preparing,
    InEffect,
    /// The effect has ended, and the last measurements are arriving.
    Settling,
    Finished,
    /// Finished without having been in effect.
    NotStarted,
}

impl DrillPhase {
    /// Whether the drill has its verdict.
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Finished | Self::NotStarted)
    }

    /// Whether the drill affects traffic or is about to.
    #[must_use]
    pub fn is_active(self) -> bool {
        matches!(self, Self::Preparing | Self::InEffect)
    }
}

/// A drill as the runner writes it. Only what the catalog decides on is a field; the rest is protobuf, so that it can evolve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillRunState {
    pub phase: DrillPhase,
    /// What the drill acts on, such as `region eu`. Two active drills cannot have the same target.
    pub target: String,
    /// The region whose full evacuation succeeded or, if the drill failed, whose proof it withdraws.
    pub proves: Option<RegionId>,
    /// The DrillSchedule that started the drill.
    pub schedule: Option<ObjectId>,
    /// The Raft term of the leader that last ran the drill.
    pub term: u64,
    /// An encoded `isthmus.admin.v1.DrillRun`.
    pub report: Vec<u8>,
    /// The monitor's state, for the next leader.
    pub checkpoint: Vec<u8>,
}

impl DrillRunState {
    /// The decoded report; empty if it is damaged.
    #[must_use]
    pub fn decode_report(&self) -> pb::DrillRun {
        pb::DrillRun::decode(self.report.as_slice()).unwrap_or_default()
    }
}

/// A stored drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillRunRecord {
    /// The revision of the last write, for compare-and-swap.
    pub revision: Revision,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub run: DrillRunState,
}
