//! Inbound authorization. Each request is checked individually; an opaque TCP connection is checked when it opens and
//! on every policy change. Without applicable policies, the cost is one pointer load. Exports are enforced separately,
//! in `admit`.

mod changes;
mod check;
mod ext_authz;
mod ext_proc;
mod ingress;
pub(crate) mod opa;
mod provider;
mod query;
mod rate_limits;
mod refused;
#[cfg(test)]
mod tests;
mod token;
mod unreadable;

use std::{
    borrow::Cow,
    fmt::Display,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use http::{header::HOST, request};
use mesh::rules::access::MtlsMode;
use mesh::{
    identity::SpiffeId,
    model::{Labels, Namespace, ServiceName, View},
    net::service_dialer::ServiceDialer,
    ops::{LogThrottle, MetricsRegistry},
    route::AuthServiceEgress,
    rules::access::{
        self, AccessPolicies, AuditNote, DecisionReason, InboundTransport, IngressClient, JwtClaims, NormalizedPath,
        PolicyWorkload, PriorityClass,
    },
    runtime::{TaskSupervisor, clock},
    subscribe::{UsageReporter, ViewReader},
    traffic::sight::sanitize_to_string,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use self::{
    changes::ExtAuthzChanges, provider::ExtAuthzClient, token::JwtAuthenticator, unreadable::UnreadableConfigReporter,
};
pub(crate) use self::{
    changes::{ResponseEdits, apply_response_headers},
    check::{CheckedRequest, ExtAuthzDecision, RESPONSE_BYTES_MAX as CHECK_RESPONSE_BYTES_MAX, read_check_response},
    ext_proc::{ProcessorReply, build_process_call},
    refused::DenialResponse,
};
use super::{InboundConfig, InboundDeps, InboundService, capacity::OverloadError};
use crate::http::headers::get_header_str;

/// Rate limit for logging denials. All of them are counted.
const LOG_LINES_PER_SECOND: u32 = 10;

/// Enforces the current authentication, authorization and rate limit policies of this workload.
pub(crate) struct InboundAuthorizer {
    own_id: SpiffeId,
    /// What policies select. Its labels change with the pod's.
    workload: watch::Sender<PolicyWorkload>,
    /// What `targetRefs` select. Locked while policies are compiled, so that those of an older list never replace newer ones.
    services: Mutex<Vec<ServiceName>>,
    current: ArcSwapOption<AccessPolicies>,
    pub(super) transport: ArcSwap<InboundTransport>,
    /// Notifies open connections that a Sidecar's listeners have changed.
    pub(super) listeners_changed: watch::Sender<()>,
    /// Incremented on each policy update. Zero means that no catalog view has arrived yet, so no client is admitted.
    generation: watch::Sender<u64>,
    keyring: JwtAuthenticator,
    providers: ExtAuthzClient,
    /// Which issuers and providers the proxy may contact.
    egress: Arc<ArcSwap<AuthServiceEgress>>,
    unreadable: UnreadableConfigReporter,
    usage: Arc<UsageReporter>,
    metrics: MetricsRegistry,
    tasks: TaskSupervisor,
    log: LogThrottle,
}

/// The connection attributes that policies match on.
#[derive(Clone)]
pub(crate) struct ConnectionAttributes {
    /// The client's identity; `None` for an unauthenticated client outside the mesh.
    pub(crate) caller: Option<SpiffeId>,
    /// Whether the client's trust domain is outside the mesh.
    pub(crate) is_foreign: bool,
    pub(crate) from: Option<IpAddr>,
    /// Where the application listens.
    pub(crate) to: SocketAddr,
    pub(crate) service_port: u16,
    pub(crate) server_name: Option<Box<str>>,
    /// `None` at a sidecar.
    pub(crate) ingress: Option<IngressClient>,
}

impl ConnectionAttributes {
    /// The client's SPIFFE ID, or else its IP address.
    pub(crate) fn client_name(&self) -> Cow<'_, str> {
        match (&self.caller, self.ingress, self.from) {
            (Some(caller), _, _) => caller.as_str().into(),
            (None, Some(client), _) => client.rate_limit_key().into(),
            (None, None, Some(address)) => address.to_string().into(),
            (None, None, None) => "unknown".into(),
        }
    }

    /// Calls `inspect` with the policy attributes of a request, or of the connection itself.
    fn with_attributes<T>(
        &self,
        request_info: Option<RequestWithClaims<'_>>,
        inspect: impl FnOnce(&access::AccessRequest<'_>) -> T,
    ) -> T {
        let path = request_info.map(|(head, _)| NormalizedPath::new(head.uri.path()).with_query(head.uri.query()));
        let request = request_info.zip(path.as_ref());
        let request = request.map(|((head, token), path)| access::HttpAttributes {
            method: head.method.as_str(),
            host: request_host(head),
            path,
            headers: &head.headers,
            token,
        });
        inspect(&access::AccessRequest {
            caller: self.caller.as_ref(),
            is_foreign: self.is_foreign,
            from: self.from,
            to: Some(self.to),
            service_port: Some(self.service_port),
            server_name: self.server_name.as_deref(),
            ingress: self.ingress,
            request,
            ..access::AccessRequest::default()
        })
    }
}

/// A request and its verified JWT claims.
type RequestWithClaims<'a> = (&'a request::Parts, Option<&'a JwtClaims>);

impl InboundAuthorizer {
    pub(crate) fn new(settings: &InboundConfig, served: &[InboundService], deps: &InboundDeps) -> Self {
        let own_id = deps.identity.id();
        // Workload certificates always name a namespace; otherwise assume `default`.
        let namespace = own_id.workload().map(|(namespace, _)| namespace);
        let namespace = namespace.or_else(|| Namespace::parse("default").ok());
        let domains =
            std::iter::once(deps.identity.trust_domain()).chain(settings.trust_domain_aliases.iter().cloned());
        let workload = PolicyWorkload {
            namespace: namespace.expect("`default` is a valid namespace"),
            labels: settings.labels.clone(),
            mesh: domains.collect(),
        };
        let guard = Self::without_policies(
            own_id,
            workload,
            &deps.spending,
            &deps.telemetry.dialer,
            &deps.metrics,
            &deps.tasks,
        );
        *guard.services.lock() = served.iter().map(|it| it.service.clone()).collect();
        guard.apply_view(&deps.views.load());
        guard
    }

    /// Creates an authorizer that allows everything until it is given a view.
    pub(crate) fn without_policies(
        own_id: SpiffeId,
        workload: PolicyWorkload,
        usage: &Arc<UsageReporter>,
        dialer: &ServiceDialer,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Self {
        Self {
            workload: watch::Sender::new(workload),
            own_id,
            services: Mutex::default(),
            current: ArcSwapOption::empty(),
            transport: ArcSwap::default(),
            listeners_changed: watch::Sender::new(()),
            generation: watch::Sender::new(0),
            keyring: JwtAuthenticator::default(),
            providers: ExtAuthzClient::new(dialer.clone(), tasks.clone()),
            egress: Arc::default(),
            unreadable: UnreadableConfigReporter::default(),
            usage: Arc::clone(usage),
            metrics: metrics.clone(),
            tasks: tasks.clone(),
            log: LogThrottle::new(Duration::from_secs(1) / LOG_LINES_PER_SECOND, LOG_LINES_PER_SECOND),
        }
    }

    fn apply_view(&self, view: &View) {
        if view.region().is_some() {
            let served = self.services.lock();
            let workload = self.workload.borrow().clone();
            let transport = Arc::new(InboundTransport::compile(view, &workload));
            if self.transport.swap(Arc::clone(&transport)).listeners != transport.listeners {
                self.listeners_changed.send_replace(());
            }
            let policies = AccessPolicies::compile_for_services(view, &workload, Some(served.as_slice()));
            self.set_policies(view, policies);
        }
    }

    fn set_policies(&self, view: &View, access: Option<AccessPolicies>) {
        let issuers = access.as_ref().map_or(&[][..], |access| access.issuers());
        let egress = AuthServiceEgress::compile(view, &self.workload.borrow().namespace);
        self.egress.store(Arc::new(egress));
        self.keyring
            .set_issuers(issuers, &self.egress, &self.providers.dialer, &self.tasks);
        self.current.store(access.map(Arc::new));
        self.unreadable.report(view, &self.metrics, &self.usage);
        self.generation.send_modify(|generation| *generation += 1);
    }

    pub(crate) fn set_labels(&self, labels: Labels) {
        self.workload
            .send_if_modified(|workload| std::mem::replace(&mut workload.labels, labels) != workload.labels);
    }

    /// Returns once the policies of these services are enforced.
    pub(super) fn set_services(&self, served: &[InboundService], view: &View) {
        let names = Vec::from_iter(served.iter().map(|it| it.service.clone()));
        let previous = std::mem::replace(&mut *self.services.lock(), names.clone());
        if previous != names {
            self.apply_view(view);
            // A newer view may have been applied since `view` was loaded.
            self.workload.send_modify(|_| {});
        }
    }

    /// Applies each new view and each change of the labels or services. Never returns.
    pub(crate) async fn watch_policies(&self, mut views: ViewReader) {
        let (mut seen, mut workload) = (Arc::new(View::default()), self.workload.subscribe());
        loop {
            let view = views.load();
            // A peer that a SameMesh names can join or leave without a change to any object.
            let has_other_peers = !view.has_same_routing_context(&seen)
                && access::same_mesh_domains(&view) != access::same_mesh_domains(&seen);
            if view.region() != seen.region() || !view.has_same_mesh_objects(&seen) || has_other_peers {
                self.apply_view(&view);
            }
            seen = view;
            tokio::select! {
                // If the publisher is gone, keep enforcing the last view until shutdown.
                Ok(_) = views.changed() => {}
                Ok(()) = workload.changed() => self.apply_view(&views.load()),
            }
        }
    }

    /// Waits until policies have been loaded from the first view.
    pub(crate) async fn wait_for_policies(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.generation.subscribe().wait_for(|generation| *generation > 0).await;
    }

    /// Whether any policy applies to this workload.
    pub(crate) fn has_policies(&self) -> bool {
        self.current.load().is_some()
    }

    /// Rejects a plaintext client if the port requires mutual TLS.
    fn check_mtls_mode(&self, origin: &ConnectionAttributes) -> Result<(), DecisionReason> {
        let refusal = origin.with_attributes(None, |call| self.transport.load().modes.plaintext_denial(call));
        refusal.map_or(Ok(()), Err)
    }

    pub(crate) async fn authorize_connection(&self, origin: &ConnectionAttributes) -> Result<(), DecisionReason> {
        self.check_mtls_mode(origin)
            .inspect_err(|reason| self.log_verdict("refused", reason, origin, None))?;
        let Some(access) = self.current.load_full() else {
            return Ok(());
        };
        if access.has_providers() {
            let result = Box::pin(self.call_external_providers(&access, origin, None, None)).await;
            result.map_err(|(_, reason)| reason)?;
        }
        self.evaluate_policies(&access, origin, None)
    }

    pub(super) fn is_strict(&self, port: u16) -> bool {
        matches!(self.transport.load().modes.for_port(port), Some((MtlsMode::Strict, _)))
    }

    /// Authorizes a request and returns its JWT claims. Rewrites the path to the normalized form that the policies saw.
    /// `body` is for the external providers that ask for it.
    pub(crate) async fn authorize_request(
        &self,
        origin: &ConnectionAttributes,
        head: &mut request::Parts,
        body: Option<&Bytes>,
    ) -> Result<Option<JwtClaims>, DenialResponse> {
        if let Err(reason) = self.check_mtls_mode(origin) {
            self.log_verdict("refused", &reason, origin, Some((head, None)));
            return Err(DenialResponse::denied_by_policy(&reason));
        }
        let Some(access) = self.current.load_full() else {
            return Ok(None);
        };
        if let Cow::Owned(path) = NormalizedPath::new(head.uri.path()).text {
            head.uri = query::replace_uri_target(&head.uri, &path, head.uri.query())
                .ok_or_else(DenialResponse::malformed_path)?;
        }
        // Same order as Istio: an external provider sees the original tokens, and any token that it adds is verified.
        if access.has_providers() {
            token::remove_output_headers(access.issuers(), &mut head.headers);
            let asked = Box::pin(self.call_external_providers(&access, origin, Some((&*head, None)), body)).await;
            for changes in asked.map_err(|(refused, _)| refused)? {
                changes.apply(head);
            }
        }
        let mut token = None;
        if !access.issuers().is_empty() {
            let read = Box::pin(self.keyring.authenticate(access.issuers(), head)).await;
            token = read.map_err(|error| {
                self.count_verdict("token", "RequestAuthentication");
                DenialResponse::invalid_token(&error.to_string())
            })?;
        }
        let asked = Some((&*head, token.as_ref()));
        self.evaluate_policies(&access, origin, asked)
            .map_err(|reason| DenialResponse::denied_by_policy(&reason))?;
        Ok(token)
    }

    fn evaluate_policies(
        &self,
        access: &AccessPolicies,
        origin: &ConnectionAttributes,
        request_info: Option<RequestWithClaims<'_>>,
    ) -> Result<(), DecisionReason> {
        if origin.with_attributes(request_info, |call| access.is_allowed_without_notes(call)) {
            return Ok(());
        }
        let (refusal, notes) = origin.with_attributes(request_info, |call| {
            (access.evaluate(call).denial_reason(), access.audit_notes(call))
        });
        for note in notes {
            match note {
                AuditNote::Audited(reason) => self.log_verdict("audited", &reason, origin, request_info),
                AuditNote::WouldRefuse(reason) => self.log_verdict("would-refuse", &reason, origin, request_info),
            }
        }
        let Some(reason) = refusal else { return Ok(()) };
        self.log_verdict("refused", &reason, origin, request_info);
        Err(reason)
    }

    /// Calls every applicable external authorization provider and returns their changes to the request.
    async fn call_external_providers(
        &self,
        access: &AccessPolicies,
        origin: &ConnectionAttributes,
        request_info: Option<RequestWithClaims<'_>>,
        body: Option<&Bytes>,
    ) -> Result<Vec<ExtAuthzChanges>, (DenialResponse, DecisionReason)> {
        let providers: Vec<_> = origin.with_attributes(request_info, |call| {
            let providers = access.providers(call).into_iter();
            providers.map(|(provider, why)| (provider.cloned(), why)).collect()
        });
        let deny = |response, because| {
            self.log_verdict("refused", &because, origin, request_info);
            Err((response, because))
        };
        let mut changes = Vec::new();
        for (provider, because) in providers {
            let Some(provider) = provider else {
                let error = "there is no ExternalAuthorization of that name";
                return deny(DenialResponse::provider_failed(&because, error), because);
            };
            // Also with `failOpen`, or the guardrail would turn authorization off.
            if let Err(guardrail) = self.egress.load().check_provider(&provider, clock::wall()) {
                let error = format!("the guardrail {guardrail} does not allow its address");
                return deny(DenialResponse::provider_failed(&because, &error), because);
            }
            let request = CheckedRequest {
                origin,
                own_id: &self.own_id,
                head: request_info.map(|(head, _)| head),
                body,
            };
            if let Err(refusal) = request.check_sendable(&provider.options, because.policy()) {
                return deny(refusal, because);
            }
            match self.providers.check(&provider, &request).await {
                Ok(ExtAuthzDecision::Allow(changed)) => changes.push(changed),
                Ok(ExtAuthzDecision::Deny(status, headers, text)) => {
                    return deny(
                        DenialResponse::denied_by_provider(&because, status, headers, text),
                        because,
                    );
                }
                Err(silent) if provider.fails_open && silent.may_fail_open() => {
                    self.count_verdict("provider-down", because.policy());
                    warn!(%because, %silent, "provider did not respond; request allowed (failOpen)");
                }
                Err(error) => return deny(DenialResponse::provider_failed(&because, &error.to_string()), because),
            }
        }
        Ok(changes)
    }

    /// The load shedding priority of an authorized request; `None` for the default.
    pub(crate) fn request_priority(
        &self,
        origin: &ConnectionAttributes,
        head: &request::Parts,
        token: Option<&JwtClaims>,
    ) -> Option<PriorityClass> {
        let access = self.current.load();
        let access = access.as_ref().filter(|access| access.has_priorities())?;
        origin.with_attributes(Some((head, token)), |call| access.priority(call))
    }

    /// Counts a request that was shed because of its priority.
    pub(crate) fn record_shed_request(&self, full: &OverloadError) {
        if let OverloadError::PriorityShed(rank) = full {
            self.count_verdict("overloaded", &rank.to_string());
        }
    }

    /// Waits until a policy change revokes an open TCP connection or upgraded request.
    pub(crate) async fn wait_until_revoked(
        &self,
        origin: &ConnectionAttributes,
        request_info: Option<RequestWithClaims<'_>>,
    ) -> DecisionReason {
        let mut generation = self.generation.subscribe();
        loop {
            let access = self.current.load_full();
            let judge = || origin.with_attributes(request_info, |call| access?.evaluate(call).denial_reason());
            if let Some(reason) = self.check_mtls_mode(origin).err().or_else(judge) {
                return reason;
            }
            // Cannot fail: `self` owns the sender.
            let _ = generation.changed().await;
        }
    }

    fn log_verdict(
        &self,
        verdict: &'static str,
        because: &DecisionReason,
        origin: &ConnectionAttributes,
        request_info: Option<RequestWithClaims<'_>>,
    ) {
        self.count_verdict(verdict, because.policy());
        self.log_request(verdict, because, origin, request_info);
    }

    fn log_request(
        &self,
        verdict: &'static str,
        because: &impl Display,
        origin: &ConnectionAttributes,
        request_info: Option<RequestWithClaims<'_>>,
    ) {
        if self.log.admit() {
            let (method, path) = request_info.map_or(("-", "-"), |(head, _)| (head.method.as_str(), head.uri.path()));
            warn!(verdict, caller = %origin.client_name(), method = sanitize_to_string(method), path = sanitize_to_string(path), %because, "access");
        }
    }

    fn count_verdict(&self, verdict: &'static str, by: &str) {
        let name = "isthmus_access_total";
        let help = "requests and connections refused or audited by an access policy";
        let labels = [("verdict", verdict), ("by", by)];
        // Looking up the counter each time is acceptable, because only denied and audited requests get here.
        self.metrics.counter(name, help, &labels).increment(1);
    }
}

/// The request's host as the application sees it: the authority, or else the `Host` header.
fn request_host(head: &request::Parts) -> &str {
    let authority = head.uri.authority().map(|authority| authority.as_str());
    let host = authority.or_else(|| get_header_str(&head.headers, HOST));
    host.unwrap_or_default()
}
