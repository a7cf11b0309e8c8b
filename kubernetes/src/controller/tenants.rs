//! Tenants that people write as objects in the cluster: the registry gets each, and loses it when the object is deleted. It keeps no labels of
//! tenants, by which one could tell whose they are; instead Kubernetes deletes an object only after the registry has let go (a finalizer).

use std::{pin::pin, time::Duration};

use futures_util::{FutureExt, StreamExt, stream::SelectAll};
use kube::{Client, core::DynamicObject, runtime::reflector::Store};
use mesh::{rules::API_VERSION, runtime::clock};
use proto::admin::v1 as pb;
use serde_json::{Value, json};
use tracing::warn;

use super::{
    due::{self, Change, Due},
    follow::{SETTLE, store},
    kinds::{self, Kinds, Source},
    objects::{Outcome, findings},
    registry::{Error, Registry},
    rules::status,
};

/// Import policies are not among them: they need the role `administer`, which the controller does not have.
const KINDS: &Kinds = &[("isthmus.dev", &["Tenant"])];
pub(super) const FINALIZER: &str = "isthmus.dev/registry";
/// Somebody may have changed a tenant in the registry, or it was away.
const INTERVAL: Duration = Duration::from_secs(60);

/// Does so until it is dropped.
pub(super) async fn keep(client: &Client, registry: &Registry) {
    kinds::keep(client, KINDS, |sources| async move {
        follow(client, registry, &sources).await
    })
    .await;
}

async fn follow(client: &Client, registry: &Registry, sources: &[Source]) {
    let (mut stores, mut events) = (Vec::new(), SelectAll::new());
    for source in sources {
        let (held, changes) = store(client, &source.resource, "");
        stores.push((source, held));
        events.push(changes);
    }
    let mut next = pin!(tokio::time::sleep(SETTLE));
    loop {
        tokio::select! {
            Some(is_new) = events.next() => {
                if is_new {
                    next.as_mut().reset(clock::now() + SETTLE);
                }
                continue;
            }
            () = &mut next => next.as_mut().reset(clock::now() + INTERVAL),
        }
        for (source, held) in &stores {
            if let Err(error) = bring(client, registry, source, held).await {
                warn!(%error, "cannot write the cluster's tenants into the registry; trying again");
                next.as_mut().reset(clock::now() + INTERVAL / 10);
            }
        }
    }
}

async fn bring(
    client: &Client,
    registry: &Registry,
    source: &Source,
    held: &Store<DynamicObject>,
) -> Result<(), Error> {
    let objects = held.state();
    if objects.is_empty() || !matches!(held.wait_until_ready().now_or_never(), Some(Ok(()))) {
        return Ok(());
    }
    let mut admin = registry.admin().await?;
    for object in objects {
        let due = match step(&object, source) {
            Step::Nothing => continue,
            Step::First(change) => change,
            Step::Ask(request) => {
                let reply = admin.apply(request).await?.into_inner();
                let Some(change) = settled(&object, source, &reply, &due::now()) else {
                    continue;
                };
                change
            }
        };
        let due = Due {
            resource: source.resource.clone(),
            namespace: String::new(),
            name: object.metadata.name.clone().unwrap_or_default(),
            change: due,
        };
        due::make(client, &due).await;
    }
    Ok(())
}

/// What is next for an object.
#[derive(Debug, PartialEq)]
enum Step {
    /// A change of the object, before the registry hears of it.
    First(Change),
    /// The registry's turn.
    Ask(pb::ApplyRequest),
    Nothing,
}

fn step(object: &DynamicObject, source: &Source) -> Step {
    let name = object.metadata.name.clone().unwrap_or_default();
    let is_held = object
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == FINALIZER);
    match (object.metadata.deletion_timestamp.is_some(), is_held) {
        (true, false) => Step::Nothing,
        (true, true) => Step::Ask(pb::ApplyRequest {
            removed: vec![pb::ObjectName {
                kind: source.kind.to_owned(),
                name,
                ..pb::ObjectName::default()
            }],
            ..pb::ApplyRequest::default()
        }),
        // The registry must not have what nobody would take back.
        (false, false) => Step::First(finalizers(source, &name, &[FINALIZER])),
        (false, true) => {
            let tenant = json!({
                "apiVersion": API_VERSION, "kind": source.kind, "metadata": {"name": name}, "spec": object.data["spec"],
            });
            Step::Ask(pb::ApplyRequest {
                objects: vec![tenant.to_string()],
                ..pb::ApplyRequest::default()
            })
        }
    }
}

/// What the registry's answer means for the object.
fn settled(object: &DynamicObject, source: &Source, reply: &pb::ApplyReply, now: &str) -> Option<Change> {
    if object.metadata.deletion_timestamp.is_some() {
        return Some(finalizers(source, object.metadata.name.as_deref()?, &[]));
    }
    let outcome = reply.outcomes.first()?;
    let outcome = match outcome.change.as_str() {
        "refused" => Outcome::Refused {
            findings: findings(outcome),
            has_older: false,
        },
        _ => Outcome::Taken(findings(outcome)),
    };
    let status = status::of(object, &outcome, None, now)?;
    let version = object.metadata.resource_version.clone();
    Some(Change::Status { version, status })
}

pub(super) fn finalizers(source: &Source, name: &str, finalizers: &[&str]) -> Change {
    let body: Value = json!({
        "apiVersion": source.resource.api_version, "kind": source.resource.kind,
        "metadata": {"name": name, "finalizers": finalizers},
    });
    Change::Apply(body)
}

#[cfg(test)]
mod tests {
    use kube::core::{ApiResource, GroupVersionKind};

    use super::*;

    fn tenant(metadata: Value) -> DynamicObject {
        let mut object = json!({"apiVersion": API_VERSION, "kind": "Tenant", "metadata": metadata, "spec": {"namespaces": ["shop"]}});
        object["metadata"]["name"] = "shop".into();
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn the_registry_lets_go_before_the_object_does() {
        let source = Source {
            kind: "Tenant",
            resource: ApiResource::from_gvk(&GroupVersionKind::gvk("isthmus.dev", "v1", "Tenant")),
        };
        let new = tenant(json!({}));
        assert_eq!(
            step(&new, &source),
            Step::First(finalizers(&source, "shop", &[FINALIZER]))
        );

        let held = tenant(json!({"finalizers": [FINALIZER]}));
        let Step::Ask(request) = step(&held, &source) else {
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
        let Some(Change::Status { status, .. }) = settled(&held, &source, &reply("created"), "2026-10-01T10:00:00Z")
        else {
            panic!("nothing is said")
        };
        assert_eq!(status["conditions"][0]["status"], "True");

        let ending = json!({"finalizers": [FINALIZER], "deletionTimestamp": "2026-10-01T10:00:00Z"});
        let ending = tenant(ending);
        let Step::Ask(request) = step(&ending, &source) else {
            panic!("not removed")
        };
        assert_eq!((request.removed[0].name.as_str(), request.objects.len()), ("shop", 0));
        assert_eq!(
            settled(&ending, &source, &reply("removed"), ""),
            Some(finalizers(&source, "shop", &[]))
        );
        let gone = tenant(json!({"deletionTimestamp": "2026-10-01T10:00:00Z"}));
        assert_eq!(step(&gone, &source), Step::Nothing);
    }
}
