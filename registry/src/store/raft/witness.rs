//! What a node knows about the logs of all members, and the votes that this permits.
//!
//! Raft assumes that a log never loses what it has acknowledged. A node cannot see that its whole disk went back to an
//! earlier state, so the members remember for each other which committed entries they have held.

use std::{collections::BTreeMap, time::Duration};

use mesh::runtime::clock;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::type_config::{LogId, Vote};

/// How long a restarted node waits for silent members before it votes without their reports.
const REPORT_WAIT: Duration = Duration::from_secs(5);

/// For each node, a committed entry that has been in its log. No intact log ever ends before it.
pub(crate) type HeldEntries = BTreeMap<u64, LogId>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    /// The end of the member's log.
    pub(crate) last: Option<LogId>,
    pub(crate) held: HeldEntries,
    /// It has disk space, and its clock has not jumped.
    pub(crate) can_lead: bool,
}

/// Lasts from a restart, or from the discovery of a loss, until the node has caught up with a leader.
struct Probation {
    since: Instant,
    is_rolled_back: bool,
    /// The end of the longest log of the others; `None` while one of them is silent.
    longest: Option<LogId>,
}

#[derive(Default)]
pub(crate) struct LogWitness {
    pub(super) held: HeldEntries,
    /// The last entry that each follower acknowledged to this node, and under which vote.
    acknowledged: BTreeMap<u64, (Vote, LogId)>,
    probation: Option<Probation>,
}

impl LogWitness {
    pub(super) fn record_held(&mut self, node: u64, entry: Option<LogId>) {
        if let Some(entry) = entry.max(self.held.get(&node).copied()) {
            self.held.insert(node, entry);
        }
    }

    pub(super) fn has_lost_entries(&self, node: u64, last: Option<LogId>) -> bool {
        last < self.held.get(&node).copied()
    }

    pub(super) fn record_acknowledged(&mut self, node: u64, vote: Vote, entry: Option<LogId>) {
        let is_outdated = self.acknowledged.get(&node).is_some_and(|(known, _)| *known > vote);
        if let Some(entry) = entry.max(self.acknowledged(node, vote)).filter(|_| !is_outdated) {
            self.acknowledged.insert(node, (vote, entry));
        }
    }

    pub(super) fn acknowledged(&self, node: u64, vote: Vote) -> Option<LogId> {
        let (known, entry) = self.acknowledged.get(&node)?;
        (*known == vote).then_some(*entry)
    }

    pub(super) fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.held.retain(|node, _| is_member(*node));
        self.acknowledged.retain(|node, _| is_member(*node));
    }

    pub(super) fn begin_probation(&mut self, is_rolled_back: bool) {
        self.probation = Some(Probation {
            since: clock::now(),
            is_rolled_back,
            longest: None,
        });
    }

    /// `age` is the time since this node last had all that a leader had committed.
    pub(super) fn end_probation_if_caught_up(&mut self, age: Option<Duration>) {
        self.probation
            .take_if(|it| age.is_some_and(|age| age < it.since.elapsed()));
    }

    pub(super) fn set_longest_log(&mut self, longest: Option<LogId>) {
        if let Some(probation) = &mut self.probation {
            probation.longest = longest;
        }
    }

    pub(super) fn is_rolled_back(&self) -> bool {
        self.probation.as_ref().is_some_and(|it| it.is_rolled_back)
    }

    /// Whether this node's vote may elect a candidate, itself included, whose log ends at `last`. What this node may have
    /// lost is in another member's log, so the longest of them all is safe.
    pub(super) fn may_elect(&self, last: Option<LogId>) -> bool {
        self.probation.as_ref().is_none_or(|it| {
            let has_waited = !it.is_rolled_back && it.since.elapsed() >= REPORT_WAIT;
            has_waited || it.longest.is_some() && last >= it.longest
        })
    }

    /// A node that went back has also forgotten the votes by which it would reject a deposed leader.
    pub(super) fn may_follow(&self, leader: Vote) -> bool {
        !self.is_rolled_back() || self.held.values().all(|entry| entry.leader_id <= leader.leader_id)
    }
}
