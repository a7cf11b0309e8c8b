//! Follows a Sidecar's listener to its `defaultEndpoint`. Policies still see the listener's port.

use std::net::SocketAddr;

use mesh::{model::Protocol, rules::SidecarListener};

use super::{InboundState, admit::AdmissionError, pod_port::find_declared_port, settings::ServedPort};

pub(super) fn find_listener(shared: &InboundState, to: SocketAddr) -> Option<SidecarListener> {
    shared.authorizer.transport.load().listeners.get(&to.port()).cloned()
}

/// The address and protocol of a listener's endpoint. On a machine it must belong to a service, because the author of a
/// Sidecar need not own the machine's other ports.
pub(super) fn find_endpoint(shared: &InboundState, listener: &SidecarListener, to: SocketAddr) -> Option<ServedPort> {
    let (served, transport) = (shared.served.load(), shared.authorizer.transport.load());
    let declared = find_declared_port(&served, listener.endpoint_port);
    // Another port must not lead around a service's list of clients.
    if listener.port != listener.endpoint_port && declared.is_some_and(|(service, _)| service.allow.is_some()) {
        return None;
    }
    let declared = declared.map(|(_, port)| port);
    let application = match shared.settings.pod_address {
        Some(_) => SocketAddr::new(listener.endpoint_address.unwrap_or(to.ip()), listener.endpoint_port),
        None => declared?.application,
    };
    // HTTP wins, because opaque bytes could forge the client identity header.
    let listeners = std::iter::once(listener).chain(transport.listeners.values());
    let listed = listeners
        .filter(|it| it.endpoint_port == listener.endpoint_port)
        .map(|it| it.protocol);
    let protocol = declared
        .map(|it| it.protocol)
        .into_iter()
        .chain(listed)
        .find(|it| it.is_http());
    Some(ServedPort {
        port: listener.port,
        protocol: protocol.unwrap_or(Protocol::Tcp),
        application,
    })
}

/// Where the application takes a connection to `to` that did not use a listener's TLS.
pub(super) fn resolve(shared: &InboundState, to: SocketAddr, protocol: Protocol) -> Result<SocketAddr, AdmissionError> {
    let Some(listener) = find_listener(shared, to) else {
        return Ok(to);
    };
    if listener.tls.is_some() {
        return Err(AdmissionError::NeedsTls(listener.port));
    }
    let endpoint = find_endpoint(shared, &listener, to).filter(|it| protocol.is_http() || !it.protocol.is_http());
    Ok(endpoint.map_or(to, |it| it.application))
}

/// Waits until `is_current` fails after a change of the listeners.
pub(super) async fn wait_until_outdated(shared: &InboundState, is_current: impl Fn() -> bool) {
    let mut changed = shared.authorizer.listeners_changed.subscribe();
    while is_current() {
        // Cannot fail: `shared` owns the sender.
        let _ = changed.changed().await;
    }
}
