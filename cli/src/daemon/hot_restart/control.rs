//! The socket over which `isthmus hot-restart` reaches a supervisor. It is abstract, so it needs neither the daemon's
//! configuration nor room on its disk. Such a socket has no permissions, so each side checks the other's credentials.

use std::{collections::BTreeSet, fs, io, os::unix::fs::MetadataExt, time::Duration};

use tokio::{
    net::{UnixListener, UnixStream},
    time::timeout,
};

use super::channel::{HandoverChannel, HandoverMessage};
use crate::{
    failure::{CliError, CliResult, OrFail},
    render::print_stdout,
};

/// Enough to wait for another hot restart first, and less than the 90 s that systemd allows a reload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(80);
/// The command sends its request as soon as it has connected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Containers can share a network, and use the same process IDs.
fn socket_prefix() -> io::Result<String> {
    Ok(format!("isthmus/{}/", fs::metadata("/proc/self/ns/pid")?.ino()))
}

pub(super) fn bind_control_socket(daemon: &str) -> io::Result<UnixListener> {
    UnixListener::bind(format!("\0{}{daemon}/{}", socket_prefix()?, std::process::id()))
}

/// Succeeds if the client asks for a hot restart, and may.
pub(super) async fn read_request(client: &mut HandoverChannel) -> CliResult {
    if ![0, rustix::process::geteuid().as_raw()].contains(&client.0.peer_cred()?.uid()) {
        return Err(CliError::failed(
            "permission denied; run it as root or as the daemon's user",
        ));
    }
    match timeout(REQUEST_TIMEOUT, client.receive()).await {
        Ok(Ok((HandoverMessage::Restart, _))) => Ok(()),
        _ => Err(CliError::failed("the request is missing or unknown")),
    }
}

/// Connects to the daemons whose name or process ID is `target`.
async fn find_daemons(target: &str) -> io::Result<Vec<(String, HandoverChannel)>> {
    let (prefix, sockets) = (socket_prefix()?, fs::read("/proc/net/unix")?);
    let sockets = String::from_utf8_lossy(&sockets);
    let names = sockets
        .lines()
        .filter_map(|line| line.split_once(&prefix)?.1.split_once('/'));
    let names: BTreeSet<_> = names.filter(|(name, pid)| [*name, *pid].contains(&target)).collect();

    let mut found = Vec::new();
    for (name, pid) in names {
        if let Ok(stream) = UnixStream::connect(format!("\0{prefix}{name}/{pid}")).await
            && stream.peer_cred()?.pid().is_some_and(|peer| peer.to_string() == pid)
        {
            found.push((format!("{name} {pid}"), HandoverChannel(stream)));
        }
    }
    Ok(found)
}

/// `isthmus hot-restart`
pub(crate) async fn request_hot_restart(target: &str) -> CliResult {
    let mut found = find_daemons(target).await.or_fail_with("cannot list the daemons")?;
    let (name, channel) = match found.as_mut_slice() {
        [daemon] => daemon,
        [] => {
            let hint = "give proxy, gateway, ingress, egress-gateway or the process ID that it was started with; \
                        stop and start one that runs under `up`, `run` or `ingress --in`, or is from 0.4.0 or earlier";
            return Err(CliError::not_found(format!("no daemon {target:?} can be hot restarted here")).with_hint(hint));
        }
        several => {
            let names: Vec<_> = several.iter().map(|(name, _)| name.as_str()).collect();
            let error = CliError::usage(format!("several daemons match: {}", names.join(", ")));
            return Err(error.with_hint("give the process ID"));
        }
    };

    // A supervisor that refuses this user responds and closes without reading.
    let _ = channel.send(HandoverMessage::Restart, None).await;
    match timeout(RESPONSE_TIMEOUT, channel.receive()).await {
        Ok(Ok((HandoverMessage::Restarted(result), _))) => match result {
            Ok(pid) => print_stdout(&format!("{name} restarted: process {pid} takes new connections")),
            Err(reason) => Err(CliError::failed(format!("{name} was not restarted: {reason}"))),
        },
        _ => Err(CliError::failed(format!("no response from {name}; see its log"))),
    }
}
