//! Keeps the listeners in systemd's file descriptor store during `systemctl restart`, so that clients wait instead of
//! being refused. After `systemctl stop`, systemd closes them.

use std::{
    env, io,
    os::{
        fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::net::UnixDatagram,
    },
    time::Duration,
};

use mesh::runtime::{ExitPolicy, TaskSupervisor, handover};
use rustix::io::{FdFlags, fcntl_setfd};
use tracing::warn;

use super::channel::send_with_file;

const STORED_NAME: &str = "isthmus-listener";
/// `SD_LISTEN_FDS_START`
const FIRST_DESCRIPTOR: i32 = 3;
/// After this, a stored socket is no longer configured, or the start takes too long for clients to wait.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(5);
/// A stop must not hang on a busy service manager.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

fn notify(command: &str, file: Option<BorrowedFd<'_>>) -> io::Result<()> {
    if let Some(path) = env::var_os("NOTIFY_SOCKET") {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(NOTIFY_TIMEOUT))?;
        socket.connect(path)?;
        send_with_file(socket, format!("{command}=1\nFDNAME={STORED_NAME}").as_bytes(), file)?;
    }
    Ok(())
}

pub(super) fn store_listeners() {
    let listeners = handover::list_listeners();
    if let Err(error) = listeners.iter().try_for_each(|it| notify("FDSTORE", Some(it.as_fd()))) {
        warn!(%error, "cannot pass the listeners to systemd");
    }
}

/// Call it at most once.
pub(super) fn adopt_stored_listeners(tasks: &TaskSupervisor) {
    if env::var_os("LISTEN_PID").is_none_or(|pid| pid != *std::process::id().to_string()) {
        return;
    }
    let names = env::var_os("LISTEN_FDNAMES").unwrap_or_default();
    let mut sockets = Vec::new();
    for (number, name) in (FIRST_DESCRIPTOR..).zip(names.to_string_lossy().split(':')) {
        if name == STORED_NAME {
            // SAFETY: systemd has opened this descriptor for this process, and nothing else here uses it.
            #[expect(unsafe_code, reason = "systemd passes descriptors by number")]
            sockets.push(unsafe { OwnedFd::from_raw_fd(number) });
        }
    }
    sockets.retain(|socket| fcntl_setfd(socket, FdFlags::CLOEXEC).is_ok());
    handover::set_inherited_sockets(sockets);

    // Otherwise a port would stay open after the daemon has closed it.
    if let Err(error) = notify("FDSTOREREMOVE", None) {
        warn!(%error, "cannot take the listeners back from systemd");
    }
    tasks.spawn_until_shutdown("stored-listeners", ExitPolicy::Ignore, async {
        tokio::time::sleep(ADOPTION_TIMEOUT).await;
        handover::set_inherited_sockets(Vec::new());
    });
}
