//! Mutual TLS to a pod of this Kubernetes cluster that the view does not know: any port, with or without a Service. The
//! registry says which identity the address must present. Without the registry, any of this trust domain is accepted.
//!
//! Where the pod cannot take such a connection, the caller uses plain text, unless that might reach a `STRICT` port.

mod cache;
mod lookup;
mod networks;
mod source;
#[cfg(test)]
pub(crate) mod testing;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use mesh::{
    identity::{ALPN_TCP_CLIENT, CertVerifyError, ExpectedPeer, PodSni, peer_spiffe_id},
    model::infer_pod_owner,
    net::dial::{DialError, dial_address},
    ops::format_error_chain,
    route::may_require_mutual_tls,
    runtime::clock,
};
use rustls::AlertDescription;
use thiserror::Error;
use tracing::info;

use self::cache::MeshedPod;
pub(crate) use self::{lookup::PodAddressLookup, source::RegistryPodSource};
use super::{
    connection::{DirectConnection, new_direct_stream},
    pods::PodPort,
};
use crate::{
    http::tunnel::TunnelStream,
    inbound::SIDECAR_ADMIN_PORTS,
    outbound::{local_reply::OutboundError, routing::state::OutboundState},
    telemetry::{DEPLOYMENT_LABEL, WorkloadLabels},
};

/// Why a pod did not accept mutual TLS.
#[derive(Debug, Error)]
enum PodDialError {
    #[error("the port bypasses its proxy, a NetworkPolicy restricts it, or its proxy is from an earlier release")]
    Unsupported,
    #[error("its proxy's port does not respond; allow it in the pod's NetworkPolicy")]
    ConnectTimedOut,
    #[error("its proxy is not running")]
    ConnectFailed,
    /// How proxies up to release 0.3.0 reject a name that they do not know.
    #[error("its proxy closed the connection during the handshake")]
    Closed,
    #[error("TLS: {0}")]
    Handshake(String),
    #[error("{0}")]
    Revoked(String),
}

impl PodDialError {
    fn from_handshake(error: &io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::AlertReceived(AlertDescription::UnrecognisedName)) => Self::Unsupported,
            Some(tls)
                if matches!(
                    CertVerifyError::from_tls_error(tls),
                    Some(CertVerifyError::RevokedIdentity(_))
                ) =>
            {
                Self::Revoked(format_error_chain(error))
            }
            None if matches!(
                error.kind(),
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
            ) =>
            {
                Self::Closed
            }
            _ => Self::Handshake(format_error_chain(error)),
        }
    }

    /// The value of the `reason` metric label.
    fn reason_code(&self) -> &'static str {
        match self {
            Self::Unsupported | Self::Closed => "unsupported",
            Self::ConnectTimedOut | Self::ConnectFailed => "unreachable",
            Self::Handshake(_) | Self::Revoked(_) => "handshake",
        }
    }
}

/// Connects to pods by their address.
pub(crate) struct PodAddressDialer {
    pub(crate) lookup: Arc<PodAddressLookup>,
    /// This pod's address.
    pub(crate) own_address: IpAddr,
    /// The inbound port, which is the same for all sidecars.
    pub(crate) inbound_port: u16,
}

impl PodAddressDialer {
    /// Opens a mutual TLS connection to `to`. Returns `None` if the connection has to be made in plain text, or to
    /// `listed`, the endpoint that the view has at this address.
    pub(crate) async fn connect(
        &self,
        shared: &OutboundState,
        to: SocketAddr,
        listed: Option<&PodPort>,
    ) -> Result<Option<DirectConnection>, OutboundError> {
        let (address, cache) = (to.ip(), &self.lookup.cache);
        let is_proxy_port = to.port() == self.inbound_port || SIDECAR_ADMIN_PORTS.contains(&to.port());
        if is_proxy_port || !may_be_pod(address, self.own_address) || cache.lock().is_plaintext(to, clock::now()) {
            return Ok(None);
        }
        let may_ask_address = || {
            listed.is_none()
                && shared.views.load().selector_by_cluster_ip(address).is_none()
                && !cache.lock().is_silent(address)
        };
        let mut pod = match self.lookup.find(address).await {
            Ok(Some(pod)) => Some(pod),
            Err(lookup::LookupUnavailable) if may_ask_address() => None,
            Ok(None) | Err(lookup::LookupUnavailable) => return Ok(None),
        };
        let mut dialed = self.dial(shared, to, pod.as_deref()).await;
        let mut is_confirmed = false;
        if pod.is_some()
            && !matches!(
                dialed,
                Ok(_) | Err(PodDialError::Unsupported | PodDialError::Revoked(_))
            )
        {
            // Another pod may have the address by now.
            match self.lookup.refresh(address).await {
                Ok(None) => return Ok(None),
                Ok(Some(current)) => {
                    is_confirmed = true;
                    if pod.as_ref() != Some(&current) {
                        pod = Some(current);
                        dialed = self.dial(shared, to, pod.as_deref()).await;
                    }
                }
                Err(lookup::LookupUnavailable)
                    if matches!(dialed, Err(PodDialError::Handshake(_))) && may_ask_address() =>
                {
                    dialed = self.dial(shared, to, None).await;
                }
                Err(lookup::LookupUnavailable) => {}
            }
        }
        match dialed {
            Ok(connection) => shared.charge_tenant().map(|()| Some(connection)),
            // Nothing suggests that the address is a pod's.
            Err(PodDialError::ConnectFailed) if pod.is_none() => Ok(None),
            Err(error) if self.may_reach_strict_port(shared, to, pod.as_deref(), &error) => {
                Err(OutboundError::unreachable(to, &error))
            }
            Err(error) => self.allow_plaintext(shared, to, &error, is_confirmed).map(|()| None),
        }
    }

    /// Whether plain text after `error` might reach a sidecar that requires mutual TLS.
    fn may_reach_strict_port(
        &self,
        shared: &OutboundState,
        to: SocketAddr,
        pod: Option<&MeshedPod>,
        error: &PodDialError,
    ) -> bool {
        let is_unknown = !self.lookup.cache.lock().had_no_pod(to.ip());
        let may_be_captured = match error {
            // The sidecar asks for a direct connection, or none runs.
            PodDialError::Unsupported | PodDialError::ConnectFailed => false,
            // The firewall of a host outside the cluster drops packets too, and another mesh's proxy may listen on that port.
            PodDialError::ConnectTimedOut if pod.is_none() => is_unknown && self.lookup.networks.may_contain(to.ip()),
            PodDialError::Closed if pod.is_none() => is_unknown,
            PodDialError::ConnectTimedOut => true,
            // An earlier release has no other way to ask for a direct connection.
            PodDialError::Closed => self.lookup.cache.lock().has_connected(to.ip()),
            PodDialError::Handshake(_) | PodDialError::Revoked(_) => true,
        };
        let namespace = pod.and_then(|pod| Some(pod.identity.workload()?.0));
        may_be_captured && may_require_mutual_tls(&shared.views.load(), namespace.as_ref(), to.port())
    }

    /// Decides whether a failed connection may be repeated in plain text. `is_confirmed` is set if the registry has
    /// just confirmed which pod has the address.
    fn allow_plaintext(
        &self,
        shared: &OutboundState,
        to: SocketAddr,
        error: &PodDialError,
        is_confirmed: bool,
    ) -> Result<(), OutboundError> {
        let has_connected = self.lookup.cache.lock().has_connected(to.ip());
        let is_lasting = match error {
            PodDialError::Revoked(_) => return Err(OutboundError::unreachable(to, error)),
            PodDialError::Handshake(_) if is_confirmed => return Err(OutboundError::unreachable(to, error)),
            // The pod has accepted mutual TLS before, so the cause is neither a NetworkPolicy nor an earlier release.
            PodDialError::ConnectTimedOut | PodDialError::Closed if is_confirmed && has_connected => {
                return Err(OutboundError::unreachable(to, error));
            }
            PodDialError::ConnectTimedOut | PodDialError::Closed => !has_connected,
            PodDialError::Unsupported => true,
            PodDialError::ConnectFailed | PodDialError::Handshake(_) => false,
        };
        if matches!(error, PodDialError::ConnectTimedOut) {
            self.lookup.cache.lock().mark_silent(to.ip());
        }
        if is_lasting {
            let evicted = self.lookup.cache.lock().mark_plaintext(to, clock::now());
            self.lookup.evicted.increment(evicted as u64);
            info!(%to, reason = %error, "calling a pod in plain text");
        }
        let help = "attempts at mutual TLS to a pod's address that fell back to plain text";
        let (metrics, label) = (&shared.metrics.metrics, [("reason", error.reason_code())]);
        let fallbacks = metrics.counter("isthmus_pod_plaintext_fallbacks_total", help, &label);
        fallbacks.increment(1);
        Ok(())
    }

    async fn dial(
        &self,
        shared: &OutboundState,
        to: SocketAddr,
        pod: Option<&MeshedPod>,
    ) -> Result<DirectConnection, PodDialError> {
        let (dialer, limit) = (&shared.pool.dialer, shared.pool.dialer.timeout);
        let tcp = dial_address(SocketAddr::new(to.ip(), self.inbound_port), limit).await;
        let tcp = tcp.map_err(|error| match error {
            DialError::TimedOut { .. } => PodDialError::ConnectTimedOut,
            DialError::Connect { .. } | DialError::Resolve { .. } => PodDialError::ConnectFailed,
        })?;
        let name = PodSni { port: to.port() }.server_name();
        let expected = match pod {
            Some(pod) => ExpectedPeer::id(pod.identity.clone()),
            None => ExpectedPeer::TrustDomain(dialer.identity.trust_domain()),
        };
        let handshake = dialer.connect_mutual_tls(tcp, name, &expected, ALPN_TCP_CLIENT);
        let tls = match tokio::time::timeout(limit, handshake).await {
            Ok(tls) => tls.map_err(|error| PodDialError::from_handshake(&error))?,
            Err(_) => return Err(PodDialError::Handshake(format!("no handshake within {limit:?}"))),
        };
        self.lookup.cache.lock().mark_connected(to.ip());
        let region = &shared.routes.builder.locality.region;
        let identity = peer_spiffe_id(tls.get_ref().1).ok().flatten();
        let identity = identity.ok_or_else(|| PodDialError::Handshake("no SPIFFE ID".to_owned()))?;
        let server = WorkloadLabels::new(&identity, region, |key| {
            infer_pod_owner(&pod?.name).filter(|_| key == DEPLOYMENT_LABEL)
        });
        let (edge, settings) = (shared.telemetry.outbound_pod_metrics(&server), shared.settings.load());
        let stream = TunnelStream::new(tls, settings.tunnel_silence_max, settings.tunnel_idle);
        Ok(DirectConnection {
            io: new_direct_stream(stream),
            flow: Arc::clone(&edge.flow),
            guard: Box::new(edge),
        })
    }
}

/// Whether an address is worth a lookup. Connections to the IPv4 internet must not wait for the registry.
fn may_be_pod(address: IpAddr, own: IpAddr) -> bool {
    let IpAddr::V4(address) = address else {
        // IPv6 pods often have global addresses.
        return true;
    };
    let [first, second, ..] = address.octets();
    let is_reserved = matches!((first, second), (100, 64..=127) | (198, 18..=19) | (240.., _));
    address.is_private() || is_reserved || matches!(own, IpAddr::V4(own) if own.octets()[0] == first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_addresses_are_looked_up_only_near_the_pods_own() {
        for (address, own, expected) in [
            ("10.244.1.5", "192.168.0.2", true),
            ("100.64.3.4", "10.0.0.2", true),
            ("240.10.0.1", "10.0.0.2", true),
            ("2001:db8::5", "10.0.0.2", true),
            ("203.0.113.9", "10.0.0.2", false),
            ("203.0.113.9", "203.0.113.2", true),
            ("169.254.0.1", "10.0.0.2", false),
        ] {
            let found = may_be_pod(address.parse().unwrap(), own.parse().unwrap());
            assert_eq!(found, expected, "{address} from {own}");
        }
    }
}
