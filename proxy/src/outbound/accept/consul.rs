//! Resolves a `.consul` name in a request's authority.

use std::net::SocketAddr;

use http::uri::Authority;
use mesh::consul::{ConsulName, ServiceInstance};

use super::{destination::RequestDestination, downstream::OutboundListenerWorker};
use crate::outbound::{egress::direct::DirectDestination, local_reply::OutboundError};

/// Returns `None` unless `authority` names a service of the mesh.
pub(super) async fn resolve_consul_name(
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
