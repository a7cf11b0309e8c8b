//! SNI names and ALPN tokens for traffic through gateways. Names use Istio's format,
//! `outbound_.<port>_.<subset>_.<name>.<namespace>.svc.cluster.local`, where the subset is empty or an endpoint ID. DNS
//! length limits are checked on construction. Deterministic, no I/O.

use std::{fmt, str::FromStr};

use rustls_pki_types::ServerName;
use thiserror::Error;

use crate::names::{EndpointId, ServiceName};

#[doc(hidden)]
pub use crate::compat::spiffe_sni::*;

/// ALPN tokens in order of preference.
pub type Alpn = &'static [&'static [u8]];

/// An empty list, for connections that offer no ALPN.
pub const ALPN_NONE: Alpn = &[];
/// The `h2` ALPN token, for gRPC between daemons and HTTP/2 to inbound proxies.
pub const ALPN_H2: Alpn = &[b"h2"];
/// Used by inbound proxies for clients that send HTTP/1.1 over mTLS, as Envoy and Istio do.
pub const ALPN_HTTP1: Alpn = &[b"http/1.1"];
/// The multiplexing protocol between Isthmus proxies; see the proxy's `hop/mux`.
pub const ALPN_MUX: Alpn = &[b"isthmus/2", b"isthmus/1"];
/// The ALPN tokens that an outbound proxy offers for HTTP. The first two match the filter chains of Istio gateways.
pub const ALPN_HTTP_CLIENT: Alpn = &[b"istio-h2", b"istio", b"isthmus/2", b"isthmus/1", b"h2"];
/// The ALPN tokens that an outbound proxy offers for opaque TCP.
pub const ALPN_TCP_CLIENT: Alpn = &[b"istio"];

/// Prefix of an ALPN token that carries the client's claimed trust domain to gateways, which cannot see its
/// certificate. Never negotiated.
pub const ALPN_FROM: &[u8] = b"isthmus-from/";

const ISTIO_TOKENS: [&[u8]; 5] = [
    b"istio",
    b"istio-peer-exchange",
    b"istio-http/1.0",
    b"istio-http/1.1",
    b"istio-h2",
];
const DIRECTION: &str = "outbound";
const SUFFIX: &str = ".svc.cluster.local";
/// Longest DNS name, in bytes.
const NAME_BYTES_MAX: usize = 253;
/// Longest DNS label, in bytes. In an SNI name, the subset and its trailing `_` must fit in one label.
const LABEL_BYTES_MAX: usize = 63;

/// Whether a ClientHello's ALPN list identifies mesh traffic.
pub fn has_istio_token<'a>(offered: impl IntoIterator<Item = &'a [u8]>) -> bool {
    offered.into_iter().any(|token| ISTIO_TOKENS.contains(&token))
}

/// An invalid mesh SNI name.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum SniError {
    /// The name does not have the form `outbound_.<port>_.<subset>_.<name>.<namespace>.svc.cluster.local`.
    #[error("server name is not of the form outbound_.<port>_.<subset>_.<name>.<namespace>.svc.cluster.local")]
    Form,
    /// The port is not a plain decimal number from 1 to 65535.
    #[error("server name has no port from 1 to 65535 in its port slot")]
    Port,
    /// The subset is not a valid endpoint ID.
    #[error("server name has no endpoint id in its subset slot")]
    Subset,
    /// The service name is invalid.
    #[error("server name has no <name>.<namespace> in its service slot")]
    Service,
    /// The name would have more than 253 bytes.
    #[error("server name has {bytes} bytes, more than the 253 of DNS; shorten the service, namespace or endpoint id")]
    TooLong {
        /// The length of the name.
        bytes: usize,
    },
    /// The subset label of the SNI name, with its trailing underscore, would exceed 63 bytes.
    #[error("endpoint id has {bytes} bytes, more than the 62 that fit the subset slot of a server name")]
    SubsetTooLong {
        /// The length of the endpoint ID.
        bytes: usize,
    },
}

/// A mesh SNI name: service, port and optional endpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MeshSni {
    /// The service's port, not the application's.
    pub port: u16,
    /// The endpoint that the client picked, or `None` for any.
    pub subset: Option<EndpointId>,
    pub service: ServiceName,
}

impl MeshSni {
    /// Creates a name. Fails if the port is 0 or the name exceeds DNS length limits.
    pub fn new(service: ServiceName, port: u16, subset: Option<EndpointId>) -> Result<Self, SniError> {
        if port == 0 {
            return Err(SniError::Port);
        }
        let sni = Self { port, subset, service };
        sni.check_size(sni.to_string().len())?;
        Ok(sni)
    }

    /// Checks, when a service is exported, that its SNI name leaves room for a subset of `subset_bytes_max` bytes.
    pub fn check_export(service: &ServiceName, port: u16, subset_bytes_max: usize) -> Result<(), SniError> {
        check_name_size(format!("{DIRECTION}_.{port}_._.{service}{SUFFIX}").len() + subset_bytes_max)
    }

    /// Checks the DNS length limits of the subset label and of the whole SNI name, which has `bytes` bytes.
    fn check_size(&self, bytes: usize) -> Result<(), SniError> {
        if let Some(bytes) = self.subset.as_ref().map(|id| id.as_str().len())
            && bytes >= LABEL_BYTES_MAX
        {
            return Err(SniError::SubsetTooLong { bytes });
        }
        check_name_size(bytes)
    }

    /// Converts to a rustls `ServerName`.
    ///
    /// # Errors
    /// Fails if the name is too long, which cannot happen for one from `new` or parsing.
    pub fn server_name(&self) -> Result<ServerName<'static>, SniError> {
        let name = self.to_string();
        self.check_size(name.len())?;
        ServerName::try_from(name).map_err(|_| SniError::Form)
    }
}

fn check_name_size(bytes: usize) -> Result<(), SniError> {
    if bytes > NAME_BYTES_MAX {
        return Err(SniError::TooLong { bytes });
    }
    Ok(())
}

impl FromStr for MeshSni {
    type Err = SniError;

    /// Parses case-insensitively, like DNS.
    fn from_str(text: &str) -> Result<Self, SniError> {
        check_name_size(text.len())?;
        if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return text.to_ascii_lowercase().parse();
        }
        let mut slots = text.splitn(4, "_.");
        let (Some(DIRECTION), Some(port), Some(subset), Some(host)) =
            (slots.next(), slots.next(), slots.next(), slots.next())
        else {
            return Err(SniError::Form);
        };
        if port.is_empty() || !port.bytes().all(|b| b.is_ascii_digit()) || port.starts_with('0') {
            return Err(SniError::Port);
        }
        let port = port.parse().map_err(|_| SniError::Port)?;
        let subset = match subset {
            "" => None,
            id => Some(EndpointId::parse(id).map_err(|_| SniError::Subset)?),
        };
        let host = host.strip_suffix(SUFFIX).ok_or(SniError::Form)?;
        let service = ServiceName::parse(host).map_err(|_| SniError::Service)?;
        let sni = Self { port, subset, service };
        sni.check_size(text.len())?;
        Ok(sni)
    }
}

impl fmt::Display for MeshSni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subset = self.subset.as_ref().map_or("", EndpointId::as_str);
        write!(f, "{DIRECTION}_.{}_.{subset}_.{}{SUFFIX}", self.port, self.service)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::Namespace;

    fn parse_service(name: &str, namespace: &str) -> ServiceName {
        ServiceName::new(name, Namespace::parse(namespace).unwrap()).unwrap()
    }

    #[test]
    fn sni_round_trips() {
        for text in [
            "outbound_.80_._.pay.shop.svc.cluster.local",
            "outbound_.8080_.ep-7f3a9c_.pay.shop.svc.cluster.local",
            "outbound_.65535_._.a.b.svc.cluster.local",
        ] {
            let sni: MeshSni = text.parse().unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(sni.to_string(), text);
            assert!(sni.server_name().is_ok(), "{text} is legal in a ClientHello");
        }
        let sni: MeshSni = "OUTBOUND_.80_.EP-1_.Pay.Shop.svc.Cluster.local".parse().unwrap();
        assert_eq!(sni.to_string(), "outbound_.80_.ep-1_.pay.shop.svc.cluster.local");
    }

    #[test]
    fn malformed_sni_is_rejected() {
        for (text, expected_error) in [
            ("", SniError::Form),
            ("pay.shop", SniError::Form),
            ("inbound_.80_._.pay.shop.svc.cluster.local", SniError::Form),
            ("outbound.80.pay.shop.svc.cluster.local", SniError::Form),
            ("outbound_.80_.pay.shop.svc.cluster.local", SniError::Form),
            ("outbound_.80_._.pay.shop.svc.clusterset.local", SniError::Form),
            ("outbound_.80_._.pay.shop.svc.cluster.local.", SniError::Form),
            ("outbound_.0_._.pay.shop.svc.cluster.local", SniError::Port),
            ("outbound_.080_._.pay.shop.svc.cluster.local", SniError::Port),
            ("outbound_.+80_._.pay.shop.svc.cluster.local", SniError::Port),
            ("outbound_.65536_._.pay.shop.svc.cluster.local", SniError::Port),
            ("outbound_._._.pay.shop.svc.cluster.local", SniError::Port),
            ("outbound_.80_.v_1_.pay.shop.svc.cluster.local", SniError::Subset),
            ("outbound_.80_.a.b_.pay.shop.svc.cluster.local", SniError::Subset),
            ("outbound_.80_._.pay.svc.cluster.local", SniError::Service),
            ("outbound_.80_._.pay.shop.x.svc.cluster.local", SniError::Service),
            ("outbound_.80_._..shop.svc.cluster.local", SniError::Service),
            ("outbound_.80_._.*.shop.svc.cluster.local", SniError::Service),
        ] {
            assert_eq!(text.parse::<MeshSni>(), Err(expected_error), "{text}");
        }
        let long = format!("outbound_.80_._.{}.svc.cluster.local", "a".repeat(300));
        assert!(matches!(long.parse::<MeshSni>(), Err(SniError::TooLong { .. })));
    }

    #[test]
    fn sni_over_dns_length_limits_is_rejected() {
        let longest = parse_service(&"a".repeat(63), &"b".repeat(63));
        let fits = MeshSni::new(
            longest.clone(),
            65535,
            Some(EndpointId::parse(&"c".repeat(62)).unwrap()),
        );
        let fits = fits.expect("the longest labels fit");
        assert!(fits.to_string().len() <= 253);
        assert!(fits.server_name().is_ok());
        let subset = EndpointId::parse(&"c".repeat(63)).unwrap();
        assert_eq!(
            MeshSni::new(longest.clone(), 80, Some(subset)),
            Err(SniError::SubsetTooLong { bytes: 63 })
        );
        assert_eq!(MeshSni::new(longest.clone(), 0, None), Err(SniError::Port));
        assert!(MeshSni::check_export(&longest, 80, 62).is_ok());
        assert!(matches!(
            MeshSni::check_export(&longest, 80, 200),
            Err(SniError::TooLong { .. })
        ));
    }

    #[test]
    fn alpn_identifies_mesh_traffic() {
        assert!(has_istio_token(ALPN_HTTP_CLIENT.iter().copied()));
        assert!(has_istio_token(ALPN_TCP_CLIENT.iter().copied()));
        assert!(has_istio_token([b"istio-peer-exchange".as_slice(), b"h2"]));
        assert!(!has_istio_token(ALPN_H2.iter().copied()));
        assert!(!has_istio_token([b"istio-x".as_slice(), b"ISTIO"]));
        assert!(!has_istio_token(std::iter::empty()));
    }
}
