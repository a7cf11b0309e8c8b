//! Tests of the indirect ways to act on another tenant, and of what messages and reports reveal.

use mesh::{
    identity::SpiffeId,
    rules::{drill::parse_drill_spec, parse_object},
    yaml::read_documents,
};
use proto::admin::v1 as pb;
use serde_json::{Value, json};

use super::*;
use crate::store::catalog::{
    CatalogCommand,
    testing::{TestCatalog, build_tenant, change_object_command},
};

fn build_scope() -> TenantScope {
    build_scope_in(&mut TestCatalog::new("eu"))
}

fn build_scope_in(catalog: &mut TestCatalog) -> TenantScope {
    for (name, namespaces) in [("shop", &["shop", "cart", "istio-system"][..]), ("bank", &["bank"][..])] {
        catalog.apply_command(CatalogCommand::PutTenant(build_tenant(name, namespaces, "eu", 1.0)));
    }
    let id = SpiffeId::parse("spiffe://eu/tenant/shop/operator-operate").unwrap();
    TenantScope::new(Arc::new(catalog.state.clone()), &TenantOperator::from_id(&id).unwrap()).unwrap()
}

#[test]
fn objects_that_reach_beyond_the_tenant_are_refused() {
    let scope = build_scope();
    for document in read_documents(include_str!("objects.yaml")).unwrap() {
        let mut object = document.value();
        let expected = object.as_object_mut().unwrap().remove("refused");
        if object["metadata"].is_null() {
            object["metadata"] = json!({"name": "pay", "namespace": "shop"});
        }
        let (parsed, findings) = parse_object(&object);
        assert!(parsed.is_some(), "{object}: {findings:?}");
        let request = pb::ApplyRequest {
            objects: vec![object.to_string()],
            ..pb::ApplyRequest::default()
        };
        let error = scope.check_apply(&request).err().map(|error| error.to_string());
        match expected.as_ref().and_then(Value::as_str) {
            Some(text) => assert!(
                error.as_ref().is_some_and(|it| it.contains(text)),
                "{object}: {error:?}"
            ),
            None => assert_eq!(error, None, "{object}"),
        }
    }
}

#[test]
fn write_fails_if_the_object_changed_after_the_check() {
    let mut catalog = TestCatalog::new("eu");
    // A creation, a replacement and a removal.
    for (own, concurrent) in [(Some("a"), "b"), (Some("c"), "d"), (None, "e")] {
        let mut commands = vec![change_object_command("pay", own)];
        build_scope_in(&mut catalog).add_preconditions(&mut commands);
        catalog.apply_command(change_object_command("pay", Some(concurrent)));
        let error = catalog.expect_rejection(CatalogCommand::Together(commands));
        assert!(error.contains("modified concurrently"), "{error}");
    }
}

#[test]
fn drill_must_be_of_an_own_service_and_keep_its_guards() {
    for (spec, is_allowed) in [
        (json!({"region": "eu", "zone": "a", "service": "pay.shop"}), true),
        (json!({"region": "eu", "service": "pay.bank"}), false),
        (json!({"region": "eu", "service": "pay.shop", "noGuards": true}), false),
        (json!({"region": "eu"}), false),
        (json!({"region": "eu", "zone": "a"}), false),
        (json!({"region": "eu", "cluster": "eu-a"}), false),
        (json!({"cutLink": {"peer": "us"}}), false),
        (json!({"gateway": {"id": "one"}}), false),
    ] {
        let checked = build_scope().check_drill(&parse_drill_spec(&spec).unwrap());
        assert_eq!(checked.is_ok(), is_allowed, "{spec}");
    }
}

#[test]
fn messages_keep_everything_but_other_tenants_names() {
    let scope = build_scope();
    for (text, expected) in [
        (
            "shop/pay → pay.cart:80, /bank/x at 1.5 s",
            "shop/pay → pay.cart:80, /bank/x at 1.5 s",
        ),
        (
            "HTTPRoute bank/pay wins for pay.bank.svc:80",
            "HTTPRoute (another tenant's) wins for (another tenant's):80",
        ),
        ("not found; did you mean \"bank/pay\"?", "not found"),
    ] {
        let mut text = text.to_owned();
        scope.redact(&mut text);
        assert_eq!(text, expected);
    }
}

#[test]
fn drill_report_hides_the_tenant_whose_guard_ended_it() {
    let (mut run, text) = (pb::DrillRun::default(), "pay.bank: 42 % succeeded");
    let verdict = run.verdict.get_or_insert_default();
    (verdict.cause, verdict.service, verdict.text) = ("breach".into(), "pay.bank".into(), text.into());
    run.timeline.push(pb::DrillEvent {
        at_ms: 1,
        text: text.into(),
    });
    let measured = run.measurements.get_or_insert_default();
    for (service, guard) in [
        ("pay.shop", "--min-success"),
        ("pay.bank", "ServiceLevelObjective bank/pay"),
    ] {
        measured.services.push(pb::DrillService {
            service: service.into(),
            ..Default::default()
        });
        measured.guards.push(pb::DrillGuardStatus {
            name: guard.into(),
            text: text.into(),
            ..Default::default()
        });
    }
    build_scope().filter_run(&mut run);
    let shown = format!("{run:?}");
    assert!(!shown.contains("bank") && !shown.contains("42"), "{shown}");
    assert!(shown.contains("pay.shop") && shown.contains("breach"), "{shown}");
}

#[test]
fn tap_by_request_id_shows_only_the_tenants_services() {
    let seen = |service: &str| proto::registry::v1::Sighting {
        service: service.into(),
        ..Default::default()
    };
    let mut reply = pb::TapReply {
        sightings: vec![seen("pay.bank"), seen("pay.shop")],
        ..Default::default()
    };
    build_scope().filter_tap(&mut reply);
    assert_eq!(reply.sightings, [seen("pay.shop")]);
}

#[test]
fn guardrail_shows_only_the_tenants_exceptions() {
    let exceptions = ["shop", "bank"]
        .map(|it| json!({"name": it, "namespace": it, "reason": "migration", "expiresAt": "2099-01-01T00:00:00Z"}));
    let annotations =
        json!({"isthmus.dev/guardrail": "true", "isthmus.dev/guardrail-exceptions": json!(exceptions).to_string()});
    let mut row = pb::ObjectRow {
        name: Some(pb::ObjectName {
            kind: "PeerAuthentication".into(),
            namespace: "isthmus-system".into(),
            name: "strict".into(),
        }),
        body: json!({"metadata": {"annotations": annotations}}).to_string(),
        ..Default::default()
    };
    assert!(build_scope().filter_object(&mut row));
    assert!(row.body.contains("shop") && !row.body.contains("bank"), "{}", row.body);
}
