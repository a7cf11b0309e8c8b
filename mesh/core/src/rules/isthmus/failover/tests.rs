use serde_json::{Value, json};

use super::*;
use crate::{
    model::{ConfigObject, ObjectId, Timestamp},
    rules::{
        ParsedObject, Spec,
        testing::{assert_finding, build_test_object},
        unreadable::UnreadableFallback,
    },
};

fn policy(spec: &Value) -> Value {
    build_test_object("isthmus.dev/v1", "FailoverPolicy", spec)
}

#[test]
fn findings_name_the_field_and_the_fix() {
    for (spec, verdict, path, fix) in [
        (json!(null), "refused", "spec", "write for example"),
        (json!({"mode": "random"}), "refused", "spec.mode", "nearest, spread"),
        (
            json!({"mode": "spread", "weights": {"eu": 1}}),
            "refused",
            "spec.weights",
            "choose one",
        ),
        (json!({"weights": {}}), "refused", "spec.weights", "{eu: 70, us: 30}"),
        (
            json!({"weights": {"eu": 0}}),
            "refused",
            "spec.weights.eu",
            "between 1 and 10000",
        ),
        (
            json!({"maxRemotePercent": 101}),
            "refused",
            "spec.maxRemotePercent",
            "between 0 and 100",
        ),
        (
            json!({"deniedRegions": "us"}),
            "refused",
            "spec.deniedRegions",
            "not a list",
        ),
        (
            json!({"deniedRegions": null}),
            "refused",
            "spec.deniedRegions",
            "give it a value",
        ),
        (
            json!({"deniedRegion": ["us"]}),
            "refused",
            "spec.deniedRegion",
            "deniedRegions",
        ),
        (
            json!({"evidence": {"mode": "off"}}),
            "refused",
            "spec.evidence.mode",
            "follow, report, ignore",
        ),
        (
            json!({"evidence": {"errors": "no"}}),
            "refused",
            "spec.evidence.errors",
            "true or false",
        ),
        (
            json!({"service": "pay.site"}),
            "refused",
            "spec.service",
            "put the object there",
        ),
        (
            json!({"allowedRegions": []}),
            "warned",
            "spec.allowedRegions",
            "no region may serve",
        ),
        (json!({"order": ["us", "us"]}), "warned", "spec.order[1]", "twice"),
        (
            json!({"order": ["us"], "deniedRegions": ["us"]}),
            "warned",
            "spec.order",
            "excludes",
        ),
    ] {
        assert_finding(&policy(&spec), verdict, path, fix);
    }
}

/// Stores a policy in `eu` without validation, as Kubernetes or a later release would.
fn stored(body: &str) -> (FailoverPolicySpec, UnreadableFallback) {
    let parsed = ParsedObject::parse(ConfigObject {
        id: ObjectId::new("FailoverPolicy", "shop".parse().unwrap(), "pay", "eu".parse().unwrap()).unwrap(),
        body: body.into(),
        created_at: Timestamp(0),
        generation: 1,
    });
    let Spec::Failover(spec) = &parsed.rule else {
        unreachable!("{body} became {:?}", parsed.rule);
    };
    (FailoverPolicySpec::clone(spec), parsed.unreadable().unwrap().fallback)
}

fn serving_regions(spec: &FailoverPolicySpec) -> String {
    let own = "eu".parse().unwrap();
    let mut regions = vec!["eu", "us", "ap"];
    regions.retain(|region| !spec.excludes(&region.parse().unwrap(), &own));
    regions.join(" ")
}

#[test]
fn unreadable_policy_fails_closed() {
    use UnreadableFallback::{Closed, Partial};
    for (spec, serving, fallback) in [
        (json!({"deniedRegions": ["us"], "mode": "later"}), "eu ap", Partial),
        (
            json!({"deniedRegions": ["us"], "evidence": {"later": true}}),
            "eu ap",
            Partial,
        ),
        (json!({"allowedRegions": ["eu", "us", 7]}), "eu us", Partial),
        (json!({"deniedRegions": ["us", 7]}), "eu", Closed),
        (json!({"deniedRegions": "EU, us"}), "", Closed),
        (json!({"allowedRegions": "us"}), "", Closed),
        (json!({"allowedRegions": "eu, us"}), "eu", Closed),
        (json!({"localOnly": "yes"}), "eu", Closed),
        (json!({"deniedCountries": ["us"]}), "eu", Closed),
        (json!({"deniedRegions": ["eu"], "later": 1}), "", Closed),
        (json!("us"), "eu", Closed),
        (json!(null), "eu", Closed),
    ] {
        let (read, actual) = stored(&policy(&spec).to_string());
        assert_eq!((serving_regions(&read).as_str(), actual), (serving, fallback), "{spec}");
    }
    assert_eq!(serving_regions(&stored("not JSON").0), "eu");
}

#[test]
fn unreadable_policy_keeps_its_service_if_it_can() {
    let read = |spec| stored(&policy(&spec).to_string()).0;
    assert_eq!(
        read(json!({"service": "pay", "later": 1})).service,
        "pay.shop".parse().ok()
    );
    let widened = read(json!({"service": ["pay"], "mode": "spread"}));
    assert_eq!(
        (widened.service, widened.distribution, widened.is_local_only),
        (None, None, true)
    );
    assert_eq!(
        read(json!({"maxRemotePercent": "30%"})).remote_max,
        Some(BasisPoints(0))
    );
}
