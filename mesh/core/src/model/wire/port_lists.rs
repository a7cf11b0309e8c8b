//! Earlier releases reject a whole update if a list has over 64 ports. So the rest of each list is sent in a field that
//! they ignore. Deterministic, no I/O.

use proto::registry::v1 as pb;

use crate::model::LEGACY_PORTS_MAX;

fn take_excess<T>(list: &mut Vec<T>) -> Vec<T> {
    list.split_off(list.len().min(LEGACY_PORTS_MAX))
}

pub(super) fn split_service(mut service: pb::Service) -> pb::Service {
    if service.ports.len() > LEGACY_PORTS_MAX {
        // A peer's ports must not displace the region's own.
        service
            .ports
            .sort_by_key(|port| service.peer_ports.contains(&port.number));
        service.more_ports = take_excess(&mut service.ports);
        service.ports.sort_by_key(|port| port.number);
    }
    service.more_peer_ports = take_excess(&mut service.peer_ports);
    service
}

pub(super) fn join_service(mut service: pb::Service) -> pb::Service {
    if !service.more_ports.is_empty() {
        service.ports.append(&mut service.more_ports);
        service.ports.sort_by_key(|port| port.number);
    }
    service.peer_ports.append(&mut service.more_peer_ports);
    service
}

pub(super) fn split_endpoint(mut endpoint: pb::Endpoint) -> pb::Endpoint {
    endpoint.more_ports = take_excess(&mut endpoint.ports);
    if let Some(direct) = &mut endpoint.direct
        && let Some(&first) = direct.ports.keys().nth(LEGACY_PORTS_MAX)
    {
        endpoint.more_direct_ports = direct.ports.split_off(&first);
    }
    endpoint
}

pub(super) fn join_endpoint(mut endpoint: pb::Endpoint) -> pb::Endpoint {
    endpoint.ports.append(&mut endpoint.more_ports);
    if let Some(direct) = &mut endpoint.direct {
        direct.ports.append(&mut endpoint.more_direct_ports);
    }
    endpoint
}
