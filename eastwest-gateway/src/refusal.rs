//! Reasons for refusing a connection and the TLS alert sent for each. The alert tells the client whether the service,
//! the endpoint or the gateway is the problem. Deterministic, no I/O.

use mesh::net::hello::ClientHelloError;

/// Declares [`RefusalReason`] from a table of variants and their metric labels.
macro_rules! refusal_reasons {
    ($($(#[$doc:meta])* $variant:ident = $label:literal,)*) => {
        /// Why a connection was refused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum RefusalReason { $($(#[$doc])* $variant,)* }

        impl RefusalReason {
            /// All variants in declaration order, which metrics rely on for indexing.
            pub(crate) const ALL: [Self; [$($label),*].len()] = [$(Self::$variant),*];

            /// The value of the `reason` metric label.
            pub(crate) fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $label,)* }
            }
        }
    };
}

refusal_reasons! {
    /// The client did not send TLS.
    NotTls = "not-tls",
    Malformed = "malformed-hello",
    HelloTooLarge = "hello-too-large",
    HelloTimedOut = "hello-timed-out",
    /// The client disconnected before completing its ClientHello.
    ClientDisconnected = "client-gone",
    /// The ClientHello has no SNI.
    NoServerName = "no-server-name",
    /// The SNI is not a mesh name.
    ServerName = "foreign-server-name",
    /// The client offered no mesh ALPN token.
    Alpn = "no-mesh-alpn",
    /// The service is unknown here, or not exported.
    NotExported = "not-exported",
    /// The service has no such port.
    Port = "no-such-port",
    /// The named endpoint does not exist, is in another cluster or does not serve the port.
    Endpoint = "no-such-endpoint",
    /// No endpoint accepts new connections.
    NoneReady = "none-ready",
    /// Every connection attempt failed.
    DialFailed = "dial-failed",
    /// The service is at its tunnel limit.
    ServiceFull = "service-limit",
    /// The source address is at its connection limit.
    SourceFull = "source-limit",
    /// Too many handshakes are pending.
    HandshakesFull = "handshake-limit",
    /// A health probe failed, for example because either side lacks a trusted certificate.
    Probe = "probe-failed",
    /// A drill has taken this gateway out of use, but a load balancer still leads to it.
    Drill = "drill",
}

/// A TLS alert's description (RFC 8446, section 6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum TlsAlert {
    HandshakeFailure = 40,
    DecodeError = 50,
    InternalError = 80,
    UnrecognizedName = 112,
}

impl TlsAlert {
    /// Encodes this as a fatal alert in a plaintext TLS record.
    pub(crate) fn to_record(self) -> [u8; 7] {
        [21, 3, 3, 0, 2, 2, self as u8]
    }
}

impl RefusalReason {
    /// The alert to send, or `None` to reset the connection.
    pub(crate) fn alert(self) -> Option<TlsAlert> {
        match self {
            Self::NotTls | Self::Alpn => Some(TlsAlert::HandshakeFailure),
            Self::Malformed | Self::HelloTooLarge => Some(TlsAlert::DecodeError),
            Self::NoServerName | Self::ServerName | Self::NotExported | Self::Port | Self::Endpoint => {
                Some(TlsAlert::UnrecognizedName)
            }
            Self::NoneReady | Self::DialFailed | Self::ServiceFull => Some(TlsAlert::InternalError),
            // Like a dead gateway, so that the client tries again.
            Self::Drill => None,
            // Send no alert: a reset is cheapest in these cases, and for health probes the TLS stack has already sent
            // its own.
            Self::HelloTimedOut | Self::ClientDisconnected | Self::SourceFull | Self::HandshakesFull | Self::Probe => {
                None
            }
        }
    }
}

impl From<ClientHelloError> for RefusalReason {
    fn from(error: ClientHelloError) -> Self {
        match error {
            ClientHelloError::NotTls => Self::NotTls,
            ClientHelloError::TooLarge { .. } => Self::HelloTooLarge,
            ClientHelloError::NoServerName => Self::NoServerName,
            ClientHelloError::Malformed(_) => Self::Malformed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_reasons_are_ordered_and_uniquely_named() {
        for (at, refusal) in RefusalReason::ALL.into_iter().enumerate() {
            assert_eq!(refusal as usize, at, "{refusal:?}");
        }
        let names: std::collections::BTreeSet<_> = RefusalReason::ALL.into_iter().map(RefusalReason::as_str).collect();
        assert_eq!(names.len(), RefusalReason::ALL.len());
    }

    #[test]
    fn alerts_are_fatal_plaintext_records() {
        assert_eq!(TlsAlert::UnrecognizedName.to_record(), [21, 3, 3, 0, 2, 2, 112]);
    }
}
