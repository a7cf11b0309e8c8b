//! Admission control for a registry's listeners: applies per-caller limits, so that no caller can exhaust the node, and
//! authorizes each call with the table in `authz`.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use mesh::{
    identity::{SpiffeId, TrustDomain},
    net::{
        caller_limits::{CallerLimitConfig, CallerLimitError, CallerLimits},
        grpc::{AdmissionPermit, CallInterceptor, GrpcCaller},
        pending_handshakes::client_source_key,
    },
    ops::MetricsRegistry,
    runtime::clock,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};
use tonic::Status;
use tracing::info;

use crate::{
    config::LimitConfig,
    error::{CALL_RATE, RegistryApiError},
    identity::authz::{self, CallerRole},
    metrics::metric_handles,
    store::raft::QuorumState,
};

/// Request size limit for unauthenticated callers. Far more than a CSR or a peering request needs.
const UNAUTHENTICATED_BYTES_MAX: u64 = 256 * 1024;
/// Concurrent calls per unauthenticated source address.
const UNAUTHENTICATED_CALLS_MAX: u32 = 256;
/// Concurrent renewals per caller beyond `limits.streams_per_caller`.
const RESERVED_RENEWALS: u32 = 256;
/// Burst size for an unauthenticated address, as a multiple of `limits.newcomer_calls`.
const UNAUTHENTICATED_BURST: f64 = 10.0;
/// Minimum interval between log lines about denied calls. The metric counts all of them.
const LOG_INTERVAL_MS: i64 = 1_000;

/// A proxy that cannot renew its certificate stops working, so a full node still serves these.
const RENEWALS: &[&str] = &[
    "/isthmus.registry.v1.Certificates/Issue",
    "/isthmus.registry.v1.ApplicationCertificates/Issue",
];

const WATCH: &str = "/isthmus.registry.v1.Watch/Subscribe";

/// Outside clients cause these calls, so they have a separate allowance and cannot starve an account's renewals.
const COUNT_LIMITS: &str = "/isthmus.registry.v1.RateLimits/Count";
/// That allowance as a multiple of `limits.calls_per_caller`. One peer forwards the calls of all its proxies.
const COUNT_LIMITS_FACTOR: f64 = 10.0;
/// Applications cause the calls of this service, so it has a separate allowance too.
const JWT_SVIDS: &str = "/isthmus.registry.v1.JwtSvids/";

/// What limits are tracked by: the SPIFFE ID or, without one, the source address.
#[derive(Clone, PartialEq, Eq, Hash)]
enum CallerKey {
    Id(SpiffeId),
    Address(IpAddr),
}

impl CallerKey {
    fn from_caller(caller: &GrpcCaller) -> Self {
        match &caller.id {
            Some(id) => Self::Id(id.clone()),
            None => Self::Address(client_source_key(caller.address.ip())),
        }
    }
}

/// Per-caller limiter state, locked only to update one entry.
type SharedCallerLimits = Arc<Mutex<CallerLimits<CallerKey>>>;

/// One open call or connection of a caller, released on drop.
struct CallerPermit {
    table: SharedCallerLimits,
    key: CallerKey,
}

impl Drop for CallerPermit {
    fn drop(&mut self) {
        self.table.lock().release(&self.key);
    }
}

metric_handles! {
    struct AdmissionMetrics {
        full: counter("isthmus_accept_refused_total", "connections refused because the listener was full"),
        denied: counter("isthmus_calls_denied_total", "calls refused because the caller is not allowed to make them"),
        rate_limited: counter("isthmus_calls_limited_total",
            "calls refused because their caller reached a limit, by limit", ("limit", "rate")),
        concurrency_limited: counter("isthmus_calls_limited_total",
            "calls refused because their caller reached a limit, by limit", ("limit", "open")),
    }
}

/// Enforces per-caller limits and authorization on one listener.
pub(crate) struct AdmissionInterceptor {
    trust_domain: TrustDomain,
    limits: LimitConfig,
    calls: SharedCallerLimits,
    count_calls: SharedCallerLimits,
    jwt_calls: SharedCallerLimits,
    connections: SharedCallerLimits,
    /// What is left of `limits.connections`.
    room: Arc<Semaphore>,
    quorum: watch::Receiver<QuorumState>,
    began: Instant,
    last_logged_ms: AtomicI64,
    metrics: AdmissionMetrics,
}

impl AdmissionInterceptor {
    pub(crate) fn new(
        listener: &'static str,
        trust_domain: TrustDomain,
        limits: LimitConfig,
        quorum: watch::Receiver<QuorumState>,
        metrics: &MetricsRegistry,
    ) -> Self {
        Self {
            trust_domain,
            limits,
            calls: SharedCallerLimits::default(),
            count_calls: SharedCallerLimits::default(),
            jwt_calls: SharedCallerLimits::default(),
            connections: SharedCallerLimits::default(),
            room: Arc::new(Semaphore::new(limits.connections)),
            quorum,
            began: clock::now(),
            last_logged_ms: AtomicI64::default(),
            metrics: AdmissionMetrics::new(metrics, &[("listener", listener)]),
        }
    }

    fn limits_for(&self, who: CallerRole) -> CallerLimitConfig {
        let (rate, burst, held_max) = match who {
            CallerRole::Newcomer => (
                self.limits.newcomer_calls,
                UNAUTHENTICATED_BURST,
                UNAUTHENTICATED_CALLS_MAX,
            ),
            _ => (self.limits.calls_per_caller, 2.0, self.limits.streams_per_caller),
        };
        CallerLimitConfig {
            per_second: rate.into(),
            burst: f64::from(rate) * burst,
            held_max,
        }
    }

    fn limit_error(&self, who: CallerRole, over: CallerLimitError) -> RegistryApiError {
        let metrics = &self.metrics;
        let (what, counter, wait) = match over {
            CallerLimitError::Rate { wait } => (CALL_RATE, &metrics.rate_limited, wait),
            CallerLimitError::Held => ("concurrent calls", &metrics.concurrency_limited, Duration::from_secs(1)),
        };
        counter.increment(1);
        let (bound, setting) = match (over, who == CallerRole::Newcomer) {
            (CallerLimitError::Rate { .. }, true) => (self.limits.newcomer_calls, "limits.newcomer_calls"),
            (CallerLimitError::Rate { .. }, false) => (self.limits.calls_per_caller, "limits.calls_per_caller"),
            (CallerLimitError::Held, true) => (UNAUTHENTICATED_CALLS_MAX, "not configurable; use a client certificate"),
            (CallerLimitError::Held, false) => (self.limits.streams_per_caller, "limits.streams_per_caller"),
        };
        RegistryApiError::Limited {
            what,
            bound,
            setting,
            wait,
        }
    }

    fn may_log(&self) -> bool {
        let (now, logged) = (clock::wall().0, &self.last_logged_ms);
        let claim = |last| (now.saturating_sub(last) >= LOG_INTERVAL_MS).then_some(now);
        logged.try_update(Ordering::Relaxed, Ordering::Relaxed, claim).is_ok()
    }
}

impl CallInterceptor for AdmissionInterceptor {
    fn connection(&self, caller: &GrpcCaller) -> Result<AdmissionPermit, String> {
        let who = CallerRole::from_identity(caller.id.as_ref(), &self.trust_domain);
        if matches!(who, CallerRole::Newcomer | CallerRole::Registry) {
            // Exempt from the per-caller connection limit: unauthenticated connections are limited by source address
            // before the handshake, and registry nodes hold only one connection each.
            return Ok(AdmissionPermit::default());
        }
        let room = Arc::clone(&self.room).try_acquire_owned().ok();
        if room.is_none() && matches!(who, CallerRole::Workload | CallerRole::Foreigner) {
            self.metrics.full.increment(1);
            return Err(format!(
                "this node has {} connections, the maximum of limits.connections",
                self.limits.connections
            ));
        }
        let held_max = self.limits.connections_per_caller;
        let bounds = CallerLimitConfig {
            per_second: 0.0,
            burst: 0.0,
            held_max,
        };
        let key = CallerKey::from_caller(caller);
        let acquired = self.connections.lock().try_acquire(&key, &bounds, self.began.elapsed());
        acquired.map_err(|_| format!("it has {held_max} connections, the maximum of limits.connections_per_caller"))?;
        let table = Arc::clone(&self.connections);
        Ok(AdmissionPermit::holding((room, CallerPermit { table, key })))
    }

    fn reserved_methods(&self) -> &'static [&'static str] {
        RENEWALS
    }

    /// Disconnects daemons when this node becomes cut off. Operators and nodes stay, to diagnose it.
    fn eviction(&self, caller: &GrpcCaller) -> Option<BoxFuture<'static, ()>> {
        let who = CallerRole::from_identity(caller.id.as_ref(), &self.trust_domain);
        if !matches!(who, CallerRole::Workload | CallerRole::Gateway | CallerRole::Controller) {
            return None;
        }

        let mut quorum = self.quorum.clone();
        quorum.mark_unchanged();
        Some(Box::pin(async move {
            while quorum.changed().await.is_ok() && *quorum.borrow() != QuorumState::CutOff {}
        }))
    }

    fn call(&self, caller: &GrpcCaller, method: &str) -> Result<AdmissionPermit, Status> {
        let id = caller.id.as_ref();
        let who = CallerRole::from_identity(id, &self.trust_domain);
        let authorization = authz::authorize_method(id, &self.trust_domain, method);
        if who == CallerRole::Registry && authorization.is_ok() {
            // Exempt this region's nodes: their queues are bounded elsewhere, and elections must not be rate limited.
            return Ok(AdmissionPermit::default());
        }
        let (key, mut limits) = (CallerKey::from_caller(caller), self.limits_for(who));
        if id.is_some() && RENEWALS.contains(&method) {
            limits.held_max = limits.held_max.saturating_add(RESERVED_RENEWALS);
        }
        let is_jwt = method.starts_with(JWT_SVIDS);
        let calls = if method == COUNT_LIMITS && authorization.is_ok() {
            limits.per_second *= COUNT_LIMITS_FACTOR;
            limits.burst *= COUNT_LIMITS_FACTOR;
            &self.count_calls
        } else if is_jwt && authorization.is_ok() {
            &self.jwt_calls
        } else {
            &self.calls
        };
        // Apply limits first, so that denied calls also count against the caller.
        let acquired = calls.lock().try_acquire(&key, &limits, self.began.elapsed());
        acquired.map_err(|over| self.limit_error(who, over))?;
        let table = Arc::clone(calls);
        let pass = AdmissionPermit::holding(CallerPermit { table, key });
        authorization.map_err(|denied| {
            self.metrics.denied.increment(1);
            if self.may_log() {
                info!(%denied, peer = %caller.address, "call denied");
            }
            Status::from(RegistryApiError::MethodDenied(denied))
        })?;
        // Other calls either need a quorum, or ask for this node's own state.
        if *self.quorum.borrow() == QuorumState::CutOff && (method == WATCH || is_jwt || RENEWALS.contains(&method)) {
            return Err(RegistryApiError::CutOff.into());
        }
        if who == CallerRole::Newcomer {
            return Ok(pass.with_request_bytes_max(UNAUTHENTICATED_BYTES_MAX));
        }
        Ok(pass)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn build_test_interceptor(limits: &str) -> AdmissionInterceptor {
        let text = format!(
            "region = 'eu'\ndata_dir = '/x'\n[advertise]\napi = 'r:1'\nraft = 'r:2'\nfederation = 'r:3'\n[limits]\n{limits}"
        );
        let config = Config::parse(&text).expect("good");
        let own = TrustDomain::parse("eu").expect("valid");
        let quorum = watch::channel(QuorumState::Member).1;
        AdmissionInterceptor::new("api", own, config.limits, quorum, &MetricsRegistry::default())
    }

    fn build_test_caller(id: &str) -> GrpcCaller {
        GrpcCaller {
            id: (!id.is_empty()).then(|| SpiffeId::parse(id).expect("valid")),
            name: None,
            address: ([10, 0, 0, 1], 1).into(),
        }
    }

    const ISSUE: &str = "/isthmus.registry.v1.Certificates/Issue";

    #[tokio::test(start_paused = true)]
    async fn rate_limit_error_names_setting_and_spares_other_callers() {
        let door = build_test_interceptor("calls_per_caller = 5\nnewcomer_calls = 1");
        let (loud, quiet) = (
            build_test_caller("spiffe://eu/ns/shop/sa/loud"),
            build_test_caller("spiffe://eu/ns/shop/sa/quiet"),
        );
        let refused = (0..20)
            .filter_map(|_| door.call(&loud, WATCH).err())
            .last()
            .expect("a burst of 10");
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        let text = refused.message();
        assert!(text.contains("limits.calls_per_caller") && text.contains('5'), "{text}");
        assert!(crate::error::is_retryable_status(&refused));
        assert!(door.call(&quiet, WATCH).is_ok());
        let newcomer = build_test_caller("");
        let refused = (0..20)
            .filter_map(|_| door.call(&newcomer, ISSUE).err())
            .last()
            .expect("a burst of 10");
        assert!(refused.message().contains("limits.newcomer_calls"), "{refused}");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_for_tokens_do_not_starve_renewals() {
        let door = build_test_interceptor("calls_per_caller = 5");
        let (pay, method) = (
            build_test_caller("spiffe://eu/ns/shop/sa/pay"),
            format!("{JWT_SVIDS}Issue"),
        );
        assert_eq!((0..20).filter(|_| door.call(&pay, &method).is_ok()).count(), 10);
        assert!(door.call(&pay, ISSUE).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_a_permit_frees_its_slot() {
        let door = build_test_interceptor("streams_per_caller = 2\nconnections_per_caller = 1");
        let pay = build_test_caller("spiffe://eu/ns/shop/sa/pay");
        let held: Vec<_> = (0..2).map(|_| door.call(&pay, WATCH).expect("room")).collect();
        let refused = door.call(&pay, WATCH).expect_err("two at a time");
        assert!(refused.message().contains("limits.streams_per_caller"), "{refused}");
        drop(held);
        assert!(door.call(&pay, WATCH).is_ok());
        let one = door.connection(&pay).expect("room");
        assert!(
            door.connection(&pay)
                .expect_err("one")
                .contains("limits.connections_per_caller")
        );
        drop(one);
        assert!(door.connection(&pay).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn denied_calls_count_against_rate_limit() {
        let door = build_test_interceptor("calls_per_caller = 5");
        let pay = build_test_caller("spiffe://eu/ns/shop/sa/pay");
        for _ in 0..10 {
            let denied = door
                .call(&pay, "/isthmus.admin.v1.Admin/PutExport")
                .expect_err("not its");
            assert_eq!(denied.code(), tonic::Code::PermissionDenied);
        }
        assert_eq!(
            door.call(&pay, WATCH).expect_err("spent").code(),
            tonic::Code::ResourceExhausted
        );
    }
}
