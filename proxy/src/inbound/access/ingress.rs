//! The authorizer at an ingress: its policies may target a Gateway, its providers may read the body, and no client needs
//! mutual TLS.

use http::request;
use mesh::{
    model::View,
    rules::access::{AccessPolicies, InboundTransport},
};

use super::{ConnectionAttributes, InboundAuthorizer};

impl InboundAuthorizer {
    /// Applies the policies that select the ingress or target `gateway`.
    pub(crate) fn apply_ingress_view(&self, view: &View, gateway: Option<&str>) {
        let workload = self.workload.borrow().clone();
        // The rest is for sidecars: STRICT would refuse the ingress's public clients.
        let mut transport = InboundTransport::default();
        transport.requires_tls13 |= InboundTransport::compile(view, &workload).requires_tls13;
        self.transport.store(transport.into());
        self.set_policies(view, AccessPolicies::compile_for_ingress(view, &workload, gateway));
    }

    /// Whether the mesh's mutual TLS must be TLS 1.3.
    pub(crate) fn requires_tls13(&self) -> bool {
        self.transport.load().requires_tls13
    }

    /// The largest body that all providers of a request accept, or `None` if none of them asks for it.
    pub(crate) fn forwarded_body_bytes_max(&self, origin: &ConnectionAttributes, head: &request::Parts) -> Option<u32> {
        let access = self.current.load();
        let access = access.as_ref().filter(|access| access.may_forward_body())?;
        let providers = origin.with_attributes(Some((head, None)), |call| access.providers(call));
        let limits = providers
            .iter()
            .filter_map(|(it, _)| Some((*it)?.options.body_bytes_max));
        limits.filter(|limit| *limit > 0).min()
    }

    /// Counts a request that an external provider of a route's `rule` denied or failed to decide.
    pub(crate) fn record_route_denial(&self, rule: &str, origin: &ConnectionAttributes, head: &request::Parts) {
        self.count_verdict("refused", "ExternalAuth");
        self.log_request("refused", &rule, origin, Some((head, None)));
    }
}
