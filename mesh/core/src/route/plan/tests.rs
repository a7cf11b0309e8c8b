mod drills;
mod effects;
mod pod_readiness;
mod rollouts;
mod single_active;
mod topology_hints;

use std::time::Duration;

use super::*;
use crate::{
    model::{
        CatalogResource, CatalogUpdate, Cursor, GatewayId, Incarnation, Labels, Namespace, OverrideId, Protocol,
        RegionStatus, Revision, ServiceAccount, ServiceName, TrafficOverride, Zone,
    },
    route::{RouteExplanation, RouteTarget, SampleRequest, explain_routing},
    spiffe::{SpiffeId, TrustDomain},
};

const NOW: Timestamp = Timestamp(1_000_000);

fn parse_region(text: &str) -> RegionId {
    RegionId::parse(text).unwrap()
}

fn build_identity(text: &str) -> SpiffeId {
    let domain = TrustDomain::parse("td").unwrap();
    domain.workload_id(
        &Namespace::parse("shop").unwrap(),
        &ServiceAccount::parse(text).unwrap(),
    )
}

/// Builds an endpoint at `place`, written `region/zone`. Its cluster is named after the region.
fn build_endpoint(id: &str, place: &str) -> Endpoint {
    let (place, zone) = place.split_once('/').unwrap();
    Endpoint {
        id: EndpointId::parse(id).unwrap(),
        service: ServiceName::parse("pay.shop").unwrap(),
        locality: Locality {
            region: parse_region(place),
            zone: Zone::parse(zone).unwrap(),
        },
        cluster: ClusterId::parse(place).unwrap(),
        address: [10, 0, 0, 1].into(),
        inbound_port: 15006,
        state: EndpointState::Ready,
        weight: 100,
        capacity_rps: 0,
        labels: Labels::default(),
        identity: build_identity("pay"),
        ports: vec![80],
        unverified: false,
        hostname: String::new(),
        transport: crate::model::EndpointTransport::MutualTls,
    }
}

fn build_gateway(of: &str) -> CatalogResource {
    CatalogResource::Gateway(Gateway {
        id: GatewayId::parse(&format!("gw-{of}")).unwrap(),
        region: parse_region(of),
        cluster: ClusterId::parse(of).unwrap(),
        address: "192.0.2.1:15443".into(),
        state: EndpointState::Ready,
        identity: build_identity("gateway"),
    })
}

fn build_region_status(of: &str, millis: u64) -> CatalogResource {
    CatalogResource::Region(RegionStatus {
        region: parse_region(of),
        trust_domain: TrustDomain::parse(of).unwrap(),
        round_trip: Some(Duration::from_millis(millis)),
        heard_at: NOW,
        connected: false,
    })
}

/// Builds a failover drill's traffic override that expires at `until`.
fn build_drill(of: &str, percent: u8, until: i64) -> CatalogResource {
    CatalogResource::Override(TrafficOverride {
        id: OverrideId::parse("drill").unwrap(),
        region: parse_region(of),
        percent,
        expires_at: Timestamp(until),
        origin: parse_region(of),
        reason: String::new(),
    })
}

/// A routing scenario for a client in `eu/a`, with its health observations.
#[derive(Default)]
struct PlanScenario {
    endpoints: Vec<Endpoint>,
    other_resources: Vec<CatalogResource>,
    ejected: Vec<&'static str>,
    gateways: HealthState,
    ramp: Option<(&'static str, f64)>,
    fresh: Option<(&'static str, f64)>,
    held: Vec<&'static str>,
    steady: f64,
    prefer: Vec<RegionId>,
    region: Option<RegionId>,
}

impl HealthObservations for PlanScenario {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        let left = Duration::from_secs(3);
        let part = |case: &Option<(&str, f64)>| case.filter(|(other, _)| *other == id.as_str()).map(|(_, part)| part);
        if self.ejected.contains(&id.as_str()) {
            let fault = FailureKind::Connect;
            return HealthState::Out { left, fault };
        }
        if self.held.contains(&id.as_str()) {
            return HealthState::Held { left };
        }
        match (part(&self.ramp), part(&self.fresh)) {
            (Some(part), _) => HealthState::Ramp(part),
            (_, Some(part)) => HealthState::Fresh(part),
            (None, None) => HealthState::Up,
        }
    }

    fn gateway(&self, _: &crate::model::GatewayId) -> HealthState {
        self.gateways
    }

    fn steady_weight(&self, tier: &TierKey) -> f64 {
        if *tier == TierKey::Zone { self.steady } else { 0.0 }
    }
}

impl PlanScenario {
    fn with_endpoints(places: &[(&str, &str)]) -> Self {
        Self {
            endpoints: places.iter().map(|(id, place)| build_endpoint(id, place)).collect(),
            other_resources: vec![build_gateway("us"), build_gateway("ap")],
            ..Self::default()
        }
    }

    fn modify_endpoint(mut self, id: &str, change: impl Fn(&mut Endpoint)) -> Self {
        self.endpoints
            .iter_mut()
            .filter(|endpoint| endpoint.id.as_str() == id)
            .for_each(change);
        self
    }

    fn with_query<T>(&self, answer: impl Fn(&ServiceName, &RouteQuery<'_>) -> T) -> T {
        let service = ServiceName::parse("pay.shop").unwrap();
        let endpoints = self.endpoints.iter().cloned().map(CatalogResource::from);
        let define = CatalogResource::Service(crate::model::Service {
            name: service.clone(),
            ports: Vec::new(),
            virtual_ips: Vec::new(),
            origins: Vec::new(),
            created_at: NOW,
            conflict: String::new(),
            peer_ports: Vec::new(),
            headless: false,
            exported_to: crate::model::ExportAudience::Nobody,
        });
        let view = View::default().with_update(CatalogUpdate {
            region: parse_region("eu"),
            held: Cursor {
                incarnation: Incarnation(1),
                revision: Revision(1),
            },
            full: true,
            upserts: endpoints
                .chain(self.other_resources.iter().cloned())
                .chain([define])
                .collect(),
            removed: Vec::new(),
            committed_at: None,
        });
        let (_, entry) = view.service(&service).unwrap();
        let source = RouteSource {
            locality: Locality {
                region: parse_region("eu"),
                zone: Zone::parse("a").unwrap(),
            },
            cluster: ClusterId::parse("eu").unwrap(),
            client: ClientAttributes::default(),
        };
        let query = RouteQuery {
            view: &view,
            entry,
            port: 80,
            region: self.region.as_ref(),
            source: &source,
            subset: None,
            routed_from: None,
            prefer: &self.prefer,
            now: NOW,
        };
        answer(&service, &query)
    }

    fn plan(&self) -> FailoverPlan {
        self.with_query(|_, query| build_plan(query, self))
    }

    fn explain(&self) -> RouteExplanation {
        let question = SampleRequest::new("pay.shop", "", "", []).unwrap();
        self.with_query(|service, query| {
            let target = RouteTarget {
                service: service.clone(),
                port: query.port,
                protocol: Protocol::Http,
                region: query.region.cloned(),
                subset: None,
                routed_from: None,
            };
            explain_routing(query, &target, &question.attributes(), None, |_| self)
        })
    }

    /// Formats the candidates that receive traffic as `id percent`, in order.
    fn shares(&self) -> String {
        let plan = self.plan();
        let sum: f64 = plan.candidates().map(|candidate| candidate.percent).sum();
        assert!(
            plan.level == PlanAvailability::Nobody || (sum - 100.0).abs() < 1e-6,
            "{sum} %"
        );
        let shares = plan.candidates().filter(|candidate| candidate.percent > 0.0);
        let shares: Vec<_> = shares
            .map(|candidate| format!("{} {:.0}", candidate.endpoint.id, candidate.percent))
            .collect();
        shares.join(", ")
    }

    fn candidate_order(&self) -> String {
        let plan = self.plan();
        let ids: Vec<_> = plan
            .candidates()
            .map(|candidate| candidate.endpoint.id.to_string())
            .collect();
        ids.join(" ")
    }

    fn rank_reason(&self, id: &str) -> String {
        let explained = self.explain();
        let row = explained.rows.iter().find(|row| row.endpoint.as_str() == id);
        row.unwrap().reason.clone()
    }
}

const SPREAD: [(&str, &str); 5] = [
    ("z", "eu/a"),
    ("r", "eu/b"),
    ("u1", "us/a"),
    ("u2", "us/b"),
    ("p", "ap/a"),
];

#[test]
fn locality_tiers_are_ordered_nearest_first() {
    let case = PlanScenario::with_endpoints(&SPREAD);
    assert_eq!(case.shares(), "z 100");
    assert_eq!(
        case.candidate_order(),
        "z r p u1 u2",
        "peers by name where nothing is measured"
    );
    let mut measured = PlanScenario::with_endpoints(&SPREAD);
    measured
        .other_resources
        .extend([build_region_status("ap", 200), build_region_status("us", 90)]);
    assert_eq!(
        measured.candidate_order(),
        "z r u1 u2 p",
        "a broken federation stream changes nothing"
    );
    measured.prefer = vec![parse_region("ap")];
    assert_eq!(
        measured.candidate_order(),
        "z r p u1 u2",
        "the policy outranks the round trip"
    );
}

#[test]
fn excess_traffic_spills_to_next_tier() {
    let four = [
        ("a", "eu/a"),
        ("b", "eu/a"),
        ("c", "eu/a"),
        ("d", "eu/a"),
        ("u", "us/a"),
    ];
    let with_out = |out: &[&'static str]| {
        let mut case = PlanScenario::with_endpoints(&four);
        case.ejected = out.to_vec();
        case.shares()
    };
    assert_eq!(with_out(&[]), "a 25, b 25, c 25, d 25");
    assert_eq!(with_out(&["a"]), "b 33, c 33, d 33", "three quarters carry it all");
    assert_eq!(with_out(&["a", "b"]), "c 35, d 35, u 30");
    assert_eq!(with_out(&["a", "b", "c"]), "d 35, u 65");
    assert_eq!(with_out(&["a", "b", "c", "d"]), "u 100");
    assert_eq!(
        with_out(&["a", "b", "c", "d", "u"]),
        "a 25, b 25, c 25, d 25",
        "all out: tried anyway"
    );
}

#[test]
fn endpoint_state_determines_rank() {
    let case = |state| {
        PlanScenario::with_endpoints(&[("z", "eu/a"), ("u", "us/a")])
            .modify_endpoint("z", move |endpoint| endpoint.state = state)
    };
    for (state, order, reason) in [
        (EndpointState::Serving, "u z", "not ready"),
        (EndpointState::Unhealthy, "u z", "health check"),
        (EndpointState::Draining, "u", "draining"),
        (EndpointState::Maintenance, "u", "maintenance"),
    ] {
        let case = case(state);
        assert_eq!(
            (case.shares().as_str(), case.candidate_order().as_str()),
            ("u 100", order),
            "{state}"
        );
        assert!(
            case.rank_reason("z").contains(reason),
            "{state}: {}",
            case.rank_reason("z")
        );
    }
    let last = PlanScenario::with_endpoints(&[("z", "eu/a")])
        .modify_endpoint("z", |endpoint| endpoint.state = EndpointState::Unhealthy);
    assert_eq!(
        (last.plan().level, last.shares().as_str()),
        (PlanAvailability::LastResort, "z 100")
    );
    let nobody = PlanScenario::with_endpoints(&[("z", "eu/a")])
        .modify_endpoint("z", |endpoint| endpoint.state = EndpointState::Draining);
    assert_eq!(
        (nobody.plan().level, nobody.shares().as_str()),
        (PlanAvailability::Nobody, "")
    );
}

#[test]
fn unverified_endpoints_are_used_when_needed() {
    let all = PlanScenario::with_endpoints(&[("a", "eu/a"), ("b", "eu/a"), ("u", "us/a")])
        .modify_endpoint("a", |endpoint| endpoint.unverified = true)
        .modify_endpoint("b", |endpoint| endpoint.unverified = true);
    assert_eq!(all.shares(), "a 50, b 50");
    let four = [
        ("a", "eu/a"),
        ("b", "eu/a"),
        ("c", "eu/a"),
        ("d", "eu/a"),
        ("u", "us/a"),
    ];
    let one = PlanScenario::with_endpoints(&four).modify_endpoint("a", |endpoint| endpoint.unverified = true);
    assert_eq!(one.shares(), "b 33, c 33, d 33", "the verified ones suffice");
    let two = PlanScenario::with_endpoints(&four)
        .modify_endpoint("a", |endpoint| endpoint.unverified = true)
        .modify_endpoint("b", |endpoint| endpoint.unverified = true);
    assert_eq!(two.shares(), "a 25, b 25, c 25, d 25", "they do not");
}

#[test]
fn another_cluster_needs_a_gateway() {
    let mut without = PlanScenario::with_endpoints(&[("u", "us/a")]);
    without.other_resources.clear();
    assert_eq!(without.plan().level, PlanAvailability::Nobody);
    assert!(without.rank_reason("u").contains("no gateway into cluster us"));
    let mut out = PlanScenario::with_endpoints(&[("z", "eu/a"), ("u", "us/a"), ("p", "ap/a")]);
    let (left, fault) = (Duration::ZERO, FailureKind::Connect);
    (out.ejected, out.gateways) = (vec!["z"], HealthState::Out { left, fault });
    assert_eq!(out.plan().level, PlanAvailability::LastResort, "all ways are out");
    assert!(
        out.rank_reason("u")
            .contains("all gateways into cluster us are ejected")
    );
    let neighbour = PlanScenario::with_endpoints(&[("u", "us/a")]);
    assert_eq!(
        neighbour.plan().tiers[0].candidates[0].via,
        EndpointPath::Gateway(ClusterId::parse("us").unwrap())
    );
    // A second cluster in the local region is in a nearby locality tier, but is still reached through a gateway.
    let mut near = PlanScenario::with_endpoints(&[("n", "eu/a")])
        .modify_endpoint("n", |endpoint| endpoint.cluster = ClusterId::parse("us").unwrap());
    near.other_resources = vec![build_gateway("us")];
    let tier = &near.plan().tiers[0];
    assert_eq!(
        (&tier.key, tier.candidates[0].via == EndpointPath::Direct),
        (&TierKey::Zone, false)
    );
}

#[test]
fn failover_drill_shifts_traffic_until_it_expires() {
    let with = |percent, until| {
        let mut case = PlanScenario::with_endpoints(&[("z", "eu/a"), ("r", "eu/b"), ("u", "us/a")]);
        case.other_resources.push(build_drill("eu", percent, until));
        case
    };
    assert_eq!(with(100, NOW.0 + 1).shares(), "u 100");
    assert!(
        with(100, NOW.0 + 1)
            .explain()
            .verdict
            .contains("drill moves 100 % away")
    );
    assert_eq!(with(100, NOW.0).shares(), "z 100", "the drill has expired");
    assert_eq!(with(50, NOW.0 + 1).shares(), "z 50, u 50");
    let mut alone = PlanScenario::with_endpoints(&[("z", "eu/a")]);
    alone.other_resources.push(build_drill("eu", 100, NOW.0 + 1));
    assert_eq!(alone.shares(), "z 100", "nobody else can take it");
}

#[test]
fn recovering_endpoint_ramps_up_gradually() {
    let four = [
        ("a", "eu/a"),
        ("b", "eu/a"),
        ("c", "eu/a"),
        ("d", "eu/a"),
        ("u", "us/a"),
    ];
    let mut held = PlanScenario::with_endpoints(&[("z", "eu/a"), ("u", "us/a")]);
    held.held = vec!["z"];
    assert_eq!(
        (held.shares().as_str(), held.candidate_order().as_str()),
        ("u 100", "u z")
    );
    (held.held, held.gateways) = (vec![], HealthState::Held { left: Duration::ZERO });
    let is_held = |it: &RouteCandidate| matches!(it.reason, RankReason::Held(_));
    let behind_gateway: Vec<_> = held.plan().candidates().map(is_held).collect();
    assert_eq!(behind_gateway, [false, true]);
    let mut first = PlanScenario::with_endpoints(&[("a", "eu/a"), ("u", "us/a")]);
    first.steady = 400.0;
    assert_eq!(first.shares(), "a 35, u 65", "one of four is not the whole tier");
    let steady = 25.0;
    for step in 1..=10 {
        let part = f64::from(step) / 10.0;
        let mut case = PlanScenario::with_endpoints(&four);
        (case.ejected, case.ramp) = (vec!["b", "c", "d"], Some(("a", part)));
        let plan = case.plan();
        let most = plan
            .candidates()
            .filter(|candidate| candidate.tier == TierKey::Zone)
            .map(|c| c.percent);
        assert!(most.fold(0.0, f64::max) <= 1.5 * steady + 1e-9, "part {part}");
    }
    let mut fresh = PlanScenario::with_endpoints(&[("a", "eu/a"), ("b", "eu/a"), ("u", "us/a")]);
    fresh.fresh = Some(("b", 0.25));
    assert_eq!(
        fresh.shares(),
        "a 80, b 20",
        "slow start does not reduce the tier's share"
    );
}

#[test]
fn region_pinned_name_has_no_failover() {
    let mut case = PlanScenario::with_endpoints(&SPREAD);
    case.region = Some(parse_region("us"));
    assert_eq!(case.shares(), "u1 50, u2 50");
    case.ejected = vec!["u1", "u2"];
    assert_eq!(case.shares(), "u1 50, u2 50", "there is no failover");
    assert!(case.rank_reason("z").contains("region us only"));
}

#[test]
fn every_endpoint_is_explained_once() {
    let mut case = PlanScenario::with_endpoints(&SPREAD).modify_endpoint("p", |endpoint| endpoint.ports = vec![81]);
    case.ejected = vec!["z"];
    let explained = case.explain();
    assert_eq!(explained.rows.len(), SPREAD.len());
    assert!(case.rank_reason("p").contains("does not serve port 80"));
    assert!(
        case.rank_reason("z")
            .contains("ejected: connecting failed; next trial in 3 s")
    );
    assert!(
        explained.verdict.starts_with("from eu/a: same region 100 %"),
        "{}",
        explained.verdict
    );
    assert!(
        PlanScenario::with_endpoints(&[])
            .explain()
            .verdict
            .contains("has no endpoints")
    );
}
