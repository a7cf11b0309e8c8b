//! Socket calls that only Linux has, and what other systems do instead.

use std::{io, net::SocketAddr};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::net::TcpStream;

#[cfg(target_os = "linux")]
pub(super) fn open_nonblocking_socket(address: SocketAddr) -> io::Result<Socket> {
    let kind = Type::STREAM.nonblocking();
    Socket::new(Domain::for_address(address), kind, Some(Protocol::TCP))
}

#[cfg(not(target_os = "linux"))]
pub(super) fn open_nonblocking_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Reads `SO_ORIGINAL_DST`. Fails if the firewall does not track the connection.
#[cfg(target_os = "linux")]
pub fn read_tracked_destination(stream: &TcpStream) -> io::Result<SockAddr> {
    // A dual-stack socket may have an IPv4 or an IPv6 peer, so query both families.
    let socket = socket2::SockRef::from(stream);
    socket.original_dst_v4().or_else(|_| socket.original_dst_v6())
}

#[cfg(not(target_os = "linux"))]
pub fn read_tracked_destination(_stream: &TcpStream) -> io::Result<SockAddr> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "capture needs Linux"))
}
