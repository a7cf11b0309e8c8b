//! Sends each response from the address that its query was sent to. On a socket that listens on all addresses, the kernel
//! would pick the source by its routes, and the client of a second address would discard the response.

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::SocketAddr,
    os::fd::AsRawFd,
};

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::{io::Interest, net::UdpSocket};

/// Both ends of a query.
pub(in crate::dns) struct ReturnPath {
    pub(in crate::dns) client: SocketAddr,
    packet_info: Option<ControlMessageOwned>,
}

pub(super) fn enable_packet_info(socket: &UdpSocket) -> io::Result<()> {
    match socket.local_addr()? {
        address if !address.ip().is_unspecified() => {}
        SocketAddr::V4(_) => setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?,
        SocketAddr::V6(_) => setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }
    Ok(())
}

/// Cancel-safe.
pub(in crate::dns) async fn receive_query(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, ReturnPath)> {
    let mut control = nix::cmsg_space!(libc::in6_pktinfo);
    let receive = || {
        let buffers = &mut [IoSliceMut::new(buffer)];
        let received = recvmsg(socket.as_raw_fd(), buffers, Some(&mut control), MsgFlags::empty())?;
        let client = received.address.and_then(to_socket_address);
        let path = ReturnPath {
            client: client.ok_or(io::ErrorKind::AddrNotAvailable)?,
            packet_info: received.cmsgs()?.next(),
        };
        Ok((received.bytes, path))
    };
    socket.async_io(Interest::READABLE, receive).await
}

fn to_socket_address(address: SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|&it| it.into());
    v4.or_else(|| address.as_sockaddr_in6().map(|&it| it.into()))
}

/// Drops the response if the socket's buffer is full. The client then retries.
pub(in crate::dns) fn send_response(socket: &UdpSocket, response: &[u8], mut path: ReturnPath) {
    // The route back may use another interface.
    let source = match &mut path.packet_info {
        Some(ControlMessageOwned::Ipv4PacketInfo(info)) => {
            info.ipi_ifindex = 0;
            Some(ControlMessage::Ipv4PacketInfo(info))
        }
        Some(ControlMessageOwned::Ipv6PacketInfo(info)) => {
            info.ipi6_ifindex = 0;
            Some(ControlMessage::Ipv6PacketInfo(info))
        }
        _ => None,
    };
    let (buffers, client) = ([IoSlice::new(response)], SockaddrStorage::from(path.client));
    let _ = sendmsg(
        socket.as_raw_fd(),
        &buffers,
        source.as_slice(),
        MsgFlags::empty(),
        Some(&client),
    );
}
