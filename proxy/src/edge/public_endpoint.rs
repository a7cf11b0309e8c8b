//! Keeps the registration of an ingress with a public address current: public DNS reads its host names and its state.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use mesh::{
    edge::{CompiledGateway, PUBLIC_SERVICE_PORT, build_host_labels},
    model::{EndpointState, Protocol, ServiceName},
    runtime::{clock, handover::add_takeover_conditions},
    subscribe::{LeaseAttachment, LeaseHolder},
};
use proto::registry::v1 as pb;
use tokio::sync::watch;
use tracing::warn;

use super::{health::EdgeHealth, state::EdgeState};

/// Health also depends on the time, through certificates and drills, so it is polled.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Makes the ingress an endpoint of `service`.
pub(super) fn add_public_service(registration: &mut LeaseHolder, service: &ServiceName) {
    if let LeaseHolder::Workload(workload) = registration {
        // Sidecars would take the real address for that of an endpoint with an inbound port.
        workload.address = Ipv4Addr::LOCALHOST.to_string();
        workload.services.push(pb::WorkloadService {
            name: service.name().to_owned(),
            ports: vec![pb::Port {
                name: "public".to_owned(),
                number: PUBLIC_SERVICE_PORT.into(),
                protocol: Protocol::Tcp.as_str().to_owned(),
            }],
            ..pb::WorkloadService::default()
        });
    }
}

/// Runs until it is dropped.
pub(super) async fn report_public_endpoint(
    registration: LeaseHolder,
    attachment: Arc<LeaseAttachment>,
    state: Arc<EdgeState>,
    health: EdgeHealth,
) {
    let (mut seen, mut reported) = (None::<Arc<CompiledGateway>>, None);
    // Resolvers would remember even a short absence during a hot restart.
    let (last_state, last) = watch::channel(EndpointState::Unhealthy);
    add_takeover_conditions(move || {
        let is_out = *last.borrow() == EndpointState::Unhealthy;
        Vec::from_iter(is_out.then(|| "its place in public DNS".to_owned()))
    });
    loop {
        let endpoint_state = health.derive_endpoint_state(clock::wall());
        let gateway = Arc::clone(&state.gateway.load());
        if seen.as_ref().is_none_or(|seen| !Arc::ptr_eq(seen, &gateway)) {
            let routed = gateway.listeners().filter(|it| gateway.has_routes(it));
            let hosts = build_host_labels(routed.flat_map(|it| gateway.hosts(it)));
            if reported.as_ref() != Some(&hosts) {
                let (labels, left_out) = reported.insert(hosts).clone();
                if left_out > 0 {
                    warn!(
                        left_out,
                        "too many host names for public DNS; use a wildcard or another Gateway"
                    );
                }
                let mut next = registration.clone();
                if let LeaseHolder::Workload(workload) = &mut next {
                    workload.labels.extend(labels);
                }
                attachment.redefine(next);
            }
            seen = Some(gateway);
        }
        attachment.set_state(endpoint_state);
        last_state.send_replace(endpoint_state);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
