//! Resolves where an accepted connection goes, whether it came to the HTTP listener, to an `[[upstream]]` listener or
//! through firewall capture. Routing rules are applied afterward, by the same code for all three.

use std::{net::SocketAddr, sync::Arc};

use http::{Version, uri::Authority};
use mesh::model::is_virtual_pod;

use super::{
    consul::resolve_consul_name,
    downstream::{OutboundHandler, OutboundListenerWorker},
    original_dst,
};
use crate::{
    http::call::ProxyRequest,
    outbound::{
        egress::{connect::EgressState, connection::DirectConnection, direct::DirectDestination},
        local_reply::OutboundError,
        routing::route::SharedRouteHandle,
    },
};

const PORT_DEFAULT: u16 = 80;

/// Where a connection goes.
pub(crate) enum ConnectionDestination {
    /// Each request names its own destination.
    PerRequest,
    /// A port of a mesh service, as `service:port`.
    Service(Arc<str>, Arc<SharedRouteHandle>),
    /// One pod, or a host outside the mesh.
    Direct(DirectDestination),
    /// A pod that the view does not know, which has accepted mutual TLS.
    Connected(Box<DirectConnection>),
}

/// The destination of a connection accepted by an `[[upstream]]` listener.
pub(crate) async fn resolve_upstream(
    worker: &OutboundListenerWorker,
    authority: Arc<str>,
) -> Result<ConnectionDestination, OutboundError> {
    match worker.local.find_route(&authority).await {
        Ok(slot) => Ok(ConnectionDestination::Service(authority, slot)),
        Err(refusal @ OutboundError::UnknownService(_)) => {
            let parsed = authority.parse::<Authority>().ok();
            let host =
                parsed.and_then(|parsed| resolve_service_entry(&worker.egress, parsed.host(), parsed.port_u16()?));
            host.ok_or(refusal)
        }
        Err(refusal) => Err(refusal),
    }
}

/// A name like `example.com` looks like a service name. Treat it as an external host if a ServiceEntry declares it.
fn resolve_service_entry(egress: &EgressState, host: &str, port: u16) -> Option<ConnectionDestination> {
    let shared = &egress.shared;
    let view = shared.views.load();
    let is_outside = egress.rules(&view).has_service_entry(host, port) && shared.may_be_external(host, &view);
    is_outside.then(|| ConnectionDestination::Direct(DirectDestination::host(host, port)))
}

/// The destination of a captured connection that the application opened to `to`.
pub(crate) async fn resolve_captured_destination(
    worker: &OutboundListenerWorker,
    to: SocketAddr,
) -> Result<ConnectionDestination, OutboundError> {
    let OutboundListenerWorker { local, egress, .. } = worker;
    let shared = &local.shared;
    let authority = original_dst::resolve_original_authority(shared, to);
    let found = local.find_route(&authority).await;
    if !is_virtual_pod(to.ip()) && !original_dst::should_pass_through(shared, to, &found) {
        return found.map(|slot| ConnectionDestination::Service(authority, slot));
    }
    let view = shared.views.load();
    let known = egress.pods.find(&view, to);
    if let Some(dialer) = &egress.pod_dialer
        && matches!(found, Err(OutboundError::UnknownService(_)))
        && !is_virtual_pod(to.ip())
        && known.as_ref().is_none_or(|pod| pod.may_be_gone())
        && let Some(connection) = Box::pin(dialer.connect(shared, to)).await?
    {
        return Ok(ConnectionDestination::Connected(Box::new(connection)));
    }
    if let Some(pod) = known {
        return Ok(ConnectionDestination::Direct(DirectDestination::Pod(pod)));
    }
    let direct = |host: &str| ConnectionDestination::Direct(DirectDestination::host(host, to.port()));
    if !is_virtual_pod(to.ip()) {
        return Ok(direct(&to.ip().to_string()));
    }
    let unknown = || OutboundError::UnknownService(format!("no pod or ServiceEntry host has the virtual address {to}"));
    let rules = egress.rules(&view);
    let host = rules
        .host_at(to.ip())
        .filter(|host| shared.may_be_external(host, &view));
    host.map(direct).ok_or_else(unknown)
}

/// For a request on the HTTP listener that names no service, returns its external host, if forwarding there is allowed.
fn resolve_external_host(
    client: &OutboundHandler,
    call: &ProxyRequest,
    authority: &Authority,
) -> Option<DirectDestination> {
    let shared = &client.worker.local.shared;
    // Clients use CONNECT or an absolute-form target only when talking to a proxy.
    let is_for_proxy = call.is_tunnel() || call.head.version <= Version::HTTP_11 && call.head.uri.authority().is_some();
    let is_meant = is_for_proxy
        && client.upstream.is_none()
        && client.is_local
        && shared.settings.load().outside
        && shared.may_be_external(authority.as_str(), &shared.views.load());
    is_meant.then(|| DirectDestination::host(authority.host(), authority.port_u16().unwrap_or(PORT_DEFAULT)))
}

pub(crate) enum RequestDestination {
    Service(Arc<SharedRouteHandle>),
    Direct(DirectDestination),
}

impl OutboundHandler {
    pub(crate) async fn resolve_destination(
        &self,
        call: &ProxyRequest,
        authority: &Authority,
    ) -> Result<RequestDestination, OutboundError> {
        let local = &self.worker.local;
        if let Some(direct) = &self.direct {
            let service = match direct {
                DirectDestination::Pod(pod) => pod.service_authority(&local.shared, authority.host()),
                DirectDestination::Host(..) => None,
            };
            return match service {
                Some(service) => local.find_route(&service).await.map(RequestDestination::Service),
                None => Ok(RequestDestination::Direct(direct.clone())),
            };
        }
        let name = self.upstream.as_deref().unwrap_or(authority.as_str());
        match local.find_route(name).await {
            Err(refusal @ OutboundError::UnknownService(_)) => {
                let has_consul_names = local.shared.settings.load().consul_names;
                if has_consul_names
                    && let Ok(name) = name.parse::<Authority>()
                    && let Some(found) = Box::pin(resolve_consul_name(&self.worker, &name)).await?
                {
                    return Ok(found);
                }
                let host = resolve_external_host(self, call, authority);
                host.map(RequestDestination::Direct).ok_or(refusal)
            }
            found => found.map(RequestDestination::Service),
        }
    }
}
