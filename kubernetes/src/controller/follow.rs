//! Follows the cluster's objects and publishes the registry's desired state. An API server outage leaves that state
//! unchanged.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, stream::BoxStream};
use kube::{
    Api, Client,
    core::{ApiResource, DynamicObject},
    runtime::{
        WatchStreamExt,
        reflector::{self, Store, store::Writer},
        watcher::{self, Event, watcher},
    },
};
use mesh::{model::ClusterId, runtime::clock};
use tokio::sync::watch;

use super::{
    cluster::ServiceSelectors,
    kinds::{InstalledKind, KindsByGroup, run_with_installed_kinds},
    objects::RegistryObjects,
};
use crate::{
    discovery::ClusterDiscovery,
    watch::{WATCH_SECONDS, WatchBackoff, log_watch_error},
};

/// Debounce delay for bursts of events. A new pod takes longer than this to start.
pub(super) const DEBOUNCE: Duration = Duration::from_millis(300);
/// Minimum time between two versions of the ServiceSelectors. Short, because a pod whose service account is new to a
/// Service waits for it.
const SELECTOR_INTERVAL: Duration = Duration::from_millis(100);

/// The registry's desired objects; `None` until they are known.
pub(super) type DesiredObjects = Option<Arc<RegistryObjects>>;
/// Yields an item for each watch event: `true` if the reflected objects changed.
pub(super) type WatchChangeStream = BoxStream<'static, bool>;

/// Publishes the desired ServiceSelectors of the cluster `id`. Never returns.
pub(super) async fn publish_service_selectors(
    discovery: &ClusterDiscovery,
    id: &ClusterId,
    wanted: &watch::Sender<DesiredObjects>,
) {
    let (mut subscription, mut selectors) = (discovery.subscribe(), ServiceSelectors::default());
    let start = clock::now();
    loop {
        let changes = match selectors.next_expiry() {
            Some(due) => tokio::time::timeout_at(start + due, subscription.next_changes())
                .await
                .unwrap_or_default(),
            None => subscription.next_changes().await,
        };
        if discovery.read(|index| selectors.update(index, &changes, id, clock::now() - start)) {
            publish_desired_objects(wanted, selectors.objects().cloned());
            tokio::time::sleep(SELECTOR_INTERVAL).await;
        }
    }
}

/// Runs `reconcile` on the objects of the one kind in `kinds`, whenever that kind is installed. Never returns.
pub(super) async fn run_kind_reconciler<F: Future<Output = ()>>(
    client: &Client,
    kinds: &KindsByGroup,
    reconcile: impl Fn(InstalledKind, Store<DynamicObject>, WatchChangeStream) -> F,
) {
    let reconcile = &reconcile;
    let follow = |mut sources: Vec<InstalledKind>| async move {
        let Some(source) = sources.pop() else {
            return std::future::pending().await;
        };
        let (store, changes) = reflect_kind(client, &source.resource, "");
        reconcile(source, store, changes).await;
    };
    run_with_installed_kinds(client, kinds, follow).await;
}

/// Reflects one kind into a store, filtered by `labels` if non-empty.
pub(super) fn reflect_kind(
    client: &Client,
    kind: &ApiResource,
    labels: &str,
) -> (Store<DynamicObject>, WatchChangeStream) {
    reflect_kind_filtered(client, kind, labels, |_| true)
}

/// Like [`reflect_kind`], but only objects that match the predicate count as changes.
pub(super) fn reflect_kind_filtered(
    client: &Client,
    kind: &ApiResource,
    labels: &str,
    is_relevant: impl Fn(&DynamicObject) -> bool + Send + 'static,
) -> (Store<DynamicObject>, WatchChangeStream) {
    let (held, events) = reflect_kind_events(client, kind, labels);
    let changes = events.map(move |event| match event {
        Some(Event::Apply(object) | Event::Delete(object)) => is_relevant(&object),
        event => event.is_some(),
    });
    (held, changes.boxed())
}

/// Like [`reflect_kind`], but yields each event, or `None` for an error.
pub(super) fn reflect_kind_events(
    client: &Client,
    kind: &ApiResource,
    labels: &str,
) -> (Store<DynamicObject>, BoxStream<'static, Option<Event<DynamicObject>>>) {
    let writer = Writer::new(kind.clone());
    let held = writer.as_reader();
    let api = Api::<DynamicObject>::all_with(client.clone(), kind);
    let settings = watcher::Config::default().timeout(WATCH_SECONDS).labels(labels);
    let watch = watcher(api, settings).backoff(WatchBackoff::default());
    let watch = watch.modify(|object| object.metadata.managed_fields = None);
    let what = kind.kind.clone();
    let events = reflector::reflector(writer, watch).map(move |event| log_watch_error(&what, event));
    (held, events.boxed())
}

/// Whether the store has received its first complete list.
pub(super) fn is_store_synced(store: &Store<DynamicObject>) -> bool {
    matches!(store.wait_until_ready().now_or_never(), Some(Ok(())))
}

/// Publishes the desired objects, notifying receivers only on a change.
pub(super) fn publish_desired_objects(wanted: &watch::Sender<DesiredObjects>, new: Option<RegistryObjects>) {
    wanted.send_if_modified(|old| {
        let is_new = old.as_deref() != new.as_ref();
        if is_new {
            *old = new.map(Arc::new);
        }
        is_new
    });
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::controller::testing::MockApiServer;

    fn build_test_service(name: &str) -> Value {
        json!({"metadata": {"name": name, "namespace": "shop"}, "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}})
    }

    fn build_test_pod(name: &str, app: &str, account: &str) -> Value {
        json!({"metadata": {"name": name, "namespace": "shop", "labels": {"app": app}}, "spec": {"serviceAccountName": account}})
    }

    /// Waits until the desired objects have the expected names and accounts.
    async fn wait_for_selectors(wanted: &mut watch::Receiver<DesiredObjects>, expected: &[(&str, &[&str])]) {
        let expected: Vec<_> = expected
            .iter()
            .map(|(name, accounts)| ((*name).to_owned(), json!(accounts)))
            .collect();
        let is_met = |wanted: &DesiredObjects| {
            let objects = wanted.iter().flat_map(|objects| objects.iter());
            let seen: Vec<_> = objects
                .map(|(name, object)| (name.name.clone(), object["spec"]["accounts"].clone()))
                .collect();
            wanted.is_some() && seen == expected
        };
        let met = tokio::time::timeout(Duration::from_secs(20), wanted.wait_for(is_met)).await;
        assert!(met.is_ok_and(|met| met.is_ok()), "not seen: {expected:?}");
    }

    #[tokio::test]
    async fn watch_recovers_from_outage_and_expired_resource_version() {
        let server = MockApiServer::start().await;
        server.put("api/v1", "services", build_test_service("pay"));
        server.put("api/v1", "pods", build_test_pod("pay-1", "pay", "pay"));
        let (sender, mut wanted) = watch::channel(None);
        let steps = async {
            wait_for_selectors(&mut wanted, &[("pay", &["pay"])]).await;
            server.put("api/v1", "services", build_test_service("web"));
            wait_for_selectors(&mut wanted, &[("pay", &["pay"]), ("web", &[])]).await;
            server.put("api/v1", "pods", build_test_pod("web-1", "web", "web"));
            wait_for_selectors(&mut wanted, &[("pay", &["pay"]), ("web", &["web"])]).await;

            // Nothing is removed during an outage, and missed changes arrive afterward.
            wanted.mark_unchanged();
            server.start_outage().await;
            server.delete("api/v1", "services", "shop", "pay");
            server.put("api/v1", "pods", build_test_pod("web-2", "web", "other"));
            assert!(tokio::time::timeout(DEBOUNCE * 4, wanted.changed()).await.is_err());
            server.end_outage();
            wait_for_selectors(&mut wanted, &[("web", &["other", "web"])]).await;

            // 410 Gone: the watch's resource version has expired.
            server.start_outage().await;
            server.delete("api/v1", "pods", "shop", "web-1");
            server.compact();
            server.end_outage();
            wait_for_selectors(&mut wanted, &[("web", &["other"])]).await;
            assert!(server.expired_watch_count() > 0, "the watch received 410 Gone");
        };
        let (id, discovery) = ("eu".parse().unwrap(), ClusterDiscovery::default());
        tokio::select! {
            () = discovery.run(server.client()) => {}
            () = publish_service_selectors(&discovery, &id, &sender) => {}
            () = steps => {}
        }
    }
}
