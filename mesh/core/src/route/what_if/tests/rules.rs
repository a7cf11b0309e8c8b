//! Tests of predictions under route rules and rollouts.

use super::*;
use crate::route::RouteTable;

impl TestWorld {
    fn istio(self, kind: &str, spec: &Value) -> Self {
        self.with(|it| it.mesh = it.mesh.clone().object("networking.istio.io", kind, "shop", spec))
    }

    /// Adds subsets for both versions of `pay.shop`, and a VirtualService for `host`.
    fn routes(self, host: &str, rules: &Value) -> Self {
        let subsets = ["v1", "v2"].map(|name| json!({"name": name, "labels": {"version": name}}));
        self.istio("DestinationRule", &json!({"host": "pay", "subsets": subsets}))
            .istio("VirtualService", &json!({"hosts": [host], "http": rules}))
    }

    fn first_problem(&self, scope: &str) -> String {
        self.predict(scope).services.remove(0).problems.remove(0).text
    }
}

fn to(subset: &str, weight: u32) -> Value {
    json!({"destination": {"host": "pay", "subset": subset}, "weight": weight})
}

fn canary() -> TestWorld {
    roomy("eu-a-v1 eu-a-v2 us-a-v1")
}

#[test]
fn each_destination_of_the_routes_must_fail_over() {
    let only = |subset| json!([{"route": [to(subset, 1)]}]);
    let split = json!([{"route": [to("v1", 75), to("v2", 25)]}]);
    let when = |test: Value| json!([{"match": [test], "route": [to("v2", 1)]}, {"route": [to("v1", 1)]}]);
    let testers = || when(json!({"headers": {"x-test": {"exact": "1"}}}));
    let by_label = || when(json!({"sourceLabels": {"app": "report"}}));
    let idle = |world: TestWorld| world.with(|it| it.clients.clear());
    check(vec![
        (canary().routes("pay", &only("v1")), "eu", "us 60"),
        (canary().routes("pay", &only("v2")), "eu", "lost 60, no-endpoint! eu"),
        (canary().routes("pay", &only("v2")), "eu 100", "eu 60, no-endpoint! eu"),
        (canary().routes("pay", &split), "eu", "us 45, lost 15, no-endpoint! eu"),
        (canary().routes("pay", &testers()), "eu", "us 60, no-endpoint! eu"),
        (roomy("eu-a-v1 us-a-v1").routes("pay", &testers()), "eu", "us 60"),
        (canary().routes("pay", &by_label()), "eu", "us 60"),
        (idle(canary().routes("pay", &by_label())), "eu", "no-endpoint! eu"),
        (canary().routes("front", &only("v2")), "eu", "lost 60, no-endpoint! eu"),
        (
            roomy("eu-a-v2 us-a-v1 ap-a-v2").routes("pay", &only("v2")),
            "eu",
            "ap 60",
        ),
    ]);
    assert_eq!(
        canary().routes("pay", &split).first_problem("eu"),
        "VirtualService shop/object-9, rule 1: only eu has ready endpoints of pay.shop v2"
    );
}

#[test]
fn policies_of_the_subset_and_of_the_called_service_apply() {
    let to_pay = json!([{"route": [{"destination": {"host": "pay"}}]}]);
    let local_front = json!({"service": "front", "localOnly": true});
    let setting = json!({"localityLbSetting": {"failover": [{"from": "eu", "to": "ap"}]}});
    let subset = json!({"name": "v1", "labels": {"version": "v1"}, "trafficPolicy": {"loadBalancer": setting}});
    let prefers_ap = roomy("eu-a-v1 us-a-v1 ap-a-v1")
        .istio("DestinationRule", &json!({"host": "pay", "subsets": [subset]}))
        .istio(
            "VirtualService",
            &json!({"hosts": ["pay"], "http": [{"route": [to("v1", 1)]}]}),
        );
    check(vec![
        (canary().routes("front", &to_pay), "eu", "us 60"),
        (
            canary().routes("front", &to_pay).policy(&local_front),
            "eu",
            "lost 60, residency! eu",
        ),
        (prefers_ap, "eu", "ap 60"),
    ]);
}

#[test]
fn backend_that_runs_in_fewer_regions_than_the_called_service_names_the_rule() {
    let to_pay = json!([{"route": [{"destination": {"host": "pay"}}]}]);
    let world = roomy("eu-a us-a").with(|it| it.mesh.endpoints[1].service = "front.shop".parse().unwrap());
    assert_eq!(world.first_problem("eu"), "only eu has ready endpoints");
    assert_eq!(
        world.routes("front", &to_pay).first_problem("eu"),
        "VirtualService shop/object-9, rule 1: only eu has ready endpoints of pay.shop; if it runs in another region, \
         run `isthmus export pay.shop --to eu` there"
    );
}

#[test]
fn capacity_outside_a_subset_does_not_count() {
    let world = |capacity| {
        let world = roomy("eu-a-v1 us-a-v1 us-a-v2").declare(&[100, capacity, 1_000]);
        world.routes("pay", &json!([{"route": [to("v1", 1)]}]))
    };
    check(vec![
        (world(10), "eu", "us 60, overloaded! us"),
        (world(100), "eu", "us 60"),
    ]);
}

#[test]
fn rollout_fails_over_to_other_regions_but_not_to_the_replaced_version() {
    let at = |world: TestWorld, phase, weight| world.with(|it| it.mesh = it.mesh.clone().rollout("eu", phase, weight));
    check(vec![
        (at(canary(), "done", 100), "eu", "us 60"),
        (at(canary(), "progressing", 10), "eu", "us 60"),
        (at(canary(), "progressing", 10), "eu 100", "us 60"),
        (at(roomy("eu-a-v2 eu-b-v1 us-a-v1"), "done", 100), "eu/a", "us 60"),
        (
            at(roomy("eu-a-v2 eu-b-v1"), "done", 100),
            "eu/a",
            "lost 60, no-endpoint! eu",
        ),
    ]);
}

#[test]
fn ingress_uses_its_own_rules_and_not_those_of_the_service() {
    let to_subset = |subset| canary().routes("pay", &json!([{"route": [to(subset, 1)]}]));
    let behind_ingress = |of_service, of_ingress| {
        let (mesh, client) = (to_subset(of_ingress).mesh, ClientAttributes::default());
        let target = mesh.target("pay.shop");
        let table = mesh.with_query("pay.shop", |it| {
            RouteTable::compile(it.view, it.entry, &target, &client)
        });
        let rules = table.entries().to_vec();
        to_subset(of_service).with(|it| it.ingresses.push(IngressRoutes { client, rules }))
    };
    check(vec![
        (behind_ingress("v1", "v2"), "eu", "lost 60, no-endpoint! eu"),
        (behind_ingress("v2", "v1"), "eu", "us 60"),
    ]);
}

#[test]
fn a_standby_that_a_role_label_hides_is_known_from_its_other_service() {
    let hidden = two().with(|it| {
        for endpoint in &mut it.mesh.endpoints {
            endpoint.labels = [(crate::model::SINGLE_ACTIVE_LABEL, "pay")].into_iter().collect();
        }
        it.mesh.endpoints[1].service = "front.shop".parse().unwrap();
    });
    assert_eq!(hidden.summarize("eu 100"), "us 60, unproven us");
    let stopped = hidden.with(|it| it.mesh.endpoints[1].state = EndpointState::Unhealthy);
    assert!(stopped.first_problem("eu 100").contains("no standby is known"));
}
