//! Tracks the interests (sets of subscribed resources) sent on a watch stream, and the one for which the catalog view
//! is complete. Deterministic, no I/O.

use super::WatchInterest;
use crate::model::EndpointCoverage;

/// A delta may have omitted resources that this subscriber lacks, so a snapshot is needed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SnapshotNeeded;

/// The parameters for opening a watch stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WatchStreamParams {
    /// The sequence number of the first watch interest sent on the stream.
    pub(super) sequence: u64,
    /// Whether to ask for a delta from the catalog view's current revision instead of a snapshot.
    pub(super) resumes: bool,
    /// The watch interest that the current catalog view was built for, if it differs from the new one.
    pub(super) previous_interest: Option<WatchInterest>,
}

/// Uses sequence numbers to tell which watch interest each registry update was made for.
#[derive(Debug, Default)]
pub(super) struct InterestTracker {
    last_sequence: u64,
    newest: WatchInterest,
    /// The sequence number of a watch interest that the registry has not confirmed yet. At most one is in flight, so
    /// that further changes are batched.
    outstanding: Option<u64>,
    /// The sequence number of the last watch interest confirmed on this stream, or 0 if the registry does not support
    /// sequence numbers.
    confirmed: u64,
    complete_for: Option<WatchInterest>,
    coverage: EndpointCoverage,
}

impl InterestTracker {
    /// `complete_for` is the watch interest for which the catalog view cached on disk is complete.
    pub(super) fn new(complete_for: Option<WatchInterest>) -> Self {
        Self {
            coverage: complete_for
                .as_ref()
                .map(WatchInterest::endpoint_coverage)
                .unwrap_or_default(),
            complete_for,
            ..Self::default()
        }
    }

    /// Returns the watch interest for which the published catalog view is complete, or `None` if a snapshot is needed.
    pub(super) fn satisfied_interest(&self) -> Option<&WatchInterest> {
        self.complete_for.as_ref()
    }

    /// Returns the services whose endpoints are included as of the latest registry update.
    pub(super) fn endpoint_coverage(&self) -> EndpointCoverage {
        self.coverage.clone()
    }

    /// Marks the catalog view as unusable for deltas, which forces a snapshot.
    pub(super) fn invalidate(&mut self) {
        self.complete_for = None;
    }

    /// Records that a new watch stream subscribes to `interest`, and returns the parameters for opening it.
    pub(super) fn open_stream(&mut self, interest: WatchInterest) -> WatchStreamParams {
        let (resumes, view_interest) = match &self.complete_for {
            Some(before) if *before == interest => (true, None),
            // A view that an older release saved lacks the endpoints without a proxy, and a delta would not add them.
            Some(before) if before.direct_endpoints != interest.direct_endpoints => (false, None),
            // A delta would not remove the objects that the new interest leaves out.
            Some(before) if before.sidecar_namespace != interest.sidecar_namespace => (false, None),
            // A catalog view of all resources already covers an on-demand interest, so resume from it. Unwanted
            // endpoints are dropped locally.
            Some(before) if interest.names && before.everything => (true, None),
            Some(before) if interest.names && before.names => (true, Some(before.clone())),
            _ => (false, None),
        };
        self.confirmed = 0;
        WatchStreamParams {
            sequence: self.record_sent(interest),
            resumes,
            previous_interest: view_interest,
        }
    }

    /// Whether another watch interest may be sent, which requires that the previous one was confirmed.
    pub(super) fn can_send_interest(&self) -> bool {
        self.outstanding.is_none()
    }

    /// Records a new watch interest on the current stream and returns its sequence number.
    pub(super) fn change_interest(&mut self, interest: WatchInterest) -> u64 {
        if self.confirmed == 0 && !interest.names {
            // An older registry does not say which update covers the new watch interest, so the next stream must start
            // from a snapshot.
            self.complete_for = None;
        }
        self.record_sent(interest)
    }

    fn record_sent(&mut self, interest: WatchInterest) -> u64 {
        self.last_sequence += 1;
        self.outstanding = Some(self.last_sequence);
        self.newest = interest;
        self.last_sequence
    }

    /// Records a fully received update for the watch interest with the sequence number `made_for`. Returns whether it
    /// confirms a new interest.
    pub(super) fn on_update(&mut self, made_for: u64, full: bool) -> Result<bool, SnapshotNeeded> {
        if made_for == 0 {
            return self.on_legacy_update(full);
        }
        if self.outstanding == Some(made_for) {
            self.outstanding = None;
            self.confirmed = made_for;
            self.coverage = self.newest.endpoint_coverage();
            self.complete_for = Some(self.newest.clone());
            return Ok(true);
        }
        if made_for == self.confirmed {
            return Ok(false);
        }
        self.complete_for = None;
        Err(SnapshotNeeded)
    }

    /// Handles an update from an older registry, which supports neither sequence numbers nor on-demand endpoints and
    /// sends all resources instead.
    fn on_legacy_update(&mut self, full: bool) -> Result<bool, SnapshotNeeded> {
        self.outstanding = None;
        let view_interest = if self.newest.names {
            WatchInterest::everything()
        } else {
            self.newest.clone()
        };
        if full {
            self.coverage = EndpointCoverage::All;
            self.complete_for = Some(view_interest);
            return Ok(true);
        }
        if self.newest.names && self.complete_for.as_ref() != Some(&view_interest) {
            self.complete_for = None;
            return Err(SnapshotNeeded);
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ServiceName;

    fn build_on_demand_interest(services: &[&str]) -> WatchInterest {
        WatchInterest::on_demand(services.iter().map(|name| ServiceName::parse(name).unwrap()).collect())
    }

    fn build_stream_params(sequence: u64, resumes: bool, view_interest: Option<WatchInterest>) -> WatchStreamParams {
        WatchStreamParams {
            sequence,
            resumes,
            previous_interest: view_interest,
        }
    }

    #[test]
    fn update_with_matching_sequence_confirms_watch_interest() {
        let mut tracker = InterestTracker::new(None);
        assert_eq!(
            tracker.open_stream(build_on_demand_interest(&[])),
            build_stream_params(1, false, None)
        );
        assert!(!tracker.can_send_interest());
        assert_eq!(tracker.on_update(1, true), Ok(true));
        assert_eq!(tracker.change_interest(build_on_demand_interest(&["pay.shop"])), 2);
        assert_eq!(
            tracker.on_update(1, false),
            Ok(false),
            "the update predates the new interest"
        );
        assert_eq!(tracker.satisfied_interest(), Some(&build_on_demand_interest(&[])));
        assert!(!tracker.can_send_interest());
        assert_eq!(tracker.on_update(2, false), Ok(true));
        assert_eq!(
            tracker.endpoint_coverage(),
            build_on_demand_interest(&["pay.shop"]).endpoint_coverage()
        );
        assert_eq!(tracker.on_update(7, false), Err(SnapshotNeeded), "never asked for");
        assert_eq!(tracker.satisfied_interest(), None);
    }

    #[test]
    fn view_saved_without_direct_endpoints_is_replaced_by_a_snapshot() {
        let interest = build_on_demand_interest(&["pay.shop"]);
        let mut tracker = InterestTracker::new(Some(WatchInterest {
            direct_endpoints: false,
            ..interest.clone()
        }));
        assert_eq!(tracker.open_stream(interest), build_stream_params(1, false, None));
    }

    #[test]
    fn new_stream_resumes_with_previous_interest() {
        let mut tracker = InterestTracker::new(Some(build_on_demand_interest(&["pay.shop"])));
        assert_eq!(
            tracker.open_stream(build_on_demand_interest(&["pay.shop"])),
            build_stream_params(1, true, None)
        );
        let both = build_on_demand_interest(&["cart.shop", "pay.shop"]);
        assert_eq!(
            tracker.open_stream(both.clone()),
            build_stream_params(2, true, Some(build_on_demand_interest(&["pay.shop"])))
        );
        assert_eq!(tracker.on_update(2, false), Ok(true));
        assert_eq!(
            tracker.open_stream(WatchInterest::everything()),
            build_stream_params(3, false, None)
        );
        let mut tracker = InterestTracker::new(Some(WatchInterest::everything()));
        assert_eq!(tracker.open_stream(both), build_stream_params(1, true, None));
    }

    #[test]
    fn legacy_registry_deltas_require_full_view() {
        let mut tracker = InterestTracker::new(Some(build_on_demand_interest(&["pay.shop"])));
        tracker.open_stream(build_on_demand_interest(&["pay.shop"]));
        assert_eq!(
            tracker.on_update(0, false),
            Err(SnapshotNeeded),
            "it left out what is not held"
        );
        assert_eq!(
            tracker.open_stream(build_on_demand_interest(&["pay.shop"])),
            build_stream_params(2, false, None)
        );
        assert_eq!(tracker.on_update(0, true), Ok(true));
        assert_eq!(tracker.endpoint_coverage(), EndpointCoverage::All);
        assert_eq!(tracker.on_update(0, false), Ok(false));
        assert_eq!(
            tracker.open_stream(build_on_demand_interest(&["pay.shop"])),
            build_stream_params(3, true, None)
        );
        assert_eq!(tracker.on_update(3, false), Ok(true), "the registry was upgraded");
    }
}
