use serde_json::json;

use super::*;
use crate::{
    model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, ObjectId, Port, Protocol, Service},
    route::{ClientAttributes, RouteDecision, RouteTable, RouteTarget, find_subset, review_object},
    rules::{
        RequestAttributes, Spec,
        testing::{assert_finding, build_test_object as of_shop, collect_findings, parse_valid},
    },
    traffic::RequestStats,
    view::View,
};

const API: &str = "isthmus.dev/v1";

fn build_rollout_spec() -> Value {
    json!({
        "from": "v1",
        "to": "v2",
        "steps": [
            { "headers": { "x-canary": { "exact": "true" } }, "hold": "10m" },
            { "weight": 10, "hold": "5m" },
            { "weight": 50, "hold": "1h" },
        ],
        "objectives": { "successRate": 99.5, "latency": { "percentile": 99, "limit": "250ms" }, "minimumRequests": 1000 },
    })
}

fn build_rollout(path: &str, value: Value) -> Value {
    let mut spec = build_rollout_spec();
    *spec.pointer_mut(path).unwrap() = value;
    of_shop(API, "Rollout", &spec)
}

#[test]
fn a_rollout_is_read_with_its_steps_and_objectives() {
    let object = of_shop(API, "Rollout", &build_rollout_spec());
    assert_eq!(collect_findings(&object), Vec::<String>::new());
    let Spec::Rollout(rollout) = parse_valid(&object) else {
        panic!("a rollout")
    };
    assert_eq!(rollout.service.to_string(), "pay.shop", "as the object is called");
    assert_eq!(
        (rollout.steps.len(), &rollout.steps[1].share),
        (3, &CanaryTraffic::Weight(10))
    );
    assert_eq!(
        (rollout.objectives.requests_min, rollout.on_breach),
        (1_000, BreachAction::Rollback)
    );
}

#[test]
fn errors_name_the_field_and_the_fix() {
    for (path, value, field, fix) in [
        ("/to", json!("v1"), "spec.to", "the same"),
        ("/steps", json!([]), "spec.steps", "write for example"),
        ("/steps/2/weight", json!(10), "spec.steps[2].weight", "not above the 10"),
        ("/steps/1", json!({ "weight": 5 }), "spec.steps[1].hold", "missing"),
        ("/steps/1", json!({ "hold": "1m" }), "spec.steps[1].weight", "neither"),
        ("/steps/0/headers", json!({}), "spec.steps[0].headers", "no header"),
        (
            "/steps/2",
            json!({ "headers": { "a": {} }, "hold": "1m" }),
            "spec.steps[2].headers",
            "put header steps first",
        ),
        (
            "/objectives/successRate",
            json!(100),
            "spec.objectives.successRate",
            "percentage",
        ),
        (
            "/objectives/minimumRequests",
            json!(0),
            "spec.objectives.minimumRequests",
            "between",
        ),
    ] {
        assert_finding(&build_rollout(path, value), "refused", field, fix);
    }
    let mut abroad = build_rollout_spec();
    abroad["service"] = json!("pay.other");
    assert_finding(
        &of_shop(API, "Rollout", &abroad),
        "refused",
        "spec.service",
        "put the object there",
    );
}

#[test]
fn rollout_command_round_trips() {
    for (_, order) in RolloutInstruction::NAMES {
        let object = build_order_object(&"shop".parse().unwrap(), "pay", order, Timestamp(7));
        assert_eq!(parse_valid(&object), Spec::Order(order));
    }
}

fn build_stats(good: u32, failed: u32, slow: u32) -> RequestStats {
    let mut counts = RequestStats::default();
    for (ms, count) in [(20, good + failed), (400, slow)] {
        counts
            .times
            .add_to_bucket(crate::traffic::bucket_index(ms * 1_000), count);
    }
    counts.failed.insert("503".into(), failed);
    counts
}

#[test]
fn small_sample_can_fail_but_not_pass() {
    let Spec::Rollout(rollout) = parse_valid(&of_shop(API, "Rollout", &build_rollout_spec())) else {
        panic!("a rollout")
    };
    for (counts, expected) in [
        (build_stats(0, 0, 0), "few"),
        (build_stats(999, 0, 0), "few"),
        (build_stats(1_000, 0, 0), "good"),
        (build_stats(995, 5, 0), "good"),
        (build_stats(10, 5, 0), "few"),
        (
            build_stats(10, 6, 0),
            "6 of 16 requests failed, most with 503; 0.5 % allowed",
        ),
        (
            build_stats(20_000, 101, 0),
            "101 of 20101 requests failed, most with 503; 0.5 % allowed",
        ),
        (build_stats(990, 0, 10), "good"),
        (
            build_stats(0, 0, 11),
            "11 of 11 requests took longer than 250 ms; 1 % allowed",
        ),
    ] {
        let verdict = match rollout.objectives.evaluate(&counts) {
            ObjectiveResult::Good => "good".to_owned(),
            ObjectiveResult::Few => "few".to_owned(),
            ObjectiveResult::Breached(why) => why,
        };
        assert_eq!(verdict, expected, "{counts:?}");
    }
}

fn build_progress(phase: RolloutPhase, weight: u32, headers: Value) -> RolloutProgress {
    RolloutProgress {
        service: "pay.shop".parse().unwrap(),
        from: "v1".into(),
        to: "v2".into(),
        generation: 3,
        phase,
        step: 2,
        since: Timestamp(1_000),
        weight,
        headers,
        obeyed: 1,
        reason: "because".to_owned(),
    }
}

fn build_view(objects: &[Value]) -> View {
    let object = |body: &Value| {
        let text = |path: &str| body.pointer(path).and_then(Value::as_str).unwrap();
        let namespace = text("/metadata/namespace").parse().unwrap();
        CatalogResource::Object(ConfigObject {
            id: ObjectId::new(text("/kind"), namespace, text("/metadata/name"), "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        })
    };
    let service = Service {
        name: "pay.shop".parse().unwrap(),
        virtual_ips: Vec::new(),
        ports: vec![Port {
            name: "http".to_owned(),
            number: 80,
            protocol: Protocol::Http,
        }],
        origins: vec!["eu".parse().unwrap()],
        created_at: Timestamp(1),
        conflict: String::new(),
        peer_ports: Vec::new(),
        exported_to: crate::model::ExportAudience::Nobody,
        headless: false,
    };
    View::default().with_update(CatalogUpdate {
        region: "eu".parse().unwrap(),
        held: Cursor::default(),
        full: true,
        upserts: objects
            .iter()
            .map(object)
            .chain([CatalogResource::Service(service)])
            .collect(),
        removed: Vec::new(),
        committed_at: None,
    })
}

/// Returns the version that the route table selects for a request.
fn find_routed_version(progress: &RolloutProgress, header: Option<&str>, draw: f64) -> Option<String> {
    let view = build_view(&[progress.to_object(&"shop".parse().unwrap(), "pay")]);
    let (service, entry) = view.service(&progress.service).unwrap();
    let target = RouteTarget {
        service: service.name.clone(),
        port: 80,
        protocol: Protocol::Http,
        region: None,
        subset: None,
        routed_from: None,
    };
    let table = RouteTable::compile(&view, entry, &target, &ClientAttributes::default());
    let mut headers = http::HeaderMap::new();
    if let Some(value) = header {
        headers.insert("x-canary", value.parse().unwrap());
    }
    let request = RequestAttributes {
        method: "GET",
        path: "/",
        query: None,
        host: "pay.shop",
        headers: &headers,
    };
    let RouteDecision::Rule(entry, _) = table.decide(&request) else {
        return None;
    };
    let (_, target) = entry.pick_backend(draw).unwrap();
    let name = target.unwrap().subset.as_deref().unwrap();
    let entry = view.entry_of(&progress.service).unwrap();
    let subset = find_subset(
        entry,
        view.region(),
        &progress.service,
        &ClientAttributes::default(),
        name,
    )
    .unwrap();
    Some(subset.labels.get("version")?.to_owned())
}

#[test]
fn routes_split_traffic_by_rollout_state() {
    let testers = json!({ "x-canary": { "exact": "true" } });
    let step = build_progress(RolloutPhase::Progressing, 10, testers);
    assert_eq!(parse_valid(&step.to_object(&"shop".parse().unwrap(), "pay")), {
        let Spec::Split(split) = parse_valid(&step.to_object(&"shop".parse().unwrap(), "pay")) else {
            panic!("a state")
        };
        assert_eq!(split.progress, step, "it is read as it was written");
        Spec::Split(split)
    });
    assert_eq!(find_routed_version(&step, None, 0.89).as_deref(), Some("v1"));
    assert_eq!(find_routed_version(&step, None, 0.91).as_deref(), Some("v2"));
    assert_eq!(find_routed_version(&step, Some("true"), 0.0).as_deref(), Some("v2"));
    let back = build_progress(RolloutPhase::RolledBack, 0, Value::Null);
    assert_eq!(find_routed_version(&back, Some("true"), 0.999).as_deref(), Some("v1"));
    let done = build_progress(RolloutPhase::Done, 100, Value::Null);
    assert_eq!(find_routed_version(&done, None, 0.0).as_deref(), Some("v2"));
    assert_eq!(
        find_routed_version(&build_progress(RolloutPhase::Waiting, 0, Value::Null), None, 0.0),
        None,
        "a waiting rollout does not affect routing"
    );
}

#[test]
fn rollout_conflicts_only_with_another_rollout() {
    let spec = json!({"hosts": ["pay"], "http": [{ "route": [{ "destination": { "host": "pay" } }] }]});
    let route = of_shop("networking.istio.io/v1", "VirtualService", &spec);
    let rollout = of_shop(API, "Rollout", &build_rollout_spec());
    let state = build_progress(RolloutPhase::Progressing, 10, Value::Null).to_object(&"shop".parse().unwrap(), "pay");
    let refused = |view: &View| {
        let found = view.objects().flat_map(|ruling| review_object(view, ruling));
        found
            .filter(|finding| finding.verdict == crate::rules::FindingSeverity::Refused)
            .map(|finding| finding.text)
            .collect::<Vec<_>>()
    };
    assert_eq!(refused(&build_view(&[rollout.clone(), state, route])), [""; 0]);
    let mut second = rollout.clone();
    second["metadata"]["name"] = "second".into();
    second["spec"]["service"] = "pay".into();
    let both = refused(&build_view(&[rollout, second]));
    assert_eq!(both.len(), 2, "each of the two says so: {both:?}");
    assert!(
        both[0].starts_with("Rollout shop/second routes requests to pay.shop already"),
        "{both:?}"
    );
}
