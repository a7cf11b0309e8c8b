//! Finds out whether an application's process is frozen, without sending it a request. The kernel accepts connections and
//! data for a frozen process, so a request that it is given can be neither served nor sent elsewhere.
//!
//! The check opens a connection and closes its sending side. A running server then closes its own, unless it speaks first.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh::runtime::{ExitPolicy, TaskSupervisor, clock};
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

/// A running server needs about a millisecond. One that needs this long would also respond late.
const REACTION_TIMEOUT: Duration = Duration::from_millis(100);
/// It passes in steps, because this proxy may be paused too.
const TIMEOUT_STEPS: u32 = 10;
/// The first check delays no request, so it can wait for an application that is busy.
const CALIBRATION_TIMEOUT: Duration = Duration::from_secs(60);
/// An application that has responded within this time is running, even if it is too busy for a new connection.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(1);

pub(super) const FROZEN_MESSAGE: &str = "the application is frozen: it does not react to a new connection";

/// Checks one application port.
pub(crate) struct LivenessCheck {
    address: SocketAddr,
    tasks: TaskSupervisor,
    origin: Instant,
    /// The last response, in milliseconds since `origin`.
    responded_ms: AtomicU64,
    has_calibration_begun: AtomicBool,
    /// The application has reacted to a check. Some servers never do, and must not count as frozen.
    is_calibrated: AtomicBool,
    /// When the last check ended, and whether the application reacted. Held during a check, so that requests share it.
    last_check: Mutex<Option<(Instant, bool)>>,
}

impl LivenessCheck {
    pub(super) fn new(address: SocketAddr, tasks: TaskSupervisor) -> Arc<Self> {
        Arc::new(Self {
            address,
            tasks,
            origin: clock::now(),
            responded_ms: AtomicU64::new(0),
            has_calibration_begun: AtomicBool::new(false),
            is_calibrated: AtomicBool::new(false),
            last_check: Mutex::default(),
        })
    }

    /// The first response starts a check in the background, which shows whether later ones can be trusted.
    pub(super) fn record_response(self: &Arc<Self>) {
        let now_ms = u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.responded_ms.store(now_ms, Ordering::Relaxed);

        let has_begun = &self.has_calibration_begun;
        if !has_begun.load(Ordering::Relaxed) && !has_begun.swap(true, Ordering::Relaxed) {
            let calibrate = Arc::clone(self).calibrate();
            self.tasks
                .spawn_until_shutdown("liveness-check", ExitPolicy::Ignore, calibrate);
        }
    }

    async fn calibrate(self: Arc<Self>) {
        match timeout(CALIBRATION_TIMEOUT, wait_for_reaction(self.address)).await {
            Ok(Ok(())) => self.is_calibrated.store(true, Ordering::Relaxed),
            // The application has stopped meanwhile.
            Ok(Err(_)) => self.has_calibration_begun.store(false, Ordering::Relaxed),
            Err(_) => tracing::debug!(address = %self.address, "application ignores liveness checks"),
        }
    }

    /// Cancel safe.
    pub(super) async fn is_frozen(&self) -> bool {
        let may_be_frozen = || {
            let responded = Duration::from_millis(self.responded_ms.load(Ordering::Relaxed));
            self.is_calibrated.load(Ordering::Relaxed) && self.origin.elapsed() > responded + RESPONSE_AGE_MAX
        };
        may_be_frozen() && !self.reacts().await && may_be_frozen()
    }

    async fn reacts(&self) -> bool {
        let arrived = clock::now();
        let mut last_check = self.last_check.lock().await;
        if let Some((_, has_reacted)) = last_check.filter(|(ended, _)| *ended > arrived) {
            return has_reacted;
        }

        let deadline = async {
            for _ in 0..TIMEOUT_STEPS {
                sleep(REACTION_TIMEOUT / TIMEOUT_STEPS).await;
            }
        };
        let has_reacted = tokio::select! {
            biased; // A reaction wins over the deadline.
            // A refusal counts too. The delivery that follows reports it.
            _ = wait_for_reaction(self.address) => true,
            () = deadline => false,
        };
        *last_check = Some((clock::now(), has_reacted));
        has_reacted
    }
}

/// Fails only if the connection cannot be opened.
async fn wait_for_reaction(address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    if stream.shutdown().await.is_ok() {
        // A byte, the end and a reset are all reactions.
        let _ = stream.read_u8().await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, future::join_all};
    use tokio::{net::TcpListener, time::advance};

    use super::*;
    use crate::testing::eventually;

    /// Returns the server's side of the first check.
    async fn begin_calibration() -> (Arc<LivenessCheck>, TcpListener, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let check = LivenessCheck::new(listener.local_addr().unwrap(), TaskSupervisor::default());
        check.record_response();
        let (mut stream, _) = listener.accept().await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0, "a check sends nothing");
        (check, listener, stream)
    }

    async fn wait_until_calibrated(check: &LivenessCheck) {
        eventually("calibration", async || check.is_calibrated.load(Ordering::Relaxed)).await;
    }

    async fn let_last_response_age() {
        tokio::time::pause();
        advance(RESPONSE_AGE_MAX * 2).await;
        tokio::time::resume();
    }

    #[tokio::test]
    async fn requests_share_the_check_of_a_frozen_application() {
        let (check, listener, first) = begin_calibration().await;
        drop(first);
        wait_until_calibrated(&check).await;
        let_last_response_age().await;

        assert_eq!(join_all((0..20).map(|_| check.is_frozen())).await, [true; 20]);
        assert!(check.is_frozen().await);
        let listener = listener.into_std().unwrap();
        let checks = std::iter::from_fn(|| listener.accept().ok()).count();
        assert_eq!(checks, 2, "only the later request needs a new check");
    }

    #[tokio::test]
    async fn server_that_never_reacts_is_not_frozen() {
        let (check, _listener, _first) = begin_calibration().await;
        let_last_response_age().await;
        assert_eq!(check.is_frozen().now_or_never(), Some(false));
    }

    #[tokio::test]
    async fn server_that_responds_to_others_is_not_frozen() {
        let (check, listener, mut first) = begin_calibration().await;
        first.write_all(b"220 a greeting is a reaction\r\n").await.unwrap();
        wait_until_calibrated(&check).await;
        let_last_response_age().await;

        let respond_during_check = async {
            let ignored = listener.accept().await;
            tokio::time::pause();
            check.record_response();
            ignored
        };
        assert!(!tokio::join!(check.is_frozen(), respond_during_check).0);
        assert_eq!(check.is_frozen().now_or_never(), Some(false));
    }

    #[tokio::test]
    async fn server_that_is_down_is_not_frozen() {
        let (check, listener, first) = begin_calibration().await;
        drop((listener, first));
        wait_until_calibrated(&check).await;
        let_last_response_age().await;
        assert!(!check.is_frozen().await);
    }
}
