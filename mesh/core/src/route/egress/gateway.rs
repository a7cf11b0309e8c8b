//! Decisions of an egress gateway: whom it serves, and which addresses it may connect to. Deterministic, no I/O.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::LazyLock,
};

use thiserror::Error;

use super::{EgressRoutes, ExternalRoute};
use crate::{
    model::{Namespace, ObjectId, ServiceName, Timestamp},
    route::ClientAttributes,
    rules::{IpRange, access::is_root_namespace},
    view::View,
};

/// The service port of every egress gateway. Clients reach it through the gateway's inbound listener.
pub const EGRESS_GATEWAY_PORT: u16 = 15009;

/// Ranges that are not on the internet.
static INTERNAL_RANGES: LazyLock<Vec<IpRange>> = LazyLock::new(|| {
    let ranges = [
        // Unspecified and loopback. `::/96` also has the obsolete IPv4-compatible addresses.
        "0.0.0.0/8 127.0.0.0/8 ::/96",
        // Link-local and site-local.
        "169.254.0.0/16 fe80::/10 fec0::/10",
        // Private and shared ranges, from which clusters take their addresses.
        "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 198.18.0.0/15 fc00::/7",
        // Protocol assignments, local NAT64, and Azure's host agent.
        "192.0.0.0/24 64:ff9b:1::/48 168.63.129.16",
        // Multicast and reserved, which includes the mesh's virtual addresses.
        "224.0.0.0/3 ff00::/8",
    ];
    let ranges = ranges.into_iter().flat_map(|line| line.split(' '));
    ranges.map(|range| range.parse().expect("a valid range")).collect()
});

/// The well-known NAT64 prefix, `64:ff9b::/96`.
const NAT64_PREFIX: u128 = 0x0064_ff9b << 96;

/// Decides which addresses an egress gateway may connect to. Applies after name resolution.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressAddressFilter {
    /// Refused in addition to the loopback, link-local and private ranges.
    pub internal: Vec<IpRange>,
    /// Allowed even if they are internal.
    pub allowed: Vec<IpRange>,
}

impl EgressAddressFilter {
    /// Whether the gateway may connect to `address`. An IPv6 address that stands for an IPv4 one counts as that.
    #[must_use]
    pub fn allows(&self, address: IpAddr) -> bool {
        let address = match address {
            IpAddr::V6(v6) if v6.to_bits() >> 32 == NAT64_PREFIX >> 32 => {
                let [.., a, b, c, d] = v6.octets();
                Ipv4Addr::new(a, b, c, d).into()
            }
            other => other,
        };
        let is_in = |ranges: &[IpRange]| ranges.iter().any(|range| range.contains(address));
        is_in(&self.allowed) || !is_in(&INTERNAL_RANGES) && !is_in(&self.internal)
    }
}

/// What a client asks an egress gateway for: the arguments of [`EgressRoutes::route`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressGatewayTarget {
    /// The name or address that the application dialed.
    pub host: String,
    pub port: u16,
    /// The SNI or Host header, if it decided the route of an address.
    pub server_name: Option<String>,
}

/// Why an egress gateway refuses a connection. Each message completes "... does not allow it".
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum EgressGatewayError {
    #[error("{0}")]
    Policy(ObjectId),
    #[error("the egress gateway, which no EgressPolicy of the client names,")]
    NotSelected,
    #[error("the egress gateway, which has no DestinationRule with TLS for the client's whole namespace,")]
    NoTlsRule,
    #[error("the egress gateway, whose client certificates a DestinationRule in namespace {0} may not use,")]
    ForeignCertificate(Namespace),
}

/// The egress rules that a gateway applies to the clients of one namespace.
#[derive(Debug)]
pub struct EgressGatewayRoutes(EgressRoutes);

impl EgressGatewayRoutes {
    /// Compiles the rules of a namespace. A certificate has no labels, so Sidecars and rules that select workloads are
    /// left to the client's proxy.
    #[must_use]
    pub fn compile(view: &View, namespace: &Namespace) -> Self {
        let client = ClientAttributes::in_namespace(Some(namespace));
        Self(EgressRoutes {
            registry_only: None,
            ..EgressRoutes::compile(view, &client)
        })
    }

    /// Routes a connection that arrived at the gateway `own`. `needs_tls` is set if the client sends plain text that
    /// the gateway must encrypt.
    ///
    /// # Errors
    /// Returns why the connection is refused.
    pub fn route(
        &self,
        own: &ServiceName,
        target: &EgressGatewayTarget,
        needs_tls: bool,
        now: Timestamp,
    ) -> Result<ExternalRoute, EgressGatewayError> {
        if self.0.gateway() != Some(own) {
            return Err(EgressGatewayError::NotSelected);
        }
        let route = self
            .0
            .route(&target.host, target.server_name.as_deref(), target.port, now);
        let mut route = route.map_err(|by| EgressGatewayError::Policy(by.clone()))?;
        route.gateway = None;
        route.tls = route.tls.filter(|_| needs_tls);
        let is_foreign = |owner: &&Namespace| *owner != own.namespace() && !is_root_namespace(owner);
        match (&route.tls, route.tls_namespace.as_ref().filter(is_foreign)) {
            (None, _) if needs_tls => Err(EgressGatewayError::NoTlsRule),
            // The rule names files of the gateway, which belong to its operator.
            (Some(tls), Some(owner)) if tls.client.is_some() || tls.credential.is_some() => {
                Err(EgressGatewayError::ForeignCertificate(owner.clone()))
            }
            _ => Ok(route),
        }
    }
}
