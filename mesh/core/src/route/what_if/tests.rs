mod rules;

use std::collections::BTreeMap;

use proto::{
    admin::v1::{EndpointLoad, EndpointScope, Prediction},
    federation::v1::{CallerAccess, RegionForecast},
};
use serde_json::{Value, json};

use super::*;
use crate::{
    model::{CatalogResource, CatalogUpdate, EndpointState, Locality, RegionId, Timestamp},
    route::{
        ClientAttributes, RouteSource,
        failover::fixture::{REGIONS, TestMesh, build_update, peer_region},
    },
    spiffe::{SpiffeId, TrustDomain},
    view::View,
};

/// The regions eu, us and ap, asked from eu. All objects of `mesh` belong to eu.
#[derive(Clone)]
struct TestWorld {
    mesh: TestMesh,
    /// The region of each client, the region that serves it now, and its rate.
    clients: Vec<(&'static str, &'static str, f64)>,
    loads: Vec<(&'static str, EndpointLoad)>,
    /// The health report of a proxy in each region.
    reports: Vec<(&'static str, &'static str)>,
    /// The first region does not see the endpoints of the second.
    hidden: Option<(&'static str, &'static str)>,
    silent: Option<&'static str>,
    ingresses: Vec<IngressRoutes>,
}

fn world(endpoints: &str) -> TestWorld {
    let mut mesh = TestMesh::new(endpoints);
    mesh.resources.extend(peer_region("eu", 40));
    for endpoint in &mut mesh.endpoints {
        let identity = format!("spiffe://{}/ns/shop/sa/pay", endpoint.locality.region);
        endpoint.identity = SpiffeId::parse(&identity).unwrap();
    }
    TestWorld {
        mesh,
        clients: Vec::new(),
        loads: Vec::new(),
        reports: Vec::new(),
        hidden: None,
        silent: None,
        ingresses: Vec::new(),
    }
}

impl TestWorld {
    fn client(mut self, region: &'static str, rps: f64) -> Self {
        self.clients.push((region, region, rps));
        self
    }

    /// Declares the capacity of each endpoint, in order.
    fn declare(mut self, capacities: &[u32]) -> Self {
        for (endpoint, capacity) in self.mesh.endpoints.iter_mut().zip(capacities) {
            endpoint.capacity_rps = *capacity;
        }
        self
    }

    fn measure(mut self, id: &'static str, requests_per_second: f64, peak_rps: f64, capacity_rps: f64) -> Self {
        let load = EndpointLoad {
            requests_per_second,
            peak_rps,
            capacity_rps,
            ..EndpointLoad::default()
        };
        self.loads.push((id, load));
        self
    }

    fn report(mut self, region: &'static str, entry: &'static str) -> Self {
        self.reports.push((region, entry));
        self
    }

    fn policy(self, spec: &Value) -> Self {
        self.with(|it| it.mesh = it.mesh.clone().policy("shop", spec))
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn view(&self, region: &str) -> View {
        let endpoints = self.mesh.endpoints.iter();
        let visible = endpoints.filter(|it| self.hidden != Some((region, it.locality.region.as_str())));
        let resources = visible.cloned().map(CatalogResource::from);
        View::default().with_update(CatalogUpdate {
            region: region.parse().unwrap(),
            ..build_update(resources.chain(self.mesh.resources.iter().cloned()).collect())
        })
    }

    fn forecast(&self, region: &str, scenario: &Scenario) -> RegionForecast {
        let own: RegionId = region.parse().unwrap();
        let source = RouteSource {
            locality: Locality {
                region: own.clone(),
                zone: "a".parse().unwrap(),
            },
            cluster: region.parse().unwrap(),
            client: ClientAttributes::default(),
        };
        let clients = self.clients.iter().filter(|client| client.0 == region);
        let clients = clients.map(|(_, served_by, rps)| ClientDemand {
            source: source.clone(),
            caller: "shop/web".to_owned(),
            current_rps: [((*served_by).to_owned(), *rps)].into(),
        });
        let loads = self.loads.iter().filter(|(id, _)| id.starts_with(region));
        let reports = self.reports.iter().filter(|report| report.0 == region);
        let mut faults = ObservedFaults::default();
        faults.add_report(reports.map(|report| report.1.to_owned()));
        let inputs = ForecastInputs {
            view: self.view(region),
            scenario: scenario.clone(),
            faults,
            clients: [("pay.shop".parse().unwrap(), clients.collect())].into(),
            loads: loads.map(|(id, load)| (id.parse().unwrap(), load.clone())).collect(),
            idle_client: source,
            now: Timestamp(0),
        };
        let (mut forecast, checks) = forecast_with_ingresses(&inputs, &self.ingresses, |_| true);
        let answers = REGIONS.into_iter().filter(|it| Some(*it) != self.silent).map(|it| {
            let domain = TrustDomain::parse(region).unwrap();
            let verdicts = evaluate_access(&self.view(it), scenario, &domain, &[ask("shop/web")], |_| true);
            (it.parse().unwrap(), verdicts)
        });
        add_denials(&mut forecast, &own, &checks, &answers.collect());
        forecast
    }

    /// `scope` is `REGION[/ZONE] [PERCENT]`.
    fn predict(&self, scope: &str) -> Prediction {
        let (place, percent) = scope.split_once(' ').unwrap_or((scope, ""));
        let (region, zone) = place.split_once('/').unwrap_or((place, ""));
        let scenario = Scenario {
            scope: EndpointScope {
                region: region.to_owned(),
                zone: zone.to_owned(),
                ..EndpointScope::default()
            },
            evacuated_percent: percent.parse().ok(),
        };
        let regions = REGIONS.into_iter().filter(|it| Some(*it) != self.silent);
        let forecasts: BTreeMap<_, _> = regions
            .map(|it| (it.parse().unwrap(), self.forecast(it, &scenario)))
            .collect();
        combine_forecasts(&scenario, &"eu".parse().unwrap(), &forecasts)
    }

    /// Formats the rates, then the problems. `!` marks one that blocks.
    fn summarize(&self, scope: &str) -> String {
        let service = self.predict(scope).services.remove(0);
        let regions = service.regions.iter().map(|it| {
            let region = if it.region.is_empty() { "lost" } else { &it.region };
            format!("{region} {:.0}", it.requests_per_second)
        });
        let problems = service.problems.iter();
        let problems = problems.map(|it| format!("{}{} {}", it.cause, if it.blocks { "!" } else { "" }, it.region));
        regions.chain(problems).collect::<Vec<_>>().join(", ")
    }
}

fn ask(caller: &str) -> CallerAccess {
    CallerAccess {
        service: "pay.shop".to_owned(),
        caller: caller.to_owned(),
        verdict: String::new(),
    }
}

/// 60 requests per second in eu, with ample capacity everywhere.
fn roomy(endpoints: &str) -> TestWorld {
    world(endpoints).declare(&[1_000; 4]).client("eu", 60.0)
}

fn two() -> TestWorld {
    roomy("eu-a us-a")
}

fn three() -> TestWorld {
    roomy("eu-a us-a ap-a")
}

#[track_caller]
fn check(table: Vec<(TestWorld, &str, &str)>) {
    for (row, (world, scope, expected)) in table.into_iter().enumerate() {
        assert_eq!(world.summarize(scope), expected, "row {row}");
    }
}

#[test]
fn shares_follow_policies_drills_and_health() {
    let drill = |region, percent| three().with(|it| it.mesh = it.mesh.clone().drill(region, percent));
    let failover = json!({"failover": [{"from": "eu", "to": "ap"}]});
    let by_rule = three().with(|it| it.mesh = it.mesh.clone().locality_lb(&failover));
    let limited = || three().policy(&json!({"maxRemotePercent": 20}));
    check(vec![
        (three(), "eu", "us 60"),
        (three(), "eu 100", "us 60"),
        (three(), "eu 25", "eu 45, us 15"),
        (three(), "us", "eu 60"),
        (roomy("eu-a eu-b us-a"), "eu/a", "eu 60"),
        (roomy("eu-a eu-b us-a"), "eu/a 100", "eu 60"),
        (drill("eu", 25), "eu 25", "eu 45, us 15"),
        (drill("us", 100), "eu 100", "ap 60"),
        (three().report("eu", "us-a"), "eu", "ap 60"),
        (by_rule, "eu", "ap 60"),
        (three().policy(&json!({"deniedRegions": ["us"]})), "eu", "ap 60"),
        (
            three().policy(&json!({"weights": {"us": 3, "ap": 1}})),
            "eu",
            "us 45, ap 15",
        ),
        (limited(), "eu 100", "eu 48, us 12, partial eu"),
        (limited(), "eu", "us 60"),
        // The policies of eu do not govern the clients in us.
        (
            two().policy(&json!({"localOnly": true})).client("us", 5.0),
            "us",
            "eu 65",
        ),
    ]);
}

#[test]
fn excess_spills_over_and_what_fits_nowhere_is_an_overload() {
    let learned = || three().declare(&[0, 0, 1_000]).measure("us-a", 0.0, 25.0, 25.0);
    let unknown = |peak| two().declare(&[0, 0]).measure("us-a", 0.0, peak, 0.0);
    let no_spillover = json!({"evidence": {"capacity": false}});
    check(vec![
        (two().declare(&[0, 10]), "eu 100", "us 60, overloaded! us"),
        (three().declare(&[0, 10, 1_000]), "eu", "ap 50, us 10"),
        (three().declare(&[0, 10, 20]), "eu", "us 40, ap 20, overloaded! us"),
        (learned(), "eu", "ap 35, us 25"),
        (learned().policy(&no_spillover), "eu", "us 60, overloaded! us"),
        // us serves its own clients first, so those of eu spill over, and may not use ap.
        (
            three()
                .declare(&[0, 70, 1_000])
                .client("us", 40.0)
                .policy(&json!({"deniedRegions": ["ap"]})),
            "eu",
            "us 100, overloaded! us",
        ),
        (
            three().declare(&[0, 70, 1_000]).client("us", 40.0),
            "eu",
            "us 70, ap 30",
        ),
        // Requests of clients that report nothing take capacity too.
        (
            three().declare(&[0, 70, 1_000]).measure("us-a", 40.0, 40.0, 70.0),
            "eu",
            "us 70, ap 30",
        ),
        (
            roomy("eu-a eu-b us-a").declare(&[60, 20, 1_000]),
            "eu/a",
            "us 40, eu 20",
        ),
        (unknown(10.0), "eu", "us 60, unproven us"),
        (unknown(50.0), "eu", "us 60"),
    ]);
}

#[test]
fn problems_say_why_no_endpoint_would_take_over() {
    let change_remote = |change: fn(&mut Endpoint)| two().with(|it| change(&mut it.mesh.endpoints[1]));
    let idle = |world: TestWorld| world.with(|it| it.clients.clear());
    let local_only = || two().policy(&json!({"localOnly": true}));
    let evacuated = two().with(|it| it.mesh = it.mesh.clone().drill("us", 100));
    check(vec![
        (roomy("eu-a"), "eu", "lost 60, no-endpoint! eu"),
        (roomy("eu-a"), "eu 100", "eu 60, no-endpoint! eu"),
        (
            change_remote(|it| it.state = EndpointState::Unhealthy),
            "eu",
            "lost 60, no-endpoint! eu",
        ),
        (
            change_remote(|it| it.ports = vec![81]),
            "eu",
            "lost 60, no-endpoint! eu",
        ),
        // The ID of the only gateway is "us".
        (two().report("eu", "us"), "eu", "lost 60, unreachable! us"),
        (two().report("eu", "us"), "eu 100", "eu 60, unreachable! us"),
        (roomy("eu-a sa-a"), "eu", "lost 60, unreachable! sa"),
        (local_only(), "eu", "lost 60, residency! eu"),
        (evacuated, "eu 100", "eu 60, partial! eu"),
        (
            two().with(|it| it.hidden = Some(("eu", "us"))),
            "eu",
            "lost 60, not-exported! us",
        ),
        // Only the proxies in us have seen its application hang.
        (two().report("us", "us-a=diverted-stalled"), "eu", "us 60, failing! us"),
        (three().report("us", "us-a=diverted-stalled"), "eu", "ap 60"),
        (two().report("eu", "us-a=diverted-errors"), "eu", "us 60, failing! us"),
        (idle(roomy("eu-a")), "eu 100", "no-endpoint! eu"),
        (idle(local_only()), "eu 100", "residency eu"),
        (idle(two().report("eu", "us")), "eu 100", "unreachable! us"),
        (
            idle(roomy("us-a")).with(|it| it.silent = Some("us")),
            "us 100",
            "no-endpoint! eu",
        ),
        (idle(two()), "eu 100", ""),
    ]);
}

#[test]
fn service_that_a_policy_keeps_blocks_an_outage_but_no_drill() {
    for policy in [json!({"localOnly": true}), json!({"allowedRegions": ["eu"]})] {
        for endpoints in ["eu-a us-a", "eu-a"] {
            let world = roomy(endpoints).policy(&policy);
            assert_eq!(world.summarize("eu 100"), "eu 60, residency eu");
            assert_eq!(world.summarize("eu"), "lost 60, residency! eu");
            assert_eq!(list_pinned(Some(&world.predict("eu 100"))), ["pay.shop"]);
        }
    }
    let undeployed = roomy("eu-a").policy(&json!({"allowedRegions": ["eu", "us"]}));
    let service = undeployed.predict("eu 100").services.remove(0);
    assert!(!is_pinned(&service) && service.problems[0].blocks);
    assert!(
        service.problems[0]
            .text
            .contains("a FailoverPolicy can declare it local")
    );
}

#[test]
fn egress_gateway_blocks_no_drill() {
    let world = roomy("eu-a").with(|it| it.mesh.endpoints[0].ports = [crate::route::EGRESS_GATEWAY_PORT].into());
    assert_eq!(list_pinned(Some(&world.predict("eu 100"))), ["pay.shop"]);
}

#[test]
fn steady_load_of_local_and_remote_clients_is_fully_reported() {
    for inbound in [80.0, 100.0, 120.0] {
        let world = two().with(|it| it.clients.push(("us", "eu", 40.0)));
        let missing = world.measure("eu-a", inbound, inbound, 0.0).predict("eu 100").missing;
        assert!(missing.is_empty(), "{missing:?}");
    }
}

#[test]
fn scope_that_is_dead_already_blocks_nothing() {
    let service = roomy("us-a").report("eu", "us").with(|it| it.silent = Some("us"));
    assert!(is_already_unserved(&service.predict("us").services[0]));
    assert!(!is_already_unserved(&roomy("eu-a").predict("eu").services[0]));
    let problems = service.predict("us 100").services.remove(0).problems;
    assert_eq!(problems.len(), 1);
    assert!(problems[0].text.starts_with("already the case: ") && !problems[0].blocks);
    assert_eq!(two().report("eu", "eu-a").summarize("eu 100"), "us 60");
}

#[test]
fn denials_are_predicted_only_where_requests_would_go() {
    let allow = |world: TestWorld, rule: Value| {
        let spec = json!({"rules": [rule]});
        world.with(|it| {
            it.mesh = it
                .mesh
                .clone()
                .object("security.istio.io", "AuthorizationPolicy", "shop", &spec)
        })
    };
    let from = |principal: &str| json!({"from": [{"source": {"principals": [principal]}}]});
    let in_us = |endpoints| world(endpoints).declare(&[1_000; 3]).client("us", 60.0);
    let local_web = || from("cluster.local/ns/shop/sa/web");
    let gets = json!({"to": [{"operation": {"methods": ["GET"]}}]});
    let in_ap = |capacity| {
        world("ap-a ap-b eu-a")
            .declare(&[100, capacity, 100])
            .client("ap", 60.0)
    };
    check(vec![
        (allow(in_us("eu-a us-a"), local_web()), "us", "eu 60, denied! eu"),
        (allow(in_us("eu-a us-a"), from("us/ns/shop/sa/web")), "us", "eu 60"),
        (
            allow(in_us("eu-a us-a"), from("us/ns/shop/sa/other")),
            "us",
            "eu 60, denied! eu",
        ),
        (allow(in_us("eu-a us-a"), gets), "us", "eu 60, denied eu"),
        (allow(in_ap(100), local_web()), "ap/a", "ap 60"),
        (allow(in_ap(40), local_web()), "ap/a", "ap 40, eu 20, denied! eu"),
    ]);
    let prediction = allow(in_us("eu-a us-a"), local_web()).predict("us");
    let text = &prediction.services[0].problems[0].text;
    assert!(text.contains("shop/web of us") && text.contains("`isthmus peer same-mesh us` in eu"));
}

#[test]
fn silent_regions_and_unreported_clients_are_missing() {
    assert!(two().predict("eu").missing.is_empty());
    let silent = two().with(|it| it.silent = Some("us")).predict("eu");
    assert_eq!(
        silent.missing,
        ["us did not say whether its policies admit the clients in eu"]
    );
    let unreported = two().measure("eu-a", 200.0, 200.0, 0.0).predict("eu");
    assert!(unreported.missing[0].contains("pay.shop come from clients that report no traffic"));
}

#[test]
fn access_is_evaluated_only_for_included_services_and_the_askers_accounts() {
    let scenario = Scenario::from_request(&WhatIfRequest::default());
    let (view, domain) = (two().view("eu"), TrustDomain::parse("us").unwrap());
    let asked = ["shop/web", "spiffe://ap/ns/shop/sa/web", "none"].map(ask);
    let verdicts = evaluate_access(&view, &scenario, &domain, &asked, |_| true);
    let verdicts: Vec<_> = verdicts.iter().map(|it| (&*it.caller, &*it.verdict)).collect();
    assert_eq!(verdicts, [("shop/web", "allowed")]);
    assert_eq!(evaluate_access(&view, &scenario, &domain, &asked, |_| false), []);
}
