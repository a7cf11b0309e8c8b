//! Fetches tokens and keys from the registry on demand. One task makes the calls, one at a time, so equal requests share
//! a call, and a slow response is cached even if its client has left.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::LocalIdentity,
    net::nodes::RegistryNodes,
    ops::MetricsRegistry,
    renew::call_registry,
    runtime::{ExitPolicy, TaskSupervisor, clock},
};
use parking_lot::Mutex;
use proto::registry::v1::{self as pb, jwt_svids_client::JwtSvidsClient};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tonic::{Code, Status, transport::Channel};
use tracing::warn;

use super::cache::{CachedJwtItem, JwtCache, JwtItem};

/// One call for each connection that the socket serves.
const WAITING_MAX: usize = 1_024;
/// Long enough to try a second node.
const FETCH_WAIT: Duration = Duration::from_secs(10);
/// How long a client waits for a replacement of what is still usable.
const REFRESH_WAIT: Duration = Duration::from_millis(500);
/// An error is repeated for this long, so that an application's retries do not reach the registry.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

type FetchJob = (JwtItem, oneshot::Sender<Result<String, Status>>);

pub(crate) struct JwtSource {
    pub(super) identity: LocalIdentity,
    nodes: RegistryNodes,
    metrics: MetricsRegistry,
    jobs: mpsc::Sender<FetchJob>,
    /// A leaf lock.
    cache: Mutex<JwtCache>,
    /// The error of the last call, if it failed. A leaf lock.
    failure: Mutex<Option<(Instant, Status)>>,
    /// When the running call began. A leaf lock.
    busy_since: Mutex<Option<Instant>>,
}

impl JwtSource {
    pub(crate) fn start(
        identity: &LocalIdentity,
        nodes: &RegistryNodes,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Arc<Self> {
        let (jobs, queue) = mpsc::channel(WAITING_MAX);
        let source = Arc::new(Self {
            identity: identity.clone(),
            nodes: nodes.clone(),
            metrics: metrics.clone(),
            jobs,
            cache: Mutex::default(),
            failure: Mutex::default(),
            busy_since: Mutex::default(),
        });
        tasks.spawn_until_shutdown("jwt-svids", ExitPolicy::StopProcess, Arc::clone(&source).run(queue));
        source
    }

    /// Returns the token, or the keys as a JWK set.
    pub(super) async fn get(&self, item: &JwtItem) -> Result<String, Status> {
        if !self.identity.is_usable(clock::wall()) {
            return Err(Status::permission_denied(
                "this workload is revoked, or its certificate has expired",
            ));
        }
        let busy_for = self.busy_since.lock().map_or(Duration::ZERO, |since| since.elapsed());
        let wait = match self.cached(item) {
            Some(entry) if entry.is_fresh(clock::wall(), self.sequence()) => return Ok(entry.text),
            // The registry is slow, so another job would only fill the queue.
            Some(entry) if busy_for >= REFRESH_WAIT => return Ok(entry.text),
            Some(_) => REFRESH_WAIT.saturating_sub(busy_for),
            None => FETCH_WAIT,
        };
        let (reply, replied) = oneshot::channel();
        let fetched = if self.jobs.try_send((item.clone(), reply)).is_err() {
            self.count("overflow");
            Err(Status::resource_exhausted(
                "too many calls are waiting for the registry",
            ))
        } else if let Ok(Ok(result)) = tokio::time::timeout(wait, replied).await {
            result
        } else {
            Err(Status::unavailable("registry did not respond in time"))
        };
        fetched.or_else(|status| self.cached(item).map(|entry| entry.text).ok_or(status))
    }

    async fn run(self: Arc<Self>, mut queue: mpsc::Receiver<FetchJob>) {
        while let Some((item, reply)) = queue.recv().await {
            *self.busy_since.lock() = Some(clock::now());
            let result = Box::pin(self.refresh(item)).await;
            *self.busy_since.lock() = None;
            let _ = reply.send(result); // The client may have stopped waiting.
        }
    }

    async fn refresh(&self, item: JwtItem) -> Result<String, Status> {
        let (requested_at, sequence) = (clock::wall(), self.sequence());
        if let Some(entry) = self.cached(&item).filter(|it| it.is_fresh(requested_at, sequence)) {
            return Ok(entry.text);
        }
        let failure = self.failure.lock().clone();
        if let Some((_, status)) = failure.filter(|(at, _)| at.elapsed() < FAILURE_PAUSE) {
            return Err(status);
        }

        let (text, lifetime) = self
            .fetch(item.clone())
            .await
            .inspect_err(|status| self.record_failure(status))?;
        *self.failure.lock() = None;
        self.count("fetched");
        let entry = CachedJwtItem {
            text: text.clone(),
            requested_at,
            lifetime,
            sequence,
        };
        if self.cache.lock().insert(item, entry) {
            self.count("evicted");
        }
        Ok(text)
    }

    async fn fetch(&self, item: JwtItem) -> Result<(String, Option<Duration>), Status> {
        let JwtItem::Token { audience } = item else {
            let call =
                |channel: Channel| async move { JwtSvidsClient::new(channel).get_keys(pb::JwtKeysRequest {}).await };
            return Ok((call_registry(&self.identity, &self.nodes, call).await?.jwks, None));
        };
        let request = pb::JwtSvidRequest { audience };
        let call = |channel: Channel| async move { JwtSvidsClient::new(channel).issue(request).await };
        let reply = call_registry(&self.identity, &self.nodes, call).await?;
        Ok((reply.token, Some(Duration::from_millis(reply.lifetime_ms))))
    }

    fn record_failure(&self, status: &Status) {
        self.count("failed");
        if status.code() == Code::PermissionDenied {
            *self.cache.lock() = JwtCache::default();
        }
        if self.failure.lock().replace((clock::now(), status.clone())).is_none() {
            warn!(error = status.message(), "cannot fetch a JWT-SVID or its keys");
        }
    }

    fn cached(&self, item: &JwtItem) -> Option<CachedJwtItem> {
        let now = clock::wall();
        self.cache.lock().get(item, now)
    }

    fn sequence(&self) -> u64 {
        let bundle = self.identity.bundle(&self.identity.trust_domain());
        bundle.map_or(0, |bundle| bundle.sequence())
    }

    fn count(&self, event: &str) {
        let help = "JWT-SVIDs and key sets: fetched, failed, evicted from a full cache, or overflow of the queue";
        self.metrics
            .counter("isthmus_spiffe_jwt_total", help, &[("event", event)])
            .increment(1);
    }
}
