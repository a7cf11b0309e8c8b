//! Connects to `host:port` with a timeout. Names are resolved on every attempt, and their addresses are raced with
//! staggered starts (Happy Eyeballs).

use std::{io, net::SocketAddr, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use rustix::io::Errno;
use socket2::SockRef;
use thiserror::Error;
use tokio::net::{TcpSocket, TcpStream, lookup_host};

use super::{listen::set_socket_options, platform::open_nonblocking_socket};

#[doc(hidden)]
pub use crate::compat::net_dial::*;

/// Delay before trying the next address (RFC 8305 recommends 250 ms).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum addresses tried per name.
const ADDRESSES_MAX: usize = 8;

/// A failure to open a TCP connection to `target`, which is `host:port`.
#[derive(Debug, Error)]
pub enum DialError {
    /// The name has no address, or the resolver failed.
    #[error("cannot resolve {target}")]
    Resolve { target: String, source: io::Error },
    /// The connection was refused or the host is unreachable. `source` is the error of the last address tried.
    #[error("cannot connect to {target}")]
    Connect { target: String, source: io::Error },
    /// The connect timeout expired.
    #[error("no response from {target} within {waited:?}")]
    TimedOut { target: String, waited: Duration },
}

/// Connects to `target`, which is `host:port` or `address:port`.
pub async fn dial_tcp(target: &str, timeout: Duration) -> Result<TcpStream, DialError> {
    if let Ok(address) = target.parse() {
        return dial_address(address, timeout).await;
    }
    let attempt = async {
        let resolve = |source| DialError::Resolve {
            target: target.to_owned(),
            source,
        };
        let addresses: Vec<_> = lookup_host(target).await.map_err(resolve)?.collect();
        if addresses.is_empty() {
            let source = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
            return Err(resolve(source));
        }
        let connected = connect_any_address(addresses).await;
        connected.map_err(|source| DialError::Connect {
            target: target.to_owned(),
            source,
        })
    };
    let timely = tokio::time::timeout(timeout, attempt).await;
    timely.map_err(|_| DialError::TimedOut {
        target: target.to_owned(),
        waited: timeout,
    })?
}

/// Connects to one of the addresses that a name has resolved to, as [`dial_tcp`] does. Has no timeout.
pub async fn connect_any_address(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    race_connections(interleave_families(addresses)).await
}

/// Connects to one address.
pub async fn dial_address(address: SocketAddr, timeout: Duration) -> Result<TcpStream, DialError> {
    limit_connect(address, timeout, connect_socket(address)).await
}

/// Connects to one address from the local address `from`, which connections to other addresses may share.
pub async fn dial_address_from(
    from: SocketAddr,
    address: SocketAddr,
    timeout: Duration,
) -> Result<TcpStream, DialError> {
    let connect = async {
        let socket = open_nonblocking_socket(from)?;
        set_socket_options(&socket)?;
        socket.set_reuse_address(true)?;
        socket.bind(&from.into())?;
        TcpSocket::from_std_stream(socket.into()).connect(address).await
    };
    limit_connect(address, timeout, connect).await
}

async fn limit_connect(
    address: SocketAddr,
    timeout: Duration,
    connect: impl Future<Output = io::Result<TcpStream>>,
) -> Result<TcpStream, DialError> {
    match tokio::time::timeout(timeout, connect).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(source)) => Err(DialError::Connect {
            target: address.to_string(),
            source,
        }),
        Err(_) => Err(DialError::TimedOut {
            target: address.to_string(),
            waited: timeout,
        }),
    }
}

/// Starts a non-blocking connect with `TCP_NODELAY`. The first write waits for the connection or returns its error,
/// which saves a system call for clients that write first.
///
/// # Errors
/// Fails if no socket can be created or there is no route.
pub fn start_connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = open_nonblocking_socket(address)?;
    socket.set_tcp_nodelay(true)?;
    // The handshake's last ACK then travels with the first data, which saves a packet.
    #[cfg(target_os = "linux")]
    socket.set_tcp_quickack(false)?;
    match socket.connect(&address.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
        _ => TcpStream::from_std(socket.into()),
    }
}

async fn connect_socket(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    set_socket_options(&SockRef::from(&stream))?;
    Ok(stream)
}

/// Alternates IPv4 and IPv6 addresses, starting with the resolver's first choice.
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let is_preferred = |address: &SocketAddr| address.is_ipv6() == first_is_v6;
    let (ahead, behind): (Vec<_>, Vec<_>) = addresses.into_iter().partition(is_preferred);
    let alternating = (0..ADDRESSES_MAX).flat_map(|at| [ahead.get(at), behind.get(at)]);
    alternating.flatten().take(ADDRESSES_MAX).copied().collect()
}

/// Returns the first successful connection. Each attempt starts when the previous one fails or after `ATTEMPT_DELAY`.
async fn race_connections(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut waiting = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last = io::Error::new(io::ErrorKind::NotFound, "no address");
    loop {
        if let Some(address) = waiting.next() {
            attempts.push(connect_socket(address));
        }
        tokio::select! {
            done = attempts.next() => match done {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => last = error,
                None => return Err(last),
            },
            () = tokio::time::sleep(ATTEMPT_DELAY), if waiting.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::listen::listen_tcp;

    /// A long timeout, so that the tests pass on busy machines.
    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn address_families_alternate() {
        let addresses = ["[::1]:1", "[::2]:1", "10.0.0.1:1", "[::3]:1"].map(|text| text.parse().unwrap());
        let ordered = interleave_families(addresses.to_vec());
        let expected: Vec<SocketAddr> = ["[::1]:1", "10.0.0.1:1", "[::2]:1", "[::3]:1"]
            .map(|text| text.parse().unwrap())
            .to_vec();
        assert_eq!(ordered, expected);
        let many: Vec<SocketAddr> = (1..100).map(|port| ([10, 0, 0, 1], port).into()).collect();
        assert_eq!(interleave_families(many).len(), ADDRESSES_MAX);
    }

    #[tokio::test]
    async fn name_connects_to_any_listening_address() {
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let port = listener.local_addr().unwrap().port();
        dial_tcp(&format!("localhost:{port}"), TEST_TIMEOUT).await.unwrap();
        dial_tcp(&format!("127.0.0.1:{port}"), TEST_TIMEOUT).await.unwrap();
    }

    #[tokio::test]
    async fn a_dead_address_does_not_hide_a_live_one() {
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let live = listener.local_addr().unwrap();
        let dead = listen_tcp("127.0.0.1:0".parse().unwrap())
            .unwrap()
            .local_addr()
            .unwrap();
        let stream = race_connections(vec![dead, live]).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), live);
    }

    #[tokio::test]
    async fn connect_and_resolve_errors_are_distinct() {
        let dead = listen_tcp("127.0.0.1:0".parse().unwrap())
            .unwrap()
            .local_addr()
            .unwrap();
        let refused = dial_tcp(&dead.to_string(), TEST_TIMEOUT)
            .await
            .expect_err("nobody listens");
        assert!(matches!(refused, DialError::Connect { .. }), "{refused}");
        let unknown = dial_tcp("no-port-here", TEST_TIMEOUT).await.expect_err("no port");
        assert!(matches!(unknown, DialError::Resolve { .. }), "{unknown}");
    }
}
