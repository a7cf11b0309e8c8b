//! Tests of policies that target a Service.

use super::*;

fn build_service_policy(rule: &Value) -> Value {
    let spec = json!({"targetRefs": [{"kind": "Service", "name": "pay"}], "rules": [rule]});
    build_policy("shop", "for-pay", spec)
}

fn compile_for(service: &str, objects: &[Value]) -> AccessPolicies {
    let workload = build_workload();
    let served = [crate::model::ServiceName::new(service, workload.namespace.clone()).unwrap()];
    AccessPolicies::compile_for_services(&build_view(objects), &workload, Some(served.as_slice())).unwrap_or_default()
}

#[test]
fn unreadable_policy_closes_only_its_service_despite_other_policies() {
    let objects = [
        build_service_policy(&json!({"form": [{"source": {"namespaces": ["shop"]}}]})),
        build_policy("shop", "all", json!({"rules": [{}]})),
    ];
    let call = AccessRequest::default();
    assert!(!compile_for("pay", &objects).is_allowed_without_notes(&call));
    assert!(compile_for("cart", &objects[..1]).is_allowed_without_notes(&call));
}

#[test]
fn first_policy_of_a_service_may_deny_what_the_workload_allows() {
    let objects = [
        build_policy("shop", "all", json!({"rules": [{}]})),
        build_service_policy(&json!({"to": [{"operation": {"methods": ["GET"]}}]})),
    ];
    let (before, after) = (compile_for("pay", &objects[..1]), compile_for("pay", &objects));
    assert!(after.may_deny_more(&before, None));
    assert!(!before.may_deny_more(&after, None));
    assert!(!after.may_deny_more(&after, None));
}

#[test]
fn service_target_is_named_for_upgrades() {
    let view = build_view(&[build_service_policy(&json!({}))]);
    assert!(crate::route::warn_about_new_effects(&view, view.objects().next().unwrap()).is_some());
}
