//! Connects to gateways and registries by host name, while DNS is slow or down. Lookups run in the background, and the
//! last result is kept. An outdated address does no harm, because these peers authenticate with mutual TLS.

use std::{
    collections::HashMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::LazyLock,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{Instant, timeout, timeout_at},
};

use super::dial::{DialError, connect_any_address, dial_address};
use crate::runtime::clock;

/// A lookup that takes longer does not hold up connections that have an earlier result.
const REFRESH_WAIT: Duration = Duration::from_millis(50);
/// Enough for a slow server and a pod's five search domains.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(3);
/// A result is used this long without another lookup.
const FRESH_TIME: Duration = Duration::from_secs(1);
/// Beyond this, the name that was looked up longest ago is forgotten.
const NAMES_MAX: usize = 4_096;

/// Shared by the process, like the system's resolver.
static RESOLVER: LazyLock<CachingResolver> =
    LazyLock::new(|| CachingResolver::new(|target| Ok(target.to_socket_addrs()?.collect())));

/// Like [`super::dial::dial_tcp`], but `limit` does not include the lookup.
pub async fn dial_peer(target: &str, limit: Duration) -> Result<TcpStream, DialError> {
    match target.parse() {
        Ok(address) => dial_address(address, limit).await,
        Err(_) => Box::pin(RESOLVER.dial(target, limit)).await,
    }
}

/// Looks up a new peer's name, so that a failover to it needs no DNS.
pub fn prefetch_peer(target: &str) {
    if target.parse::<SocketAddr>().is_err() && !RESOLVER.names.lock().contains_key(target) {
        RESOLVER.refresh(target);
    }
}

#[derive(Default)]
struct NameState {
    /// The last result that had addresses.
    addresses: Vec<SocketAddr>,
    error: Option<String>,
    began: Option<Instant>,
    is_pending: bool,
}

/// Resolves `host:port`. Blocking.
type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

struct CachingResolver {
    lookup: Lookup,
    /// Locked once per connection.
    names: Mutex<HashMap<String, watch::Sender<NameState>>>,
}

impl CachingResolver {
    fn new(lookup: Lookup) -> Self {
        Self {
            lookup,
            names: Mutex::default(),
        }
    }

    /// Starts a lookup, unless one is running or has just succeeded.
    fn refresh(&self, target: &str) -> watch::Receiver<NameState> {
        let mut names = self.names.lock();
        if names.len() > NAMES_MAX {
            let oldest = names.values().map(|it| it.borrow().began).min();
            names.retain(|_, it| Some(it.borrow().began) != oldest);
        }
        let name = names.entry(target.to_owned()).or_default().clone();
        let updates = name.subscribe();
        let is_due = |it: &NameState| {
            !it.is_pending && (it.error.is_some() || it.began.is_none_or(|at| at.elapsed() >= FRESH_TIME))
        };
        if is_due(&name.borrow()) {
            name.send_modify(|it| (it.is_pending, it.began) = (true, Some(clock::now())));
            let (lookup, target) = (self.lookup, target.to_owned());
            let started = std::thread::Builder::new().name("resolver".to_owned()).spawn({
                let name = name.clone();
                move || finish_lookup(&name, lookup(&target))
            });
            started
                .map(drop)
                .unwrap_or_else(|error| finish_lookup(&name, Err(error)));
        }
        updates
    }

    async fn dial(&self, target: &str, limit: Duration) -> Result<TcpStream, DialError> {
        let mut name = self.refresh(target);
        let deadline = {
            let state = name.borrow();
            state.began.unwrap_or_else(clock::now)
                + if state.addresses.is_empty() {
                    FIRST_LOOKUP_WAIT.max(limit)
                } else {
                    REFRESH_WAIT
                }
        };
        // After the deadline, the last result is used.
        let _ = timeout_at(deadline, name.wait_for(|it| !it.is_pending)).await;
        let (target, known) = (target.to_owned(), name.borrow().addresses.clone());
        if known.is_empty() {
            let source = io::Error::other(name.borrow().error.as_deref().unwrap_or("the lookup timed out"));
            return Err(DialError::Resolve { target, source });
        }
        let mut connected = timeout(limit, connect_any_address(known.clone())).await;
        // A load balancer's addresses change, and the lookup may have ended meanwhile.
        let latest = name.borrow().addresses.clone();
        if !matches!(connected, Ok(Ok(_))) && latest.iter().any(|address| !known.contains(address)) {
            connected = timeout(limit, connect_any_address(latest)).await;
        }
        match connected {
            Ok(connected) => connected.map_err(|source| DialError::Connect { target, source }),
            Err(_) => Err(DialError::TimedOut { target, waited: limit }),
        }
    }
}

fn finish_lookup(name: &watch::Sender<NameState>, result: io::Result<Vec<SocketAddr>>) {
    name.send_modify(|state| {
        state.is_pending = false;
        state.error = result
            .map(|addresses| state.addresses = addresses)
            .err()
            .map(|error| error.to_string());
    });
}

#[cfg(test)]
mod tests {
    use test_support::TEST_TIMEOUT;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn last_result_is_used_while_dns_fails_or_hangs() {
        static ANSWER: tokio::sync::Mutex<Option<SocketAddr>> = tokio::sync::Mutex::const_new(None);
        let resolver = CachingResolver::new(|_| {
            ANSWER
                .blocking_lock()
                .map(|it| vec![it])
                .ok_or(io::Error::other("down"))
        });
        let dial = async || {
            resolver
                .names
                .lock()
                .values()
                .for_each(|name| name.send_modify(|it| it.began = None));
            resolver
                .dial("gateway:1", TEST_TIMEOUT)
                .await
                .map(|it| it.peer_addr().unwrap())
                .ok()
        };
        let settle = async || drop(resolver.refresh("gateway:1").wait_for(|it| !it.is_pending).await);
        let listeners = [
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
        ];
        let [first, second] = listeners.each_ref().map(|it| it.local_addr().ok());
        assert_eq!(dial().await, None);
        *ANSWER.lock().await = first;
        assert_eq!(dial().await, first);
        *ANSWER.lock().await = None;
        assert_eq!(dial().await, first, "DNS fails");
        settle().await;
        let mut hung = ANSWER.lock().await;
        assert_eq!(dial().await, first, "DNS hangs");
        *hung = second;
        drop(hung);
        settle().await;
        assert_eq!(dial().await, second);
    }
}
