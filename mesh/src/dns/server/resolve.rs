//! Resolves one request from the view, from an upstream server, or from whichever of them has the name.

use std::{net::SocketAddr, pin::pin, time::Duration};

use hickory_proto::op::ResponseCode;
use tokio::time::timeout;
use tracing::debug;

use super::DnsServerState;
use crate::{
    dns::{
        answer::{self, DnsAction, DnsOutcome, DnsTransport},
        external,
        forward::DnsForwarder,
        name_owner::{DnsNameOwner, find_name_owner},
        original_server::find_original_server,
        zone::QueryContext,
    },
    model::{ServiceName, View},
    runtime::clock,
};

/// How long the mesh withholds its own answer for a silent upstream. Resolvers wait 5 s by default.
const UPSTREAM_FIRST_WAIT: Duration = Duration::from_secs(3);

impl DnsServerState {
    pub(super) fn is_captured(&self) -> bool {
        self.pods.is_some()
    }

    fn forwarder_for(&self, request: &[u8]) -> &DnsForwarder {
        match &self.consul {
            Some((_, forwarder)) if answer::asks_for_consul_zone(request) => forwarder,
            _ => &self.forwarder,
        }
    }

    fn may_forward(&self, request: &[u8]) -> bool {
        self.forwarder_for(request).is_enabled() && !answer::asks_for_mesh_zone(request)
    }

    fn is_defined_locally(&self, name: &ServiceName) -> bool {
        let view = self.views.load();
        view.service(name)
            .is_some_and(|(service, _)| service.origins.contains(&self.from.region))
    }

    /// Drops a server that the application may not reach, so that its query goes to the system's servers.
    pub(super) async fn filter_original_server(&self, original: Option<SocketAddr>) -> Option<SocketAddr> {
        let (server, egress) = (original?, self.external_hosts.as_ref()?.load(&self.views.load()));
        let check = self.forwarder.allows_original_server(server, &egress, clock::wall());
        check.await.then_some(server)
    }

    /// Completes a deferred UDP query.
    pub(super) async fn resolve_datagram(
        &self,
        request: &[u8],
        client: SocketAddr,
        action: DnsAction,
    ) -> Option<Vec<u8>> {
        let mut original = None;
        if self.is_captured() && self.forwarder.uses_original_server() {
            let chosen = find_original_server(client, request).await;
            original = self.filter_original_server(chosen).await;
        }
        // Captured queries all come from one client. Limit them by server, so that a dead one cannot starve the others.
        let permit = self.limiter.try_acquire_forward(original.unwrap_or(client).ip());
        let _permit = self.count_if_permit_denied(permit)?;
        self.resolve_deferred(request, DnsTransport::Udp, original, action)
            .await
    }

    fn query_context(&self) -> QueryContext<'_> {
        QueryContext {
            from: &self.from,
            now: clock::wall(),
            shuffle: fastrand::u64(..),
            ttl: self.ttl,
            pods: self.pods.as_ref(),
            search: self.namespace.as_ref().filter(|_| self.is_captured()),
        }
    }

    fn find_owner(&self, view: &View, context: QueryContext<'_>, request: &[u8]) -> DnsNameOwner {
        let question = self.forwarder.is_enabled().then(|| answer::parse_lookup(request));
        question.flatten().map_or(DnsNameOwner::Mesh, |question| {
            find_name_owner(view, context, self.namespace.as_ref(), question.name())
        })
    }

    pub(super) fn handle_query(&self, request: &[u8], transport: DnsTransport) -> DnsAction {
        let (view, context) = (self.views.load(), self.query_context());
        let consul = self.consul.as_ref().map(|(directory, _)| directory);
        let mut reply = match self.find_owner(&view, context, request) {
            DnsNameOwner::Mesh => answer::handle_query(&view, context, consul, request, transport),
            DnsNameOwner::UpstreamFirst => DnsAction::ForwardFirst,
            DnsNameOwner::Upstream => DnsAction::Forward,
        };
        if let (DnsAction::Forward | DnsAction::ForwardFirst | DnsAction::Send(_, DnsOutcome::NxDomain), Some(egress)) =
            (&reply, &self.external_hosts)
            && let Some(response) = external::resolve_external_host(&egress.load(&view), request, context)
        {
            reply = response;
        }
        match reply {
            // Without capture, the upstream would have received this request, so it decides whether to support it.
            DnsAction::Send(_, DnsOutcome::Refused) if self.is_captured() && self.may_forward(request) => {
                return DnsAction::Forward;
            }
            // Resolvers then ask their next server.
            DnsAction::Send(..) if self.views.is_outdated() => {
                self.metrics.count(DnsOutcome::ServFail);
                let failure = answer::build_error_response(request, ResponseCode::ServFail, false);
                return failure.map_or(DnsAction::Drop, |bytes| DnsAction::Send(bytes, DnsOutcome::ServFail));
            }
            DnsAction::Send(_, outcome) => self.metrics.count(outcome),
            DnsAction::Forward if !self.forwarder_for(request).is_enabled() => {
                self.metrics.count(DnsOutcome::Refused);
                let refusal = answer::build_error_response(request, ResponseCode::Refused, false);
                return refusal.map_or(DnsAction::Drop, |bytes| DnsAction::Send(bytes, DnsOutcome::Refused));
            }
            DnsAction::Forward | DnsAction::ForwardFirst | DnsAction::Fetch(_) | DnsAction::Drop => {}
        }
        reply
    }

    /// Completes an action that needs endpoints or an upstream server.
    pub(super) async fn resolve_deferred(
        &self,
        request: &[u8],
        transport: DnsTransport,
        original: Option<SocketAddr>,
        mut action: DnsAction,
    ) -> Option<Vec<u8>> {
        // The name of a Consul node can need several services. Each is tried once.
        let mut tried = Vec::new();
        while let DnsAction::Fetch(service) = &action
            && !tried.contains(service)
        {
            tried.push(service.clone());
            self.load_endpoints(service).await;
            action = self.handle_query(request, transport);
        }
        match action {
            DnsAction::Send(bytes, _) => Some(bytes),
            DnsAction::Forward => self.forward(request, transport, original).await,
            DnsAction::ForwardFirst => self.forward_first(request, transport, original).await,
            // The cluster's DNS resolves a local service while the registry is unreachable.
            DnsAction::Fetch(service) if self.may_forward(request) && self.is_defined_locally(&service) => {
                self.forward(request, transport, original).await
            }
            DnsAction::Fetch(_) | DnsAction::Drop => {
                self.metrics.count(DnsOutcome::ServFail);
                answer::build_error_response(request, ResponseCode::ServFail, false)
            }
        }
    }

    async fn load_endpoints(&self, service: &ServiceName) {
        if let Some(demand) = &self.demand
            && let Err(error) = demand.ensure_loaded(service).await
        {
            debug!(%error, "cannot load endpoints for a DNS query");
        }
    }

    /// Returns the upstream's response, unless that is an error or overdue and the mesh has the name.
    async fn forward_first(
        &self,
        request: &[u8],
        transport: DnsTransport,
        original: Option<SocketAddr>,
    ) -> Option<Vec<u8>> {
        let mut forwarding = pin!(self.forward(request, transport, original));
        let forwarded = match timeout(UPSTREAM_FIRST_WAIT, &mut forwarding).await {
            Ok(Some(response)) if answer::is_success(&response) => return Some(response),
            forwarded => forwarded,
        };
        let ask_mesh = || answer::handle_query(&self.views.load(), self.query_context(), None, request, transport);
        let mut action = ask_mesh();
        if let DnsAction::Fetch(service) = &action {
            self.load_endpoints(service).await;
            action = ask_mesh();
        }
        match (action, forwarded) {
            (DnsAction::Send(bytes, outcome @ (DnsOutcome::Answer | DnsOutcome::NoData)), _) => {
                self.metrics.count(outcome);
                Some(bytes)
            }
            (_, Ok(response)) => response,
            (_, Err(_)) => forwarding.await,
        }
    }

    async fn forward(&self, request: &[u8], transport: DnsTransport, original: Option<SocketAddr>) -> Option<Vec<u8>> {
        match self.forwarder_for(request).forward(request, transport, original).await {
            Ok(answer) => {
                self.metrics.forwarded.increment(1);
                Some(answer)
            }
            Err(error) => {
                debug!(%error, "cannot forward a DNS query");
                self.metrics.forward_failed.increment(1);
                answer::build_error_response(request, ResponseCode::ServFail, true)
            }
        }
    }
}
