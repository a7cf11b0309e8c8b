//! An unnamed network namespace. The kernel removes it with its last process and descriptor, so a crash leaves nothing behind.

use std::{
    fs::File,
    io,
    os::fd::AsFd,
    process::{Output, Stdio},
};

use anyhow::{Context, ensure};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use tokio::{net::TcpSocket, process::Command};

/// A handle to a network namespace. Every method moves the calling thread into it and leaves it there, so use it only on a
/// thread that belongs to the lab.
pub(super) struct NetworkNamespace(File);

impl NetworkNamespace {
    pub(super) fn create() -> anyhow::Result<Self> {
        #[expect(deprecated, reason = "only unsharing the descriptor table is unsound")]
        let unshared = rustix::thread::unshare(UnshareFlags::NEWNET);
        unshared.context("cannot create a network namespace; the WAN lab needs root")?;
        Ok(Self(File::open("/proc/thread-self/ns/net")?))
    }

    /// Sockets, devices and processes that `create` makes belong to this namespace.
    pub(super) fn enter<T, E: From<io::Error>>(&self, create: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network)).map_err(io::Error::from)?;
        create()
    }

    pub(super) fn tcp_socket(&self) -> io::Result<TcpSocket> {
        let socket = self.enter(TcpSocket::new_v4)?;
        socket.set_nodelay(true)?;
        Ok(socket)
    }

    /// Runs a command to its end, whatever its exit code.
    pub(super) async fn output(&self, command: &mut Command) -> anyhow::Result<Output> {
        command.stdin(Stdio::null()).kill_on_drop(true);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = self.enter(|| command.spawn());
        let child = child.with_context(|| format!("cannot start {:?}", command.as_std()))?;
        Ok(child.wait_with_output().await?)
    }

    /// Runs a command that must succeed, and returns its trimmed output.
    pub(super) async fn run(&self, command: &mut Command) -> anyhow::Result<String> {
        let output = self.output(command).await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "{:?} failed: {}",
            command.as_std(),
            stderr.trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    pub(super) async fn run_ip(&self, arguments: &str) -> anyhow::Result<()> {
        self.run(Command::new("ip").args(arguments.split(' '))).await?;
        Ok(())
    }
}
