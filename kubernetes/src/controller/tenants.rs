//! Syncs Tenant objects to the registry. The registry stores no ownership labels for tenants, so a finalizer removes
//! the tenant before its object is deleted.

use std::{pin::pin, time::Duration};

use futures_util::StreamExt;
use kube::{Client, ResourceExt, core::DynamicObject, runtime::reflector::Store};
use mesh::{codes::ApplyResult, rules::API_VERSION, runtime::clock};
use proto::admin::v1 as pb;
use serde_json::json;
use tracing::warn;

use super::{
    follow::{DEBOUNCE, is_store_synced, run_kind_reconciler},
    kinds::{InstalledKind, KindsByGroup},
    objects::{ObjectSyncOutcome, findings_from_outcome},
    pending_write::{self, KubeWriteOp},
    registry::{RegistryAdminClient, RegistryCallResult},
    rules::status,
};

/// Only Tenants are synced. Import policies would need the `administer` role, which the controller lacks.
const KINDS: &KindsByGroup = &[("isthmus.dev", &["Tenant"])];
pub(super) const FINALIZER: &str = "isthmus.dev/registry";
/// Resync interval, which covers registry outages and changes made directly in the registry.
const INTERVAL: Duration = Duration::from_secs(60);

/// Reconciles Tenant objects. Never returns.
pub(super) async fn run_tenant_reconciler(client: &Client, registry: &RegistryAdminClient) {
    run_kind_reconciler(client, KINDS, |source, held, mut events| async move {
        let mut next = pin!(tokio::time::sleep(DEBOUNCE));
        loop {
            tokio::select! {
                Some(is_new) = events.next() => {
                    if is_new {
                        next.as_mut().reset(clock::now() + DEBOUNCE);
                    }
                    continue;
                }
                () = &mut next => next.as_mut().reset(clock::now() + INTERVAL),
            }
            if let Err(error) = reconcile_tenants(client, registry, &source, &held).await {
                warn!(%error, "cannot write the cluster's tenants into the registry; retrying");
                next.as_mut().reset(clock::now() + INTERVAL / 10);
            }
        }
    })
    .await;
}

async fn reconcile_tenants(
    client: &Client,
    registry: &RegistryAdminClient,
    source: &InstalledKind,
    held: &Store<DynamicObject>,
) -> RegistryCallResult<()> {
    let objects = held.state();
    if objects.is_empty() || !is_store_synced(held) {
        return Ok(());
    }
    let mut admin = registry.connect().await?;
    for object in objects {
        let change = match plan_tenant_step(&object, source) {
            TenantReconcileStep::Nothing => None,
            TenantReconcileStep::UpdateObject(change) => Some(change),
            TenantReconcileStep::CallRegistry(request) => {
                let reply = admin.apply(request).await?.into_inner();
                plan_write_from_reply(&object, source, &reply, &pending_write::now_rfc3339())
            }
        };
        if let Some(change) = change {
            change.for_object(&source.resource, &object).try_write(client).await;
        }
    }
    Ok(())
}

/// The next reconcile step for a Tenant object.
#[derive(Debug, PartialEq)]
enum TenantReconcileStep {
    /// Update the object before contacting the registry.
    UpdateObject(KubeWriteOp),
    CallRegistry(pb::ApplyRequest),
    Nothing,
}

fn plan_tenant_step(object: &DynamicObject, source: &InstalledKind) -> TenantReconcileStep {
    let name = object.name_any();
    let mut request = pb::ApplyRequest::default();
    match (object.metadata.deletion_timestamp.is_some(), has_finalizer(object)) {
        (true, false) => return TenantReconcileStep::Nothing,
        // Add the finalizer first, so the tenant is always cleaned up.
        (false, false) => return TenantReconcileStep::UpdateObject(set_finalizers(source, &name, &[FINALIZER])),
        (true, true) => {
            let (kind, namespace) = (source.kind.to_owned(), String::new());
            request.removed.push(pb::ObjectName { kind, namespace, name });
        }
        (false, true) => {
            let tenant = json!({
                "apiVersion": API_VERSION, "kind": source.kind, "metadata": {"name": name}, "spec": object.data["spec"],
            });
            request.objects.push(tenant.to_string());
        }
    }
    TenantReconcileStep::CallRegistry(request)
}

/// The write to the object that follows from the registry's reply.
fn plan_write_from_reply(
    object: &DynamicObject,
    source: &InstalledKind,
    reply: &pb::ApplyReply,
    now: &str,
) -> Option<KubeWriteOp> {
    if object.metadata.deletion_timestamp.is_some() {
        return Some(set_finalizers(source, object.metadata.name.as_deref()?, &[]));
    }
    let outcome = reply.outcomes.first()?;
    let outcome = match ApplyResult::from_code(&outcome.change) {
        ApplyResult::Refused => ObjectSyncOutcome::Refused {
            findings: findings_from_outcome(outcome),
            has_older: false,
        },
        _ => ObjectSyncOutcome::Accepted(findings_from_outcome(outcome)),
    };
    status::build_status_patch(object, &outcome, None, now).map(KubeWriteOp::Status)
}

pub(super) fn has_finalizer(object: &DynamicObject) -> bool {
    object.finalizers().iter().any(|finalizer| finalizer == FINALIZER)
}

pub(super) fn set_finalizers(source: &InstalledKind, name: &str, finalizers: &[&str]) -> KubeWriteOp {
    KubeWriteOp::Apply(json!({
        "apiVersion": source.resource.api_version, "kind": source.resource.kind,
        "metadata": {"name": name, "finalizers": finalizers},
    }))
}

#[cfg(test)]
mod tests {
    use kube::core::{ApiResource, GroupVersionKind};
    use serde_json::Value;

    use super::*;

    fn build_test_tenant(metadata: Value) -> DynamicObject {
        let mut object = json!({"apiVersion": API_VERSION, "kind": "Tenant", "metadata": metadata, "spec": {"namespaces": ["shop"]}});
        object["metadata"]["name"] = "shop".into();
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn tenant_is_removed_from_registry_before_finalizer() {
        let source = InstalledKind {
            kind: "Tenant",
            resource: ApiResource::from_gvk(&GroupVersionKind::gvk("isthmus.dev", "v1", "Tenant")),
        };
        let new = build_test_tenant(json!({}));
        assert_eq!(
            plan_tenant_step(&new, &source),
            TenantReconcileStep::UpdateObject(set_finalizers(&source, "shop", &[FINALIZER]))
        );

        let held = build_test_tenant(json!({"finalizers": [FINALIZER]}));
        let TenantReconcileStep::CallRegistry(request) = plan_tenant_step(&held, &source) else {
            panic!("not written")
        };
        assert!(request.objects[0].contains(r#""namespaces":["shop"]"#), "{request:?}");
        let reply = |change: &str| pb::ApplyReply {
            outcomes: vec![pb::ObjectOutcome {
                change: change.to_owned(),
                ..pb::ObjectOutcome::default()
            }],
            ..pb::ApplyReply::default()
        };
        let Some(KubeWriteOp::Status(status)) =
            plan_write_from_reply(&held, &source, &reply("created"), "2026-10-01T10:00:00Z")
        else {
            panic!("no status was written")
        };
        assert_eq!(status["conditions"][0]["status"], "True");

        let ending = json!({"finalizers": [FINALIZER], "deletionTimestamp": "2026-10-01T10:00:00Z"});
        let ending = build_test_tenant(ending);
        let TenantReconcileStep::CallRegistry(request) = plan_tenant_step(&ending, &source) else {
            panic!("not removed")
        };
        assert_eq!((request.removed[0].name.as_str(), request.objects.len()), ("shop", 0));
        assert_eq!(
            plan_write_from_reply(&ending, &source, &reply("removed"), ""),
            Some(set_finalizers(&source, "shop", &[]))
        );
        let gone = build_test_tenant(json!({"deletionTimestamp": "2026-10-01T10:00:00Z"}));
        assert_eq!(plan_tenant_step(&gone, &source), TenantReconcileStep::Nothing);
    }
}
