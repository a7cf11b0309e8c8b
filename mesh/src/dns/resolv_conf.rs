//! The system's name servers, which follow changes of `resolv.conf`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::DNS_PORT;
use crate::runtime::clock;

/// The file is read at most this often, and only when a query needs it.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// The name servers of a `resolv.conf`; lines that do not parse are skipped, as the system's own resolver does.
#[must_use]
pub fn parse_resolv_conf(resolv_conf: &str) -> Vec<SocketAddr> {
    let servers = resolv_conf.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let address = (words.next()? == "nameserver").then(|| words.next())??;
        // An interface after '%' cannot be represented in an address without looking it up; such servers are skipped.
        Some(SocketAddr::new(address.parse::<IpAddr>().ok()?, DNS_PORT))
    });
    servers.collect()
}

/// A `resolv.conf` file and the servers that it last named.
#[derive(Debug)]
pub(super) struct ResolvConf {
    path: PathBuf,
    /// Guards the time of the last read and its result. A leaf lock.
    last: Mutex<(Instant, Vec<SocketAddr>)>,
}

impl ResolvConf {
    pub(super) async fn open(path: PathBuf) -> io::Result<Self> {
        let mut servers = parse_resolv_conf(&tokio::fs::read_to_string(&path).await?);
        if servers.is_empty() {
            // The default of resolv.conf(5).
            servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        let last = Mutex::new((clock::now(), servers));
        Ok(Self { path, last })
    }

    /// The current servers. A file that is missing or names none is being rewritten, so the previous ones stay.
    pub(super) async fn servers(&self) -> Vec<SocketAddr> {
        let now = clock::now();
        let read_at = self.last.lock().0;
        if now.saturating_duration_since(read_at) >= REREAD_INTERVAL {
            let text = tokio::fs::read_to_string(&self.path).await;
            let servers = parse_resolv_conf(&text.unwrap_or_default());
            let mut last = self.last.lock();
            last.0 = now;
            if !servers.is_empty() {
                last.1 = servers;
            }
        }
        self.last.lock().1.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_nameservers_from_resolv_conf() {
        let text =
            "# nameserver 9.9.9.9\nsearch x\nnameserver 192.0.2.1\n nameserver\tfd00::1 \nnameserver fe80::1%eth0\n";
        let read = parse_resolv_conf(text);
        assert_eq!(
            read,
            ["192.0.2.1:53", "[fd00::1]:53"].map(|it| it.parse::<SocketAddr>().unwrap())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn servers_follow_the_file_and_survive_its_rewrite() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
        let system = ResolvConf::open(file.path().to_owned()).await.unwrap();
        for (text, expected) in [("", "192.0.2.1:53"), ("nameserver 192.0.2.2\n", "192.0.2.2:53")] {
            std::fs::write(&file, text).unwrap();
            tokio::time::advance(REREAD_INTERVAL).await;
            assert_eq!(system.servers().await, [expected.parse::<SocketAddr>().unwrap()]);
        }
    }
}
