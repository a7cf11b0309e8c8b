use super::*;
use crate::{
    model::RegionId,
    route::{EvidenceKinds, RampConfig, TierKey},
};

/// A client that sends one request per second to one endpoint in its zone, and has one alternative.
struct Client {
    controller: OutcomeController,
    tiers: [TierEvidence; 2],
    rate: f64,
    now: Duration,
}

fn local_endpoints() -> BTreeSet<EndpointId> {
    [EndpointId::parse("ep-eu").unwrap()].into()
}

impl Client {
    /// Starts after five successful requests.
    fn new() -> Self {
        let tier = |key, id| TierEvidence {
            has_share: key == TierKey::Zone,
            key,
            round_trip: Duration::ZERO,
            is_available: true,
            endpoints: vec![(EndpointId::parse(id).unwrap(), Vec::new())],
        };
        let us = TierKey::Peer(RegionId::parse("us").unwrap());
        let mut client = Self {
            controller: OutcomeController::default(),
            tiers: [tier(TierKey::Zone, "ep-eu"), tier(us, "ep-us")],
            rate: 1.0,
            now: Duration::ZERO,
        };
        for _ in 0..5 {
            client.send(0, AttemptOutcome::Succeeded);
            assert_eq!(client.tick(&local_endpoints()), Default::default());
        }
        client
    }

    fn send(&mut self, tier: usize, outcome: AttemptOutcome) {
        self.tiers[tier].endpoints[0].1.push(AttemptSample {
            started: self.now,
            latency: Duration::from_millis(5),
            outcome,
        });
    }

    fn tick(&mut self, shared: &BTreeSet<EndpointId>) -> (Vec<OutcomeEvent>, DiversionReport) {
        let config = OutcomeConfig {
            evidence: EvidenceKinds::default(),
            pace: RampConfig::default(),
        };
        self.now += Duration::from_secs(1);
        let mut report = DiversionReport::default();
        let mut events = self.controller.update(&self.tiers, self.rate, &config, self.now);
        let followed = self
            .controller
            .share_diversions(&self.tiers, self.rate, shared, &config, &mut report);
        events.extend(followed);
        (events, report)
    }
}

#[test]
fn quiet_client_follows_the_others_after_one_bad_request_and_returns_with_them() {
    for (outcome, cause) in [
        (AttemptOutcome::InFlight, DegradedCause::Stalled),
        (AttemptOutcome::Failed, DegradedCause::Errors),
    ] {
        let mut client = Client::new();
        client.send(0, outcome);
        let (events, report) = client.tick(&BTreeSet::new());
        assert_eq!((events, report.suspected), (vec![], local_endpoints()));
        let (events, _) = client.tick(&local_endpoints());
        assert_eq!(events, [OutcomeEvent::Diverted(TierKey::Zone, cause)]);
        for _ in 0..60 {
            let (events, report) = client.tick(&local_endpoints());
            assert_eq!((events, report.suspected), (vec![], local_endpoints()));
            assert!(report.diverted.is_empty(), "followers would confirm each other");
        }
        assert_eq!(client.tick(&BTreeSet::new()).0, [], "its last request failed");
        client.send(0, AttemptOutcome::Succeeded);
        let (events, _) = client.tick(&BTreeSet::new());
        assert_eq!(events, [OutcomeEvent::Restored(TierKey::Zone)]);
        assert_eq!(client.tick(&BTreeSet::new()), Default::default());
    }
}

#[test]
fn client_does_not_follow_if_it_is_busy_or_has_no_working_alternative() {
    let changes: [fn(&mut Client); 3] = [
        |client| client.send(1, AttemptOutcome::InFlight),
        |client| client.rate = 50.0,
        |client| client.tiers[1].is_available = false,
    ];
    for change in changes {
        let mut client = Client::new();
        change(&mut client);
        client.send(0, AttemptOutcome::Failed);
        assert_eq!(client.tick(&local_endpoints()).0, []);
    }
}

#[test]
fn own_diversion_is_shared_until_its_evidence_is_old() {
    let mut client = Client::new();
    let mut report = DiversionReport::default();
    for _ in 0..20 {
        client.send(0, AttemptOutcome::Failed);
        client.send(1, AttemptOutcome::Succeeded);
        report = client.tick(&BTreeSet::new()).1;
    }
    assert_eq!(report.diverted, local_endpoints());
    client.now += SHARING_TIME;
    assert_eq!(client.tick(&BTreeSet::new()).1, DiversionReport::default());
}
