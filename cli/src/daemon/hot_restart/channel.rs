//! The messages of a hot restart: JSON after a 32-bit length, each with at most one file descriptor.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use mesh::runtime::handover::{RuntimeState, TakeoverStatus};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::UnixStream,
};

/// Far above the state of a proxy with all Consul checks and loopback ports in use.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
#[cfg(target_os = "linux")]
const RECEIVE_FLAGS: RecvFlags = RecvFlags::CMSG_CLOEXEC;
#[cfg(not(target_os = "linux"))]
const RECEIVE_FLAGS: RecvFlags = RecvFlags::empty();

/// A supervisor can be many releases older than its workers and the command, so these must not change.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum HandoverMessage {
    /// From the command to the supervisor, which responds with the new process's ID or an error.
    Restart,
    Restarted(Result<u32, String>),
    /// To the old process, before the first `Share`: finish writing what the new one will read.
    Flush,
    /// To the old process, with the channel of the new one: send it the sockets and the state.
    Share,
    /// Like `Share`, and stop serving.
    Retire,
    /// From the old process to the new one. `State` comes last.
    Socket,
    State(RuntimeState),
    /// From the new process to the supervisor. `WaitingFor` leads to another `Share`.
    Status(TakeoverStatus),
    Serving,
    /// To the serving process: all earlier ones have finished.
    Alone,
    /// From a replaced process: a stop need not wait for it.
    Drained,
}

pub(super) struct HandoverChannel(pub(super) UnixStream);

impl HandoverChannel {
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        UnixStream::from_std(socket).map(Self)
    }

    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (own, other) = std::os::unix::net::UnixStream::pair()?;
        Ok((Self::new(own.into())?, other.into()))
    }

    pub(super) async fn send(&mut self, message: HandoverMessage, file: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let json = serde_json::to_vec(&message)?;
        let length = u32::try_from(json.len()).map_err(io::Error::other)?;
        let frame = [&length.to_be_bytes()[..], &json].concat();
        let send = || send_with_file(&self.0, &frame, file);
        let sent = self.0.async_io(Interest::WRITABLE, send).await?;
        self.0.write_all(&frame[sent..]).await
    }

    /// Not cancel-safe.
    pub(super) async fn receive(&mut self) -> io::Result<(HandoverMessage, Option<OwnedFd>)> {
        let mut length = [0; 4];
        let receive = || receive_with_file(&self.0, &mut length);
        let (received, file) = self.0.async_io(Interest::READABLE, receive).await?;
        self.0.read_exact(&mut length[received..]).await?;

        let length = u32::from_be_bytes(length) as usize;
        if length > MESSAGE_BYTES_MAX {
            return Err(io::Error::other("the message is too large"));
        }
        let mut json = vec![0; length];
        self.0.read_exact(&mut json).await?;
        Ok((serde_json::from_slice(&json)?, file))
    }
}

pub(super) fn send_with_file(socket: impl AsFd, bytes: &[u8], file: Option<BorrowedFd<'_>>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if file.is_some() {
        control.push(SendAncillaryMessage::ScmRights(file.as_slice()));
    }
    let sent = rustix::net::sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::empty())?;
    Ok(sent)
}

fn receive_with_file(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let buffers = &mut [IoSliceMut::new(buffer)];
    let received = rustix::net::recvmsg(socket, buffers, &mut control, RECEIVE_FLAGS)?;
    let file = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    Ok((received.bytes, file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_encoding() {
        let frozen = r#"["Restart",{"Restarted":{"Ok":7}},{"Restarted":{"Err":"a"}},"Share","Retire","Socket",
            {"State":{"a":true}},{"Status":"Starting"},{"Status":{"WaitingFor":"a"}},{"Status":"Ready"},
            {"Status":{"Failed":"a"}},"Serving","Alone","Flush"]"#;
        let messages: Vec<HandoverMessage> = serde_json::from_str(frozen).unwrap();
        assert_eq!(
            serde_json::to_string(&messages).unwrap(),
            frozen.replace([' ', '\n'], "")
        );
    }

    #[tokio::test]
    async fn descriptor_stays_with_its_message_behind_a_large_one() {
        let (mut sender, other) = HandoverChannel::pair().unwrap();
        let mut receiver = HandoverChannel::new(other).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let sending = async {
            let large = HandoverMessage::Restarted(Err("a".repeat(1 << 20)));
            sender.send(large, None).await.unwrap();
            sender
                .send(HandoverMessage::Socket, Some(listener.as_fd()))
                .await
                .unwrap();
            drop(sender);
        };
        let receiving = async {
            assert!(receiver.receive().await.unwrap().1.is_none());
            let received = std::net::TcpListener::from(receiver.receive().await.unwrap().1.unwrap());
            assert_eq!(received.local_addr().unwrap(), listener.local_addr().unwrap());
            assert!(receiver.receive().await.is_err());
        };
        tokio::join!(sending, receiving);
    }
}
