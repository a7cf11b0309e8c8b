//! What a proxy tells the registry about unhealthy endpoints and gateways, for `isthmus why`. Deterministic, no I/O.
//!
//! The report is the list of strings in a heartbeat's `ejected` field: the IDs that the proxy avoids, followed by
//! `ID=CONDITION` entries. Registry nodes that do not know the second form find no such ID and ignore it.

mod figures;

use std::collections::BTreeMap;

#[doc(hidden)]
pub use self::figures::TierFigures;
use super::{DegradedCause, eject::FailureKind};

/// Why a proxy reports an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EndpointCondition {
    /// It is ejected.
    Ejected(FailureKind),
    /// Its tier is diverted and gets only probes.
    Diverted(DegradedCause),
    /// Its tier keeps its traffic, because the last trial found errors in the alternatives too.
    ErrorsEverywhere,
    /// Its tier has a confirmed symptom but keeps its traffic, because no other tier does better or there is none.
    Degraded(DegradedCause),
    /// Its tier gets no requests now, and the connections that would be ready for a failover cannot be opened.
    StandbyUnreachable,
}

impl EndpointCondition {
    /// Whether the proxy keeps traffic away from the endpoint.
    #[must_use]
    pub fn is_avoided(self) -> bool {
        match self {
            Self::Ejected(_) | Self::Diverted(_) => true,
            Self::ErrorsEverywhere | Self::Degraded(_) | Self::StandbyUnreachable => false,
        }
    }
}

/// The wire names of the conditions. Never change one.
const CONDITION_NAMES: [(EndpointCondition, &str); 14] = [
    (EndpointCondition::Ejected(FailureKind::Connect), "ejected-connect"),
    (EndpointCondition::Ejected(FailureKind::Lost), "ejected-lost"),
    (EndpointCondition::Ejected(FailureKind::Errors), "ejected-errors"),
    (
        EndpointCondition::Ejected(FailureKind::Unavailable),
        "ejected-unavailable",
    ),
    (EndpointCondition::Ejected(FailureKind::ErrorRate), "ejected-error-rate"),
    (EndpointCondition::Ejected(FailureKind::Stalled), "ejected-stalled"),
    (EndpointCondition::Diverted(DegradedCause::Errors), "diverted-errors"),
    (EndpointCondition::Diverted(DegradedCause::Slow), "diverted-slow"),
    (EndpointCondition::Diverted(DegradedCause::Stalled), "diverted-stalled"),
    (EndpointCondition::ErrorsEverywhere, "errors-everywhere"),
    (EndpointCondition::Degraded(DegradedCause::Errors), "degraded-errors"),
    (EndpointCondition::Degraded(DegradedCause::Slow), "degraded-slow"),
    (EndpointCondition::Degraded(DegradedCause::Stalled), "degraded-stalled"),
    (EndpointCondition::StandbyUnreachable, "standby-unreachable"),
];

/// One proxy's report, by endpoint or gateway ID. `None` means ejected for a cause that is not reported.
pub type HealthReport = BTreeMap<String, Option<EndpointCondition>>;

/// Returns the entries of a report. The plain IDs come first, so that truncating the list drops causes before IDs.
pub fn encode_health_report(report: &HealthReport) -> impl Iterator<Item = String> {
    let avoided = report
        .iter()
        .filter(|(_, condition)| condition.is_none_or(EndpointCondition::is_avoided));
    let conditions = report.iter().filter_map(|(id, condition)| {
        let (_, name) = CONDITION_NAMES.iter().find(|(known, _)| Some(*known) == *condition)?;
        Some(format!("{id}={name}"))
    });
    avoided.map(|(id, _)| id.clone()).chain(conditions)
}

/// Parses the entries of a report. Ignores conditions that a later release has added.
pub fn decode_health_report(entries: impl IntoIterator<Item = String>) -> HealthReport {
    let mut report = HealthReport::new();
    for entry in entries {
        let Some((id, name)) = entry.split_once('=') else {
            report.entry(entry).or_default();
            continue;
        };
        if let Some((condition, _)) = CONDITION_NAMES.iter().find(|(_, known)| *known == name) {
            report.insert(id.to_owned(), Some(*condition));
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_condition_survives_encoding() {
        let conditions = CONDITION_NAMES.iter().map(|(condition, _)| Some(*condition));
        for condition in conditions.chain([None]) {
            let report = HealthReport::from([("ep-1".to_owned(), condition)]);
            assert_eq!(decode_health_report(encode_health_report(&report)), report);
        }
    }

    #[test]
    fn older_registries_see_only_the_avoided_ids() {
        let stalled = EndpointCondition::Diverted(DegradedCause::Stalled);
        let report = HealthReport::from([
            ("ep-1".to_owned(), Some(stalled)),
            ("ep-2".to_owned(), Some(EndpointCondition::ErrorsEverywhere)),
            (
                "ep-3".to_owned(),
                Some(EndpointCondition::Degraded(DegradedCause::Slow)),
            ),
            ("gw-1".to_owned(), None),
        ]);
        let entries: Vec<_> = encode_health_report(&report).collect();
        assert_eq!(
            entries,
            [
                "ep-1",
                "gw-1",
                "ep-1=diverted-stalled",
                "ep-2=errors-everywhere",
                "ep-3=degraded-slow"
            ]
        );
    }

    #[test]
    fn unknown_conditions_are_ignored() {
        let report = decode_health_report(["ep-1", "ep-1=newer", "ep-2=newer"].map(str::to_owned));
        assert_eq!(report, HealthReport::from([("ep-1".to_owned(), None)]));
    }
}
