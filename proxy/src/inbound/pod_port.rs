//! Mutual TLS connections to this pod's address instead of a service. They reach the ports that a plaintext connection
//! would reach through this proxy, and no others. A port without a service must also be open in the pod's
//! NetworkPolicies, because the network plugin sees only the inbound port.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use mesh::{model::Protocol, runtime::clock};
use proto::registry::v1 as pb;
use tokio::{sync::watch, time::Instant};

use super::{
    InboundState,
    admit::AdmissionError,
    settings::{InboundConfig, InboundService, ServedPort},
};

/// The sidecar's readiness and metrics ports, which are never captured.
pub(crate) const SIDECAR_ADMIN_PORTS: [u16; 2] = [15021, 15090];

/// How long after the start connections wait for the first report of open ports. A client that is refused uses plain
/// text for a while.
const FIRST_REPORT_WAIT: Duration = Duration::from_secs(3);

/// The ports that the pod's NetworkPolicies open to everybody who may reach the inbound listener. There are none until
/// the registry reports them.
pub(super) struct OpenPodPorts {
    reported: watch::Sender<Option<pb::OpenPorts>>,
    awaited_until: Instant,
}

impl OpenPodPorts {
    pub(super) fn new() -> Self {
        Self {
            reported: watch::Sender::new(None),
            awaited_until: clock::now() + FIRST_REPORT_WAIT,
        }
    }

    pub(super) fn set(&self, ports: pb::OpenPorts) {
        self.reported.send_replace(Some(ports));
    }

    pub(super) async fn contains(&self, port: u16) -> bool {
        let mut reported = self.reported.subscribe();
        let Ok(Ok(ports)) = tokio::time::timeout_at(self.awaited_until, reported.wait_for(Option::is_some)).await
        else {
            return false;
        };
        let mut ranges = ports.iter().flat_map(|ports| &ports.ranges);
        ranges.any(|range| (range.first..=range.last).contains(&u32::from(port)))
    }
}

/// Finds the application port for a connection that arrived at `listener`, and its service if it has one.
pub(super) fn find_pod_port<'a>(
    settings: &InboundConfig,
    served: &'a [InboundService],
    listener: SocketAddr,
    port: u16,
) -> Result<(Option<&'a InboundService>, ServedPort), AdmissionError> {
    let address = listener.ip().to_canonical();
    // A dual-stack pod has a second address. A connection through loopback must not reach loopback listeners.
    let is_pod_address = |own: IpAddr| own == address || !address.is_loopback();
    let is_bypassed =
        port == listener.port() || SIDECAR_ADMIN_PORTS.contains(&port) || settings.skip_ports.contains(&port);
    if is_bypassed || !settings.pod_address.is_some_and(is_pod_address) {
        return Err(AdmissionError::PortNotCaptured(port));
    }
    let undeclared = ServedPort {
        port,
        protocol: Protocol::Tcp,
        application: SocketAddr::new(address, port),
    };
    let declared = find_declared_port(served, port);
    Ok(declared.map_or((None, undeclared), |(service, port)| (Some(service), port.clone())))
}

/// Finds a service with this application port. HTTP wins, because opaque bytes could forge the client identity header.
pub(super) fn find_declared_port(served: &[InboundService], port: u16) -> Option<(&InboundService, &ServedPort)> {
    let all = served
        .iter()
        .flat_map(|service| service.ports.iter().map(move |port| (service, port)));
    let declared = all.filter(|(_, declared)| declared.application.port() == port);
    declared.min_by_key(|(_, declared)| !declared.protocol.is_http())
}

/// Finds a service that declares this application port as HTTP, at any of the pod's addresses.
pub(super) fn find_http_port(served: &[InboundService], port: u16) -> Option<(InboundService, ServedPort)> {
    let (service, port) = find_declared_port(served, port).filter(|(_, port)| port.protocol.is_http())?;
    Some((service.clone(), port.clone()))
}

/// Waits until a service declares the application port as HTTP, which ends its opaque connections.
pub(super) async fn wait_until_declared_http(shared: &InboundState, port: u16) {
    let mut changed = shared.served_changed.subscribe();
    while find_http_port(&shared.served.load(), port).is_none() {
        // Cannot fail: `shared` owns the sender.
        let _ = changed.changed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_port_is_open_until_the_registry_reports_it() {
        assert!(!OpenPodPorts::new().contains(80).await);
        let open = OpenPodPorts::new();
        let report = async {
            tokio::time::sleep(FIRST_REPORT_WAIT / 2).await;
            let ranges = vec![pb::PortRange { first: 80, last: 81 }];
            open.set(pb::OpenPorts { ranges });
        };
        let (is_open, ()) = tokio::join!(open.contains(80), report);
        assert!(is_open, "a connection waits for the first report");
        tokio::time::sleep(FIRST_REPORT_WAIT).await;
        assert!(open.contains(81).await && !open.contains(82).await);
    }

    fn build_settings() -> InboundConfig {
        InboundConfig {
            pod_address: "10.0.0.5".parse().ok(),
            skip_ports: vec![5432],
            ..InboundConfig::default()
        }
    }

    #[test]
    fn only_captured_ports_of_the_pods_address_are_reachable() {
        let find = |settings: &InboundConfig, listener: &str, port| {
            let found = find_pod_port(settings, &[], listener.parse().unwrap(), port);
            found.ok().map(|(_, port)| port.application.to_string())
        };
        for (listener, port, expected) in [
            ("[::ffff:10.0.0.5]:15006", 6379, Some("10.0.0.5:6379")),
            ("[fd00::5]:15006", 6379, Some("[fd00::5]:6379")),
            ("[::ffff:127.0.0.1]:15006", 6379, None),
            ("[::1]:15006", 6379, None),
            ("10.0.0.5:15006", 5432, None),
            ("10.0.0.5:15006", 15006, None),
            ("10.0.0.5:15006", 15090, None),
        ] {
            let found = find(&build_settings(), listener, port);
            assert_eq!(found.as_deref(), expected, "{port} through {listener}");
        }
        assert_eq!(find(&InboundConfig::default(), "10.0.0.5:15006", 22), None, "a machine");
    }

    #[test]
    fn a_port_that_any_service_declares_as_http_is_parsed_in_both_address_families() {
        let served = [("raw.shop", Protocol::Tcp), ("pay.shop", Protocol::Http)].map(|(name, protocol)| {
            let application = "10.0.0.5:8080".parse().unwrap();
            InboundService {
                service: name.parse().unwrap(),
                endpoint: None,
                ports: vec![ServedPort {
                    port: 80,
                    protocol,
                    application,
                }],
                allow: None,
            }
        });
        for listener in ["10.0.0.5:15006", "[fd00::5]:15006"] {
            let found = find_pod_port(&build_settings(), &served, listener.parse().unwrap(), 8080);
            assert_eq!(found, Ok((Some(&served[1]), served[1].ports[0].clone())));
        }
    }
}
