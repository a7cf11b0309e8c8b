//! Connects to an address that leads to one of several servers, as a load balancer or a node port does. Until the
//! balancer notices that a server's machine is dead, it loses the connections that it sends there. Retransmissions
//! follow the first packet, so only a new connection can reach another server.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{net::TcpStream, time::sleep};

use super::{dial::DialError, resolver::dial_peer};

/// The wait before each further pair of connections (RFC 8305 recommends 250 ms).
const HEDGE_INTERVAL: Duration = Duration::from_millis(250);
/// If one of two servers is dead, a round-robin balancer splits a pair. A random one loses all seven connections in 1 of
/// 128 dials.
const HEDGE_PAIRS: u32 = 3;

/// Like [`dial_peer`], but opens more connections while the first has no response, and returns the earliest to succeed.
///
/// # Errors
/// Fails as soon as the first connection does.
pub async fn dial_peer_hedged(target: &str, limit: Duration) -> Result<TcpStream, DialError> {
    Box::pin(hedge(|| dial_peer(target, limit))).await
}

async fn hedge<T, E, F: Future<Output = Result<T, E>>>(connect: impl Fn() -> F) -> Result<T, E> {
    let connect = &connect;
    let connect_after = |delay| async move {
        sleep(delay).await;
        connect().await
    };
    let first_success = async {
        // Most dials end during this wait, so the hedges are created after it.
        sleep(HEDGE_INTERVAL).await;
        let delays = (0..HEDGE_PAIRS).flat_map(|pair| [HEDGE_INTERVAL * pair; 2]);
        let mut hedges: FuturesUnordered<_> = delays.map(connect_after).collect();
        loop {
            if let Ok(connection) = hedges.next().await? {
                return Some(connection);
            }
        }
    };
    tokio::select! {
        biased;
        first = connect() => first,
        Some(connection) = first_success => Ok(connection),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::runtime::clock;

    /// The milliseconds after which a connection ends, and whether it succeeds.
    type Outcome = (u64, bool);
    const LOST: Outcome = (1000, false);

    /// Returns whether the dial succeeded, its milliseconds, and the number of connections. Further ones are lost.
    async fn dial(outcomes: &[Outcome]) -> (bool, u128, usize) {
        let (began, count) = (clock::now(), Cell::new(0));
        let result = hedge(|| async {
            let (after_ms, succeeds) = *outcomes.get(count.replace(count.get() + 1)).unwrap_or(&LOST);
            sleep(Duration::from_millis(after_ms)).await;
            succeeds.then_some(()).ok_or(())
        });
        (result.await.is_ok(), began.elapsed().as_millis(), count.get())
    }

    #[tokio::test(start_paused = true)]
    async fn prompt_response_needs_one_connection() {
        assert_eq!(dial(&[(200, true)]).await, (true, 200, 1));
        assert_eq!(dial(&[(200, false)]).await, (false, 200, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn distant_server_keeps_its_first_connection() {
        assert_eq!(dial(&[(300, true); 3]).await, (true, 300, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn later_connection_replaces_lost_and_refused_ones() {
        assert_eq!(dial(&[LOST, LOST, (10, true)]).await, (true, 260, 3));
        assert_eq!(dial(&[LOST, (1, false), LOST, (10, true)]).await, (true, 510, 5));
    }

    #[tokio::test(start_paused = true)]
    async fn dead_address_takes_no_longer_than_one_connection() {
        assert_eq!(dial(&[]).await, (false, 1000, 7));
        let refused = [[LOST].as_slice(), &[(1, false); 6]].concat();
        assert_eq!(dial(&refused).await, (false, 1000, 7));
    }
}
