//! What TCP connections and long streams add to the verdict of a full evacuation. Deterministic, no I/O.

use std::collections::BTreeMap;

use super::{
    DrillJudgment, FAILED, NOTHING_TO_MOVE, SUCCEEDED, StatsByService, build_judgment, describe_pinned,
    describe_requests,
};
use crate::codes::VerdictCause;

/// The TCP connections and long streams at the end of a full evacuation. Empty for other drills.
#[derive(Clone, Debug, Default)]
pub struct StreamEvidence {
    /// The drill was to close them.
    pub drain: bool,
    /// Those still open to the evacuated endpoints, for each service that has any.
    pub open: BTreeMap<String, u64>,
    /// Those that the drain closed and that were reopened elsewhere.
    pub reopened: u64,
}

fn describe_connections(count: u64) -> String {
    format!("{count} connection{}", if count == 1 { "" } else { "s" })
}

impl StreamEvidence {
    /// Names the connections that stayed, and what to do about them. `None` if there are none.
    #[must_use]
    pub fn describe_open(&self) -> Option<String> {
        let count = Some(self.open.values().sum()).filter(|count| *count > 0)?;
        let services: Vec<_> = self.open.keys().map(String::as_str).collect();
        let advice = match self.drain {
            true => "a drain takes 5 s and needs another healthy endpoint",
            false => "add --drain to move TCP connections and long streams",
        };
        let (connections, services) = (describe_connections(count), describe_pinned(&services));
        Some(format!(
            "{connections} to {services} stayed on the evacuated endpoints; {advice}"
        ))
    }

    /// Reopened connections show that an evacuation worked, however few requests there were.
    pub(super) fn or_reopened(&self, judgment: DrillJudgment, stats: &StatsByService) -> DrillJudgment {
        if !self.drain || self.reopened == 0 || judgment.1.cause != VerdictCause::NoTraffic {
            return judgment;
        }
        let (connections, requests) = (describe_connections(self.reopened), describe_requests(stats.values()));
        build_judgment(
            SUCCEEDED,
            VerdictCause::None,
            format!("{connections} drained and reopened elsewhere, and {requests}"),
        )
    }

    /// Adds the connections that stayed.
    pub(super) fn amend(&self, (mut outcome, mut verdict): DrillJudgment) -> DrillJudgment {
        let Some(text) = self.describe_open() else {
            return (outcome, verdict);
        };
        if self.drain && outcome != FAILED {
            (outcome, verdict) = build_judgment(FAILED, VerdictCause::NotMoved, text);
            verdict.service = self.open.keys().next().cloned().unwrap_or_default();
        } else if verdict.text == NOTHING_TO_MOVE {
            verdict.text = text;
        } else {
            verdict.text = format!("{}; {text}", verdict.text);
        }
        verdict.open_streams = self.open.values().sum();
        (outcome, verdict)
    }
}
