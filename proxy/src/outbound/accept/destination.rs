//! Resolves where an accepted connection goes, whether it came to the HTTP listener, to an `[[upstream]]` listener or
//! through firewall capture. Routing rules are applied afterward, by the same code for all three.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use http::{Version, uri::Authority};
use mesh::{
    consul::{ConsulName, ServiceInstance},
    dns::{EndpointName, QueryContext},
    model::{PodAddresses, Protocol, View, is_virtual_pod},
    runtime::clock,
};

use super::{
    downstream::{OutboundHandler, OutboundListenerWorker},
    original_dst,
};
use crate::{
    http::call::ProxyRequest,
    outbound::{
        egress::{connect::EgressState, connection::DirectConnection, direct::DirectDestination, pods::PodPort},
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

/// A name like `example.com` looks like a service name. It is a host if a ServiceEntry or routes declare it.
fn resolve_service_entry(egress: &EgressState, host: &str, port: u16) -> Option<ConnectionDestination> {
    let shared = &egress.shared;
    let view = shared.views.load();
    let is_outside = egress.rules(&view).has_service_entry(host, port) && shared.may_be_external(host, &view);
    (is_outside || egress.is_replaced(host, port))
        .then(|| ConnectionDestination::Direct(DirectDestination::host(host, port)))
}

/// The destination of a captured connection that the application opened to `to`.
pub(crate) async fn resolve_captured_destination(
    worker: &OutboundListenerWorker,
    to: SocketAddr,
) -> Result<ConnectionDestination, OutboundError> {
    let OutboundListenerWorker { local, egress, .. } = worker;
    let shared = &local.shared;
    let (authority, found) = original_dst::find_original_route(local, to).await;
    if !is_virtual_pod(to.ip()) && !original_dst::should_pass_through(shared, to, &found) {
        return found.map(|slot| ConnectionDestination::Service(authority, slot));
    }
    let view = shared.views.load();
    let direct = |host: &str| ConnectionDestination::Direct(DirectDestination::host(host, to.port()));
    let vacant = view
        .selector_by_cluster_ip(to.ip())
        .filter(|it| !it.has_backends() && it.cluster.as_ref() == Some(&shared.routes.builder.cluster));
    if let Some(name) = vacant.map(|it| format!("{}.svc", it.service))
        && egress.is_replaced(&name, to.port())
    {
        return Ok(direct(&name));
    }
    let known = egress.pods.find(&view, to);
    if let Some(dialer) = &egress.pod_dialer
        && matches!(found, Err(OutboundError::UnknownService(_)))
        && !is_virtual_pod(to.ip())
        && known.as_ref().is_none_or(|pod| pod.may_be_gone())
        && let Some(connection) = Box::pin(dialer.connect(shared, to, known.as_deref())).await?
    {
        return Ok(ConnectionDestination::Connected(Box::new(connection)));
    }
    if let Some(pod) = known {
        return Ok(ConnectionDestination::Direct(DirectDestination::Pod(pod)));
    }
    if !is_virtual_pod(to.ip()) {
        return Ok(direct(&to.ip().to_string()));
    }
    let unknown = || OutboundError::UnknownService(format!("no pod or ServiceEntry host has the virtual address {to}"));
    let rules = egress.rules(&view);
    let host = rules
        .host_at(to.ip())
        .filter(|host| host.ends_with(".svc") || shared.may_be_external(host, &view));
    if let Some(host) = host {
        return Ok(direct(host));
    }

    let authority = resolve_region_authority(&view, &egress.pods.addresses, to).ok_or_else(unknown)?;
    let slot = local.find_route(&authority).await?;
    Ok(ConnectionDestination::Service(authority.into(), slot))
}

/// The name in `region.isthmus` for which DNS returns `to`. `None` if two have it, so that neither gets the other's
/// traffic.
fn resolve_region_authority(view: &View, addresses: &PodAddresses, to: SocketAddr) -> Option<String> {
    let regions = view.regions().map(|peer| &peer.region).chain(view.region());
    let mut names = regions.filter_map(|region| {
        let service = view.service_by_virtual_ip(addresses.swap_region_address(to.ip(), region))?;
        Some(format!("{service}.svc.{region}.region.isthmus:{}", to.port()))
    });
    names.next().filter(|first| names.all(|other| other == *first))
}

/// Resolves the name of one endpoint of a headless service. Returns `None` if `authority` is not such a name.
async fn resolve_endpoint_name(
    client: &OutboundHandler,
    call: &ProxyRequest,
    authority: &Authority,
) -> Result<Option<DirectDestination>, OutboundError> {
    let (local, host) = (&client.worker.local, authority.host());
    let (params, view) = (&local.shared.routes.builder, local.shared.views.load());
    let name = EndpointName::parse(host).filter(|name| {
        // `www.example.com` looks like an endpoint of the service `example` in the namespace `com`.
        let is_internal = *name.service.namespace() == params.namespace || !local.shared.may_be_external(host, &view);
        is_internal && view.service(&name.service).is_some_and(|(service, _)| service.headless)
    });
    let Some(name) = name else { return Ok(None) };

    // The service's route loads its endpoints and checks the port.
    let port = authority.port_u16().map_or_else(String::new, |port| format!(":{port}"));
    let route = local.find_route(&format!("{}{port}", name.service)).await?.load();
    let context = QueryContext {
        from: &params.locality,
        now: clock::wall(),
        shuffle: 0,
        ttl: 0,
        pods: Some(&client.worker.egress.pods.addresses),
        search: None,
    };
    let Some(endpoint) = name.find_endpoint(&local.shared.views.load(), context) else {
        let unknown = OutboundError::UnknownService(format!("{} has no ready endpoint {host}", name.service));
        return local.shared.may_be_external(host, &view).then_some(None).ok_or(unknown);
    };

    if endpoint.is_direct() {
        let address = SocketAddr::new(endpoint.address, route.target.port).to_string().parse();
        return Ok(address
            .ok()
            .and_then(|address| resolve_external_host(client, call, &address)));
    }
    Ok(Some(DirectDestination::Pod(Arc::new(PodPort::new(
        &route.target,
        endpoint,
    )))))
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

/// Returns a host whose rules leave nothing to forward to the host itself, so that any client of the proxy may call it.
fn resolve_routed_name(egress: &EgressState, call: &ProxyRequest, name: &str) -> Option<DirectDestination> {
    let authority = name.parse::<Authority>().ok()?;
    let (host, port) = (authority.host(), authority.port_u16().unwrap_or(PORT_DEFAULT));
    let is_routed = match call.is_tunnel() {
        true => egress.is_replaced(host, port) && !egress.shared.may_be_external(host, &egress.shared.views.load()),
        false => egress.route_table(host, port, Protocol::Http).replaces_host(),
    };
    is_routed.then(|| DirectDestination::host(host, port))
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
                // A name may get workloads while a client is connected to it.
                DirectDestination::Host(host, _) => self
                    .upstream
                    .as_deref()
                    .filter(|name| host.parse::<IpAddr>().is_err() && local.shared.routes.resolve_target(name).is_ok())
                    .map(str::to_owned),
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
                if self.upstream.is_none()
                    && let Some(endpoint) = Box::pin(resolve_endpoint_name(self, call, authority)).await?
                {
                    return Ok(RequestDestination::Direct(endpoint));
                }
                let host = resolve_external_host(self, call, authority)
                    .or_else(|| resolve_routed_name(&self.worker.egress, call, name));
                host.map(RequestDestination::Direct).ok_or(refusal)
            }
            found => found.map(RequestDestination::Service),
        }
    }
}

/// Resolves a `.consul` name. Returns `None` unless `authority` names a service of the mesh.
async fn resolve_consul_name(
    worker: &OutboundListenerWorker,
    authority: &Authority,
) -> Result<Option<RequestDestination>, OutboundError> {
    let shared = &worker.local.shared;
    let params = &shared.routes.builder;
    let (service, tag, region) = match ConsulName::parse(authority.host(), &params.namespace) {
        Some(ConsulName::Service(lookup)) => (lookup.service, lookup.tag, lookup.region),
        Some(ConsulName::Virtual(service)) => (service, None, None),
        _ => return Ok(None),
    };
    if shared.views.load().service(&service).is_none() {
        return Ok(None);
    }
    let Some(tag) = tag else {
        let region = region.map_or_else(String::new, |region| format!(".svc.{region}.region.isthmus"));
        let port = authority.port_u16().map_or_else(String::new, |port| format!(":{port}"));
        let name = format!("{service}{region}{port}");
        return Ok(Some(RequestDestination::Service(worker.local.find_route(&name).await?)));
    };
    shared
        .demand
        .ensure_loaded(&service)
        .await
        .map_err(OutboundError::EndpointsUnknown)?;
    let (view, pods) = (shared.views.load(), &worker.egress.pods);
    let mut instances = ServiceInstance::list(&view, &service, region.as_ref().unwrap_or(&params.locality.region));
    instances.retain(|instance| instance.is_usable() && instance.has_tag(&tag));
    fastrand::shuffle(&mut instances);
    let pod = instances.iter().find_map(|instance| {
        let [_, address] = pods.addresses.endpoint_addresses(&instance.endpoint);
        pods.find(
            &view,
            SocketAddr::new(address, authority.port_u16().unwrap_or(instance.port)),
        )
    });
    let pod = pod.ok_or_else(|| OutboundError::Unreachable {
        target: service.to_string(),
        reason: format!("no healthy instance has the requested port and the tag {tag:?}"),
    })?;
    Ok(Some(RequestDestination::Direct(DirectDestination::Pod(pod))))
}
