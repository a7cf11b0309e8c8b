//! What all watches of the API server share: their timeout and backoff, the filter for running pods, and error
//! logging. Also the watch of a single object.

use std::{fmt, time::Duration};

use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use kube::{
    Api, Client,
    core::{ApiResource, DynamicObject},
    runtime::{
        utils::Backoff,
        watcher::{self, Event, watcher},
    },
};
use mesh::{
    model::ObjectId,
    runtime::{ExponentialBackoff, clock},
};
use tokio::time::Instant;
use tracing::warn;

/// Server-side timeout of a watch. A silently dropped connection is detected 5 s after this timeout.
pub(crate) const WATCH_SECONDS: u32 = 60;
/// Field selector that excludes terminated pods.
pub(crate) const NON_TERMINATED_PODS: &str = "status.phase!=Succeeded,status.phase!=Failed";
/// Minimum and maximum backoff of a single object's watch. Short, because its Role may be just about to arrive.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));
/// How long a new watch may be forbidden before its object counts as missing.
const PERMISSION_WAIT: Duration = Duration::from_secs(15);

/// Backoff of a watch that only a few replicas run. With the default of `kube`, it can stay behind for up to a minute
/// after the API server has recovered.
pub(crate) struct WatchBackoff(ExponentialBackoff);

impl Default for WatchBackoff {
    fn default() -> Self {
        // Every attempt to list resets the backoff, so the first wait must not be short.
        Self(ExponentialBackoff::new(Duration::from_millis(1_600), RETRY.1))
    }
}

impl Iterator for WatchBackoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        Some(self.0.next_wait())
    }
}

impl Backoff for WatchBackoff {
    fn reset(&mut self) {
        self.0.reset();
    }
}

/// Logs a watch error and returns `None`. The watcher restarts by itself.
pub(crate) fn log_watch_error<K>(what: &str, event: Result<Event<K>, impl fmt::Display>) -> Option<Event<K>> {
    event
        .inspect_err(|error| warn!(%error, "cannot watch {what}; using the last known state"))
        .ok()
}

/// Yields the current version of one object and then each change; `None` while it does not exist. Needs `list` and
/// `watch` only for that name.
pub(crate) fn watch_named_object(
    client: &Client,
    resource: &ApiResource,
    namespace: &str,
    name: &str,
) -> BoxStream<'static, Option<DynamicObject>> {
    // The names come from other people's objects, and become part of a URL and of a field selector.
    if [namespace, name]
        .into_iter()
        .any(|part| ObjectId::check_name(part).is_err())
    {
        return stream::iter([None]).boxed();
    }
    let api = Api::namespaced_with(client.clone(), namespace, resource);
    watch_by_name(api, name, format!("{} {namespace}/{name}", resource.kind))
}

/// Like [`watch_named_object`], for a kind without namespaces and a name that the caller trusts.
pub(crate) fn watch_cluster_object(
    client: &Client,
    resource: &ApiResource,
    name: &str,
) -> BoxStream<'static, Option<DynamicObject>> {
    let api = Api::all_with(client.clone(), resource);
    watch_by_name(api, name, format!("{} {name}", resource.kind))
}

fn watch_by_name(api: Api<DynamicObject>, name: &str, what: String) -> BoxStream<'static, Option<DynamicObject>> {
    let settings = watcher::Config::default().timeout(WATCH_SECONDS);
    let watch = NamedObjectWatch {
        events: watcher(api, settings.fields(&format!("metadata.name={name}"))).boxed(),
        what,
        name: name.to_owned(),
        missing_at: Some(clock::now() + PERMISSION_WAIT),
    };
    let next = |mut watch: NamedObjectWatch| async move { Some((watch.next_version().await?, watch)) };
    stream::unfold(watch, next).boxed()
}

struct NamedObjectWatch {
    events: BoxStream<'static, watcher::Result<Event<DynamicObject>>>,
    what: String,
    name: String,
    /// When a forbidden object counts as missing; `None` after the first version.
    missing_at: Option<Instant>,
}

impl NamedObjectWatch {
    async fn next_version(&mut self) -> Option<Option<DynamicObject>> {
        let (mut listed, mut backoff) = (None, ExponentialBackoff::new(RETRY.0, RETRY.1));
        let is_named = |object: &DynamicObject| object.metadata.name.as_ref() == Some(&self.name);
        let version = loop {
            let event = self.events.next().await?;
            let is_forbidden = match &event {
                Err(watcher::Error::InitialListFailed(kube::Error::Api(status))) => status.code == 403,
                _ => false,
            };
            match log_watch_error(&self.what, event) {
                None if is_forbidden && self.missing_at.is_some_and(|at| at <= clock::now()) => break None,
                None => tokio::time::sleep(backoff.next_wait()).await,
                Some(Event::Init) => listed = None,
                Some(Event::InitApply(object)) if is_named(&object) => listed = Some(object),
                Some(Event::InitDone) => break listed,
                Some(Event::Apply(object)) if is_named(&object) => break Some(object),
                Some(Event::Delete(object)) if is_named(&object) => break None,
                Some(_) => {}
            }
        };
        self.missing_at = None;
        Some(version)
    }
}
