//! A bounded log of recent events. Consecutive endpoint changes of a service are merged, so a rolling update is one
//! event, or none if the counts end up unchanged. Deterministic, no I/O.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    time::Duration,
};

use mesh::{
    identity::system::CONTROLLER_HOST,
    model::{Incarnation, RegionId, Revision, ServiceName, Timestamp},
};
use proto::admin::v1 as pb;
use serde::{Deserialize, Serialize};

/// Maximum events in each of the three queues; about 1.5 MB in total.
const EVENTS_MAX: usize = 2_000;
/// The kinds of the events about a service's health.
const HEALTH_KINDS: [&str; 9] = [
    "failover",
    "spill",
    "ejection",
    "failback",
    "failing",
    "degraded",
    "recovered",
    "removed",
    "removed-failing",
];
/// An event that affects more services is treated as affecting all.
const SERVICES_MAX: usize = 32;
/// Endpoint changes at most this far apart are merged.
const MERGE_GAP: Duration = Duration::from_secs(15);
/// Maximum duration of a merged event, so that a flapping service still produces events.
const MERGED_DURATION_MAX: Duration = Duration::from_secs(120);

/// One change in the region, as shown by `isthmus events`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ChangeEvent {
    /// Time of the first merged change; `until` is that of the last.
    pub(super) at: Timestamp,
    pub(super) until: Timestamp,
    pub(super) kind: Cow<'static, str>,
    pub(super) name: String,
    pub(super) what: EventDetail,
    pub(super) by: String,
    /// The affected services; empty means all.
    pub(super) services: Vec<ServiceName>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum EventDetail {
    Text(String),
    /// A change in a service's endpoint counts in one region.
    Endpoints {
        region: RegionId,
        before: EndpointCounts,
        after: EndpointCounts,
    },
}

crate::store::tags::tags!(EventDetail {
    0 => Text(text),
    1 => Endpoints { region, before, after },
});

/// Ready and total endpoint counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndpointCounts {
    pub(super) ready: usize,
    pub(super) all: usize,
}

impl fmt::Display for EndpointCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { all: 0, .. } => f.write_str("none"),
            Self { ready, all } => write!(f, "{ready} of {all}"),
        }
    }
}

impl fmt::Display for EventDetail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Endpoints { region, before, after } => write!(f, "{after} ready in {region}; before: {before}"),
        }
    }
}

impl ChangeEvent {
    fn endpoint_change(&self) -> Option<(&RegionId, EndpointCounts, EndpointCounts)> {
        match &self.what {
            EventDetail::Endpoints { region, before, after } => Some((region, *before, *after)),
            EventDetail::Text(_) => None,
        }
    }
}

/// Recent events in three separately bounded queues: operator actions, changes of health, and changes caused by
/// workloads or the controller. An incident or workload churn therefore cannot evict an operator's change.
#[derive(Clone, Debug, Default)]
pub(super) struct EventLog {
    operator_events: VecDeque<ChangeEvent>,
    health_events: VecDeque<ChangeEvent>,
    /// Events caused by workloads or the controller, by sequence number.
    caused: BTreeMap<u64, ChangeEvent>,
    /// The name and the sequence number of each event in `caused`, so that merging does not scan the events of other services.
    by_name: BTreeSet<(String, u64)>,
    /// The log is complete from this time on.
    pub(super) since: Timestamp,
    /// The last catalog revision processed.
    pub(super) cursor: (Incarnation, Revision),
    /// Whether the file on disk is up to date.
    pub(super) is_saved: bool,
}

impl EventLog {
    pub(super) fn put(&mut self, mut event: ChangeEvent) {
        if event.services.len() > SERVICES_MAX {
            event.services = Vec::new();
        }
        self.is_saved = false;
        let is_caused = ["endpoints", "service"].contains(&&*event.kind) || event.by == CONTROLLER_HOST;
        if is_caused && self.try_merge(&event) {
            return;
        }
        let dropped = if is_caused {
            self.push_automatic_event(event)
        } else {
            let queue = match HEALTH_KINDS.contains(&&*event.kind) {
                true => &mut self.health_events,
                false => &mut self.operator_events,
            };
            queue.push_back(event);
            (queue.len() > EVENTS_MAX).then(|| queue.pop_front()).flatten()
        };
        if let Some(oldest) = dropped {
            self.since = self.since.max(oldest.until);
        }
    }

    /// Returns the oldest event if it had to be dropped.
    fn push_automatic_event(&mut self, event: ChangeEvent) -> Option<ChangeEvent> {
        let number = self.caused.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_name.insert((event.name.clone(), number));
        self.caused.insert(number, event);
        let oldest = *self.caused.keys().next().filter(|_| self.caused.len() > EVENTS_MAX)?;
        self.remove_automatic_event(oldest)
    }

    fn remove_automatic_event(&mut self, number: u64) -> Option<ChangeEvent> {
        let event = self.caused.remove(&number)?;
        self.by_name.remove(&(event.name.clone(), number));
        Some(event)
    }

    /// Sequence numbers of the events about the resource `name`, newest first.
    fn sequence_numbers_for(&self, name: &str) -> impl Iterator<Item = u64> {
        let range = self.by_name.range((name.to_owned(), 0)..=(name.to_owned(), u64::MAX));
        range.rev().map(|(_, number)| *number)
    }

    /// Merges `event` into a recent endpoint event of the same service and region. Returns whether it did.
    fn try_merge(&mut self, event: &ChangeEvent) -> bool {
        let Some((of, _, newest)) = event.endpoint_change() else {
            return false;
        };
        let is_same = |other: &ChangeEvent| {
            let region = other.endpoint_change().map(|(region, ..)| region);
            let is_near = event.at.since(other.until) <= MERGE_GAP && event.at.since(other.at) <= MERGED_DURATION_MAX;
            region == Some(of) && is_near
        };
        let found = self
            .sequence_numbers_for(&event.name)
            .find(|number| is_same(&self.caused[number]));
        let Some((number, older)) = found.and_then(|number| Some((number, self.caused.get_mut(&number)?))) else {
            return false;
        };
        older.until = event.at;
        if let EventDetail::Endpoints { before, after, .. } = &mut older.what {
            *after = newest;
            if *before == newest {
                self.remove_automatic_event(number);
            }
        }
        true
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &ChangeEvent> {
        let changes = self.operator_events.iter().chain(self.caused.values());
        changes.chain(&self.health_events)
    }

    /// Events since `from` that affect `service`, oldest first.
    pub(super) fn list(&self, from: Timestamp, service: Option<&ServiceName>) -> Vec<pb::Event> {
        let concerns = |event: &&ChangeEvent| {
            let is_asked = |service| event.services.is_empty() || event.services.contains(service);
            event.until >= from && service.is_none_or(is_asked)
        };
        let to_proto = |event: &ChangeEvent| pb::Event {
            at_ms: event.at.0,
            kind: event.kind.to_string(),
            name: event.name.clone(),
            text: event.what.to_string(),
            by: event.by.clone(),
        };
        let mut shown: Vec<_> = self.all().filter(concerns).map(to_proto).collect();
        shown.sort_by_key(|event| event.at_ms);
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{measurements::events::describe::new_event, store::catalog::testing::parse_id};

    #[test]
    fn health_events_evict_no_others() {
        let mut log = EventLog::default();
        let event = |kind| new_event(kind, &"pay.shop", EventDetail::Text(String::new()), Timestamp(1));
        log.put(event("object"));
        log.put(event("service"));
        (0..EVENTS_MAX * 2).for_each(|_| log.put(event("failover")));
        let kinds: Vec<_> = log.all().map(|event| &*event.kind).collect();
        assert_eq!(kinds[..3], ["object", "service", "failover"]);
        assert_eq!(kinds.len(), EVENTS_MAX + 2);
    }

    #[test]
    fn merging_visits_only_the_events_of_one_service() {
        let mut log = EventLog::default();
        let event = |service: usize, before: usize, after: usize| {
            let [before, after] = [before, after].map(|all| EndpointCounts { all, ready: all });
            let region = parse_id("eu");
            new_event(
                "endpoints",
                &service,
                EventDetail::Endpoints { region, before, after },
                Timestamp(1),
            )
        };
        (0..=EVENTS_MAX).for_each(|service| log.put(event(service, 0, 1)));
        let candidates = |log: &EventLog| ["0", "1", "2"].map(|name| log.sequence_numbers_for(name).count());
        assert_eq!(candidates(&log), [0, 1, 1], "the oldest was dropped");
        log.put(event(1, 1, 2));
        log.put(event(2, 1, 0));
        assert_eq!(candidates(&log), [0, 1, 0], "one was merged, and one was undone");
        assert_eq!(log.by_name.len(), log.all().count());
    }
}
