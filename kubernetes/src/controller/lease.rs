//! Leader election by Lease. A former leader may still have a write in flight, so writes must be idempotent.

use std::time::Duration;

use k8s_openapi::{
    api::coordination::v1::{Lease as Object, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::MicroTime,
    jiff::Timestamp,
};
use kube::{Api, Client, Error, api::PostParams};
use mesh::{identity::system, runtime::clock};
use tokio::time::Instant;
use tracing::warn;

const NAME: &str = "isthmus-controller";
/// Other replicas may take over this long after the last renewal.
const LEASE_DURATION: Duration = Duration::from_secs(15);
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// After a failed renewal. Short enough for another attempt even if the first one has timed out.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A leader that cannot renew for this long steps down, well before another can take over.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// One replica's handle to the leader election Lease.
pub(super) struct LeaderLease {
    api: Api<Object>,
    identity: String,
    /// The last observed spec and when it changed, by the local clock. Other replicas' clocks are not trusted.
    seen: Option<(LeaseSpec, Instant)>,
}

impl LeaderLease {
    /// `identity` must be unique among replicas.
    pub(super) fn new(client: Client, identity: String) -> Self {
        Self {
            api: Api::namespaced(client, system::NAMESPACE),
            identity,
            seen: None,
        }
    }

    /// Waits until this replica holds the lease. Cancel safe.
    pub(super) async fn acquire(&mut self) {
        loop {
            match self.try_acquire_or_renew().await {
                Ok(true) => return,
                Ok(false) => {}
                // Another replica won the race.
                Err(Error::Api(status)) if status.code == 409 => {}
                Err(error) => {
                    warn!(%error, "cannot acquire the lease {NAME}; check the API server and this account's role")
                }
            }
            tokio::time::sleep(RENEW_INTERVAL).await;
        }
    }

    /// Renews the lease and returns once it is lost. Cancel safe.
    pub(super) async fn renew_until_lost(&mut self) {
        let (mut renewed, mut delay) = (clock::now(), RENEW_INTERVAL);
        loop {
            let renewal = async {
                tokio::time::sleep(delay).await;
                // Measure the lease from before the write, so that this replica never expects it to last longer than
                // other replicas do.
                (clock::now(), self.try_acquire_or_renew().await)
            };
            let outcome = tokio::time::timeout_at(renewed + RENEW_DEADLINE, renewal).await;
            match outcome {
                Ok((begun, Ok(true))) => {
                    (renewed, delay) = (begun, RENEW_INTERVAL.saturating_sub(clock::now() - begun))
                }
                // A conflict is retried too: the other write may be this replica's own, which had timed out.
                Ok((_, Err(error))) => {
                    warn!(%error, "cannot renew the lease {NAME}; retrying");
                    delay = RETRY_INTERVAL;
                }
                Ok((_, Ok(false))) | Err(_) => return,
            }
        }
    }

    /// Releases the lease if held, so another replica can take over immediately.
    pub(super) async fn release(self) {
        let giving = async {
            if let Some(mut lease) = self.api.get_opt(NAME).await?
                && let Some(spec) = &mut lease.spec
                && spec.holder_identity.take().as_ref() == Some(&self.identity)
            {
                self.api.replace(NAME, &PostParams::default(), &lease).await?;
            }
            Ok::<_, Error>(())
        };
        // On failure the lease expires soon anyway.
        let _ = tokio::time::timeout(CALL_TIMEOUT / 4, giving).await;
    }

    /// Returns false if another replica holds the lease.
    async fn try_acquire_or_renew(&mut self) -> Result<bool, Error> {
        let attempt = tokio::time::timeout(CALL_TIMEOUT, self.try_write_lease()).await;
        attempt.unwrap_or_else(|_| Err(Error::Service("timed out".into())))
    }

    async fn try_write_lease(&mut self) -> Result<bool, Error> {
        let held = self.api.get_opt(NAME).await?;
        let is_new = held.is_none();
        let mut lease = held.unwrap_or_default();
        lease.metadata.name = Some(NAME.to_owned());
        let spec = lease.spec.get_or_insert_default();
        let now = clock::now();
        let since = match &self.seen {
            Some((seen, since)) if seen == spec => *since,
            _ => now,
        };
        self.seen = Some((spec.clone(), since));
        if !is_lease_available(spec, &self.identity, now - since) {
            return Ok(false);
        }
        renew_lease_spec(spec, &self.identity);
        if is_new {
            self.api.create(&PostParams::default(), &lease).await?;
        } else {
            // The update carries the observed resource version, so a concurrent change rejects it.
            self.api.replace(NAME, &PostParams::default(), &lease).await?;
        }
        Ok(true)
    }
}

/// Whether `me` may take the lease, given how long it has been unchanged.
fn is_lease_available(spec: &LeaseSpec, me: &str, unchanged: Duration) -> bool {
    let lasts = spec.lease_duration_seconds.and_then(|secs| u64::try_from(secs).ok());
    match spec.holder_identity.as_deref() {
        None | Some("") => true,
        Some(holder) => holder == me || unchanged >= lasts.map_or(LEASE_DURATION, Duration::from_secs),
    }
}

fn renew_lease_spec(spec: &mut LeaseSpec, me: &str) {
    let now = Timestamp::from_millisecond(clock::wall().0).ok().map(MicroTime);
    if spec.holder_identity.as_deref() != Some(me) {
        spec.holder_identity = Some(me.to_owned());
        spec.acquire_time.clone_from(&now);
        spec.lease_transitions = Some(spec.lease_transitions.unwrap_or(0).saturating_add(1));
    }
    spec.renew_time = now;
    spec.lease_duration_seconds = i32::try_from(LEASE_DURATION.as_secs()).ok();
}

#[cfg(test)]
mod tests {
    use kube::client::Body;
    use serde_json::json;

    use super::*;
    use crate::controller::testing::MockApiServer;

    #[test]
    fn lease_is_free_when_released_or_expired() {
        let mut spec = LeaseSpec::default();
        assert!(is_lease_available(&spec, "b", Duration::ZERO));
        renew_lease_spec(&mut spec, "a");
        for (me, unchanged, expected) in [("a", 0, true), ("b", 0, false), ("b", 14, false), ("b", 15, true)] {
            assert_eq!(
                is_lease_available(&spec, me, Duration::from_secs(unchanged)),
                expected,
                "{me} after {unchanged} s"
            );
        }
        renew_lease_spec(&mut spec, "a");
        assert_eq!(spec.lease_transitions, Some(1), "a renewal is no transition");
    }

    #[tokio::test]
    async fn one_replica_holds_lease_until_released() {
        let server = MockApiServer::start().await;
        let (mut a, mut b) = (
            LeaderLease::new(server.client(), "a".into()),
            LeaderLease::new(server.client(), "b".into()),
        );
        a.acquire().await;
        assert!(!b.try_acquire_or_renew().await.unwrap());
        assert!(a.try_acquire_or_renew().await.unwrap(), "renewed");
        a.release().await;
        assert!(b.try_acquire_or_renew().await.unwrap());
    }

    /// The lease of replica `a`, on an API server that answers the first `failures` writes with `code`.
    fn build_failing_lease(holder: &'static str, code: u16, mut failures: u32) -> LeaderLease {
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let (code, body) = if request.method() == http::Method::PUT && failures > 0 {
                failures -= 1;
                (code, json!({"status": "Failure", "code": code}))
            } else {
                (
                    200,
                    json!({"metadata": {"name": NAME}, "spec": {"holderIdentity": holder}}),
                )
            };
            let body = Body::from(body.to_string().into_bytes());
            std::future::ready(http::Response::builder().status(code).body(body))
        });
        LeaderLease::new(Client::new(server, "default"), "a".into())
    }

    #[tokio::test(start_paused = true)]
    async fn failed_renewals_are_retried_until_the_deadline() {
        for (holder, code, failures, lost_after_seconds) in [
            ("a", 500, 1, None),
            ("a", 500, 8, None),
            ("a", 409, 1, None),
            ("a", 500, u32::MAX, Some(10)),
            ("b", 200, 0, Some(5)),
        ] {
            let (mut lease, started) = (build_failing_lease(holder, code, failures), clock::now());
            let lost = tokio::time::timeout(4 * LEASE_DURATION, Box::pin(lease.renew_until_lost())).await;
            let seconds = lost.ok().map(|()| (clock::now() - started).as_secs());
            assert_eq!(seconds, lost_after_seconds, "{failures} times {code}");
        }
    }
}
