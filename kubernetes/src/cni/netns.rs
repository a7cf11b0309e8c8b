//! Runs code in a pod's network namespace, and finds a sidecar's namespace. Never enters the agent's own, which is the
//! node's.

use std::{
    fs::{self, File},
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::unix::fs::MetadataExt,
    path::Path,
    thread,
};

use crate::inject::{PROXY_UID, READY_PORT};

/// An open network namespace other than the node's.
pub(super) struct PodNetwork(File);

impl PodNetwork {
    /// Opens the namespace that the runtime calls `path`. Only the file name counts, because runtimes spell the
    /// directory differently: `/run/netns` or `/var/run/netns`.
    pub(super) fn open(netns_dir: &Path, path: &Path) -> io::Result<Self> {
        let file = File::open(netns_dir.join(path.file_name().ok_or(io::ErrorKind::NotFound)?))?;
        let (found, own) = (file.metadata()?, fs::metadata("/proc/self/ns/net")?);
        if (found.dev(), found.ino()) == (own.dev(), own.ino()) {
            return Err(io::Error::other("it is the node's own network namespace"));
        }
        Ok(Self(file))
    }

    /// Finds the one namespace that has `address` and a running sidecar. The address alone is not enough: a pod's status
    /// may be out of date, and its address in use by a pod outside the mesh.
    pub(super) fn find_sidecar(netns_dir: &Path, address: IpAddr) -> io::Result<Self> {
        let mut found = Vec::new();
        for entry in fs::read_dir(netns_dir)? {
            // Skip errors: namespaces come and go.
            if let Ok(network) = Self::open(netns_dir, &entry?.path())
                && let Ok(true) = network.run(|| is_local_address(address) && is_sidecar_listening())
            {
                found.push(network);
            }
        }
        match <[Self; 1]>::try_from(found) {
            Ok([network]) => Ok(network),
            Err(found) => Err(io::Error::other(format!(
                "{} network namespaces in {} have a sidecar at {address}; check cni.netnsDir",
                found.len(),
                netns_dir.display()
            ))),
        }
    }

    /// Runs `work` on a new thread in the namespace, and blocks until it ends. Its child processes inherit the namespace.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let enter_and_work = || enter_namespace(&self.0).map(|()| work());
        thread::scope(|scope| {
            let ended = thread::Builder::new().spawn_scoped(scope, enter_and_work)?.join();
            ended.map_err(|_| io::Error::other("the thread in the network namespace panicked"))?
        })
    }
}

#[cfg(target_os = "linux")]
fn enter_namespace(namespace: &File) -> io::Result<()> {
    use std::os::fd::AsRawFd;

    #[expect(unsafe_code, reason = "the standard library has no setns")]
    // SAFETY: the call takes no pointers, the descriptor is open, and only this thread changes its namespace.
    let status = unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) };
    match status {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(not(target_os = "linux"))]
fn enter_namespace(_namespace: &File) -> io::Result<()> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "network namespaces need Linux",
    ))
}

/// A route to a local address has that address as its source. Connecting a UDP socket sends nothing.
fn is_local_address(address: IpAddr) -> bool {
    let any = match address {
        IpAddr::V4(_) => SocketAddr::from(([0_u8; 4], 0)),
        IpAddr::V6(_) => SocketAddr::from(([0_u8; 16], 0)),
    };
    let source = UdpSocket::bind(any).and_then(|socket| {
        socket.connect((address, READY_PORT))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == address)
}

fn is_sidecar_listening() -> bool {
    let tables = ["/proc/thread-self/net/tcp6", "/proc/thread-self/net/tcp"].into_iter();
    let mut tables = tables.filter_map(|path| fs::read_to_string(path).ok());
    tables.any(|table| table.lines().any(is_sidecar_listener))
}

/// Whether a line of `/proc/net/tcp` is the proxy's user listening on the readiness port.
fn is_sidecar_listener(line: &str) -> bool {
    const LISTEN: &str = "0A";
    let fields: Vec<_> = line.split_whitespace().collect();
    matches!(fields[..], [_, local, _, LISTEN, _, _, _, user, ..]
        if local.ends_with(&format!(":{READY_PORT:04X}")) && user.parse() == Ok(PROXY_UID))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_the_proxys_readiness_listener_identifies_a_sidecar() {
        let line = "0: 00000000:3AAD 00000000:0000 0A 00000000:00000000 00:00000000 00000000  2102  0 4711 1";
        assert!(is_sidecar_listener(line));
        for (from, to) in [("3AAD", "1F90"), (" 0A ", " 01 "), ("2102", "1337")] {
            assert!(!is_sidecar_listener(&line.replace(from, to)), "{to}");
        }
    }

    #[test]
    fn the_nodes_namespace_and_other_directories_are_not_opened() {
        let directory = tempfile::tempdir().unwrap();
        let netns_dir = directory.path().join("netns");
        fs::create_dir(&netns_dir).unwrap();
        symlink("/proc/self/ns/net", netns_dir.join("node")).unwrap();
        fs::write(directory.path().join("other"), "").unwrap();
        let error = |path: &str| PodNetwork::open(&netns_dir, Path::new(path)).err().unwrap();
        assert!(error("/run/netns/node").to_string().contains("node's own"));
        for path in ["../other", "..", ""] {
            assert_eq!(error(path).kind(), io::ErrorKind::NotFound, "{path}");
        }
    }
}
