//! Pending writes to Kubernetes objects, and the task that performs them.

use std::{mem, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::jiff::Timestamp;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
    core::{ApiResource, DynamicObject},
};
use mesh::runtime::clock;
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::warn;

use super::objects::MANAGED_BY;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Writes in flight at once. A Gateway takes a dozen calls, and a busy API server is slow to answer each.
const CONCURRENT_WRITES_MAX: usize = 8;
/// Field manager for server-side apply.
const FIELD_MANAGER: &str = "isthmus";

/// A write to one Kubernetes object.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PendingKubeWrite {
    resource: ApiResource,
    /// The object's namespace; empty for cluster-scoped objects.
    namespace: String,
    name: String,
    /// The UID and `resourceVersion` of the object that the write was planned for.
    observed: Preconditions,
    change: KubeWriteOp,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum KubeWriteOp {
    /// Creates or updates the object with server-side apply.
    Apply(Value),
    /// Like `Apply`, but leaves an object of that name alone if this controller did not create it.
    ApplyUnlessForeign(Value),
    /// Patches the status, unless the object has changed since it was observed.
    Status(Value),
    /// Deletes the object if it still has the observed UID and `resourceVersion`, so a newer object with the same name
    /// is not deleted.
    Delete,
}

impl KubeWriteOp {
    /// Addresses this operation to an existing object.
    pub(super) fn for_object(self, resource: &ApiResource, object: &DynamicObject) -> PendingKubeWrite {
        PendingKubeWrite {
            resource: resource.clone(),
            namespace: object.namespace().unwrap_or_default(),
            name: object.name_any(),
            observed: Preconditions {
                uid: object.uid(),
                resource_version: object.resource_version(),
            },
            change: self,
        }
    }
}

/// Performs each published batch of writes. Failed writes are retried by the next reconcile.
pub(super) async fn run_kube_writer(client: &Client, mut changes: watch::Receiver<Vec<PendingKubeWrite>>) {
    while changes.changed().await.is_ok() {
        let due = changes.borrow_and_update().clone();
        write_batch(&due, |write| write.try_write(client)).await;
    }
}

/// Consecutive writes with the same kind and operation run concurrently. Others keep their order, since an object may
/// need an earlier one. Stops after a timeout, because the remaining writes would time out too.
async fn write_batch<'a, F>(batch: &'a [PendingKubeWrite], try_write: impl Fn(&'a PendingKubeWrite) -> F)
where
    F: Future<Output = bool>,
{
    let groups: Vec<_> = batch.chunk_by(PendingKubeWrite::has_same_kind_and_operation).collect();
    for group in groups {
        let mut waiting = group.iter();
        let mut running: FuturesUnordered<_> = waiting.by_ref().take(CONCURRENT_WRITES_MAX).map(&try_write).collect();
        while let Some(has_responded) = running.next().await {
            if !has_responded {
                return;
            }
            running.extend(waiting.next().map(&try_write));
        }
    }
}

impl PendingKubeWrite {
    /// Creates or updates the object that `object.metadata` names.
    pub(super) fn apply(resource: &ApiResource, object: Value) -> Self {
        Self::for_body(resource, object, KubeWriteOp::Apply)
    }

    /// Like [`Self::apply`], but leaves an existing object alone unless this controller manages it.
    pub(super) fn apply_unless_foreign(resource: &ApiResource, object: Value) -> Self {
        Self::for_body(resource, object, KubeWriteOp::ApplyUnlessForeign)
    }

    fn for_body(resource: &ApiResource, object: Value, change: fn(Value) -> KubeWriteOp) -> Self {
        let text = |key: &str| object["metadata"][key].as_str().unwrap_or_default().to_owned();
        Self {
            resource: resource.clone(),
            namespace: text("namespace"),
            name: text("name"),
            observed: Preconditions::default(),
            change: change(object),
        }
    }

    pub(super) fn delete(resource: &ApiResource, object: &DynamicObject) -> Self {
        KubeWriteOp::Delete.for_object(resource, object)
    }

    fn has_same_kind_and_operation(&self, other: &Self) -> bool {
        self.resource == other.resource && mem::discriminant(&self.change) == mem::discriminant(&other.change)
    }

    /// Performs the write. Returns false if the API server timed out.
    pub(super) async fn try_write(&self, client: &Client) -> bool {
        let (kind, namespace, name) = (&self.resource.kind, &self.namespace, &self.name);
        match tokio::time::timeout(CALL_TIMEOUT, self.write(client)).await {
            Ok(Ok(())) => {}
            // The object was changed or deleted concurrently; the watch will report it.
            Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409) => {}
            Ok(Err(error)) => warn!(%error, "cannot write {kind} {namespace}/{name} to the cluster"),
            Err(_) => {
                warn!("API server did not respond within {CALL_TIMEOUT:?}; cluster objects will be written later");
                return false;
            }
        }
        true
    }

    async fn write(&self, client: &Client) -> Result<(), kube::Error> {
        let api: Api<DynamicObject> = match self.namespace.as_str() {
            "" => Api::all_with(client.clone(), &self.resource),
            namespace => Api::namespaced_with(client.clone(), namespace, &self.resource),
        };
        let is_foreign = |held: DynamicObject| held.labels().get(MANAGED_BY.0).is_none_or(|by| by != MANAGED_BY.1);
        if matches!(self.change, KubeWriteOp::ApplyUnlessForeign(_))
            && api.get_opt(&self.name).await?.is_some_and(is_foreign)
        {
            let (kind, namespace, name) = (&self.resource.kind, &self.namespace, &self.name);
            warn!("{kind} {namespace}/{name} was not created by Isthmus and is left alone; delete or rename it");
            return Ok(());
        }
        match &self.change {
            KubeWriteOp::Apply(object) | KubeWriteOp::ApplyUnlessForeign(object) => {
                let parameters = PatchParams::apply(FIELD_MANAGER).force();
                api.patch(&self.name, &parameters, &Patch::Apply(object)).await?;
            }
            KubeWriteOp::Status(status) => {
                let version = &self.observed.resource_version;
                let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "status": status}));
                api.patch_status(&self.name, &PatchParams::default(), &patch).await?;
            }
            KubeWriteOp::Delete => {
                let parameters = DeleteParams::default().preconditions(self.observed.clone());
                api.delete(&self.name, &parameters).await?;
            }
        }
        Ok(())
    }
}

/// The current time in RFC 3339 format.
pub(super) fn now_rfc3339() -> String {
    format_rfc3339(clock::wall().0)
}

/// Formats Unix milliseconds as RFC 3339.
pub(super) fn format_rfc3339(ms: i64) -> String {
    let time = Timestamp::from_millisecond(ms).unwrap_or_default();
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use k8s_openapi::api::rbac::v1::{Role, RoleBinding};

    use super::*;

    /// The second at which each write starts, if each takes one. Needs a paused clock.
    async fn list_start_times(batch: &[PendingKubeWrite], has_responded: bool) -> Vec<u64> {
        let (started, times) = (clock::now(), RefCell::new(Vec::new()));
        let try_write = |_| async {
            times.borrow_mut().push(started.elapsed().as_secs());
            tokio::time::sleep(Duration::from_secs(1)).await;
            has_responded
        };
        write_batch(batch, try_write).await;
        times.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn similar_writes_overlap_until_one_times_out() {
        let (role, binding) = (ApiResource::erase::<Role>(&()), ApiResource::erase::<RoleBinding>(&()));
        let mut batch = vec![PendingKubeWrite::apply(&role, Value::Null); CONCURRENT_WRITES_MAX + 1];
        batch.push(PendingKubeWrite::apply(&binding, Value::Null));
        batch.push(PendingKubeWrite::delete(&binding, &DynamicObject::new("old", &binding)));
        let first = vec![0; CONCURRENT_WRITES_MAX];
        assert_eq!(list_start_times(&batch, false).await, first);
        assert_eq!(list_start_times(&batch, true).await, [first, vec![1, 2, 3]].concat());
    }
}
