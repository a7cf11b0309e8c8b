//! Diagnostic checks of whether an address is reachable and has the expected identity. Distinguishes failures that a
//! channel reports as one. Sends no RPC and keeps no connection.

use std::{io, time::Duration};

use thiserror::Error;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{ClientCredentials, client::parse_server_name};
use crate::{
    codes::ProbeFault,
    identity::{CertVerifyError, ExpectedPeer},
    net::dial::{self, DialError},
    runtime::clock,
};

/// The HTTP/2 connection preface with empty SETTINGS. The server responds with its own, or with a TLS alert.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The reason a reachability check failed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum ReachError {
    /// The address is not of the form `host:port`.
    #[error("{0:?} is not host:port")]
    Address(String),
    /// The host name did not resolve to any address.
    #[error("name does not resolve: {0}")]
    Name(String),
    /// The connection was refused or the host is unreachable.
    #[error("refused: {0}")]
    Refused(String),
    /// The check timed out.
    #[error("no response within {0:?}; check firewalls, and that the machine is running")]
    Silent(Duration),
    /// The TLS handshake failed at the protocol level.
    #[error("the server does not support mutual TLS: {0}")]
    NotTls(String),
    /// The server's certificate is invalid.
    #[error("{0}")]
    Certificate(#[from] CertVerifyError),
    /// The server rejected the client certificate.
    #[error("the server rejected this machine's certificate: {0}")]
    Rejected(String),
}

impl ReachError {
    /// Returns a stable, machine-readable reason code.
    #[must_use]
    pub fn reason_code(&self) -> &'static str {
        self.fault().code()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn fault(&self) -> ProbeFault {
        match self {
            Self::Address(_) => ProbeFault::Address,
            Self::Name(_) => ProbeFault::Name,
            Self::Refused(_) => ProbeFault::Refused,
            Self::Silent(_) => ProbeFault::Silent,
            Self::NotTls(_) => ProbeFault::NotTls,
            Self::Rejected(_) => ProbeFault::Rejected,
            Self::Certificate(verify_error) => match verify_error {
                CertVerifyError::UnknownTrustDomain(_) | CertVerifyError::Revoked(_) => ProbeFault::UnknownDomain,
                CertVerifyError::WrongCa(_) => ProbeFault::WrongCa,
                CertVerifyError::Expired(_) => ProbeFault::Expired,
                CertVerifyError::NotYetValid(_) => ProbeFault::NotYetValid,
                CertVerifyError::Unexpected { .. } => ProbeFault::WrongIdentity,
                _ => ProbeFault::BadCertificate,
            },
        }
    }
}

/// Checks that `address` accepts TCP connections and returns the elapsed time.
///
/// # Errors
/// See [`ReachError`].
pub async fn check_tcp_reachable(address: &str, timeout: Duration) -> Result<Duration, ReachError> {
    let begun = clock::now();
    connect_tcp(address, timeout).await?;
    Ok(begun.elapsed())
}

/// Checks that the server matches `expect` and accepts our certificate. Returns the elapsed time.
///
/// # Errors
/// See [`ReachError`].
pub async fn check_tls_reachable(
    address: &str,
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
    timeout: Duration,
) -> Result<Duration, ReachError> {
    let begun = clock::now();
    let stream = connect_tcp(address, timeout).await?;
    let left = timeout.saturating_sub(begun.elapsed());
    let handshake = tokio::time::timeout(left, tls_handshake(address, stream, credentials, expect)).await;
    handshake.map_err(|_| ReachError::Silent(timeout))??;
    Ok(begun.elapsed())
}

async fn connect_tcp(address: &str, timeout: Duration) -> Result<TcpStream, ReachError> {
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    if port.is_none() {
        return Err(ReachError::Address(address.to_owned()));
    }
    dial::dial_tcp(address, timeout).await.map_err(|error| match error {
        DialError::Resolve { source, .. } => ReachError::Name(source.to_string()),
        DialError::Connect { source, .. } => ReachError::Refused(source.to_string()),
        DialError::TimedOut { waited, .. } => ReachError::Silent(waited),
    })
}

async fn tls_handshake(
    address: &str,
    stream: TcpStream,
    credentials: &ClientCredentials,
    expect: &ExpectedPeer,
) -> Result<(), ReachError> {
    let name = parse_server_name(address).ok_or_else(|| ReachError::Address(address.to_owned()))?;
    let connected = credentials.connector(expect).connect(name, stream).await;
    let mut tls = connected.map_err(|error| classify_tls_error(&error))?;
    tls.write_all(PREFACE)
        .await
        .map_err(|error| classify_tls_error(&error))?;
    // With TLS 1.3, only the server's first byte confirms that the client certificate was accepted.
    match tls.read_u8().await {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(ReachError::Rejected("it closed the connection".to_owned()))
        }
        Err(error) => Err(classify_tls_error(&error)),
    }
}

fn classify_tls_error(error: &io::Error) -> ReachError {
    let rustls = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    match rustls {
        Some(rustls::Error::AlertReceived(alert)) => ReachError::Rejected(format!("{alert:?}")),
        Some(error) => match CertVerifyError::from_tls_error(error) {
            Some(verify_error) => ReachError::Certificate(verify_error.clone()),
            None => ReachError::NotTls(error.to_string()),
        },
        None => ReachError::NotTls(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        identity::{SystemRole, TrustDomain, testing::TestCa},
        net::{
            grpc::{GrpcServerOptions, serve_grpc},
            listen::listen_tcp,
        },
        ops::MetricsRegistry,
        runtime::{ExitPolicy, TaskSupervisor},
    };

    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    fn parse_trust_domain(name: &str) -> TrustDomain {
        TrustDomain::parse(name).unwrap()
    }

    fn parse_spiffe_id(role: SystemRole, of: &str) -> String {
        role.id(&parse_trust_domain(of)).to_string()
    }

    async fn run_reach_check(address: &str, credentials: &ClientCredentials, expect: &ExpectedPeer) -> &'static str {
        match check_tls_reachable(address, credentials, expect, TEST_TIMEOUT).await {
            Ok(_) => "reached",
            Err(unreached) => unreached.reason_code(),
        }
    }

    #[tokio::test]
    async fn each_failure_has_a_distinct_reason() {
        let (ca, other) = (TestCa::new("eu"), TestCa::new("eu"));
        let tasks = TaskSupervisor::default();
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let served = serve_grpc(
            listener,
            ca.identity(&parse_spiffe_id(SystemRole::Registry, "eu"), &[]),
            GrpcServerOptions::new("test", crate::identity::ClientAuth::Optional),
            tonic::service::Routes::default(),
            tasks.clone(),
            MetricsRegistry::default(),
        );
        tasks.spawn("serve", ExitPolicy::Ignore, served);
        let registry = ExpectedPeer::System(SystemRole::Registry, parse_trust_domain("eu"));
        let own = ClientCredentials::from(ca.identity(&parse_spiffe_id(SystemRole::Operator, "eu"), &[]));
        assert_eq!(run_reach_check(&address, &own, &registry).await, "reached");
        assert!(check_tcp_reachable(&address, TEST_TIMEOUT).await.is_ok());
        let gateway = ExpectedPeer::System(SystemRole::Gateway, parse_trust_domain("eu"));
        assert_eq!(run_reach_check(&address, &own, &gateway).await, "wrong-identity");
        let stranger = ClientCredentials::from(other.identity(&parse_spiffe_id(SystemRole::Operator, "eu"), &[]));
        assert_eq!(run_reach_check(&address, &stranger, &registry).await, "wrong-ca");
        // This client trusts the server, but the server does not trust it.
        let us = TestCa::new("us");
        let foreign = ClientCredentials::from(us.identity(&parse_spiffe_id(SystemRole::Registry, "us"), &[&ca]));
        assert_eq!(run_reach_check(&address, &foreign, &registry).await, "rejected");
        assert_eq!(run_reach_check("no-port-here", &own, &registry).await, "address");
        assert_eq!(run_reach_check("no-such-name.invalid:1", &own, &registry).await, "name");
        let closed = listen_tcp("127.0.0.1:0".parse().unwrap())
            .unwrap()
            .local_addr()
            .unwrap();
        assert_eq!(run_reach_check(&closed.to_string(), &own, &registry).await, "refused");
        tasks.shutdown().trigger();
        tasks.join(TEST_TIMEOUT).await.unwrap();
    }
}
