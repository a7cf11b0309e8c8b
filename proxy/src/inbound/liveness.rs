//! Finds out whether an application's process is frozen, without sending it a request. The kernel accepts connections and
//! data for a frozen process, so a request that it is given can be neither served nor sent elsewhere.
//!
//! The check opens a connection and closes its sending side. Most servers then close their own, unless they speak first.
//! Some do so late or never, so a check in the background first *calibrates* the port.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use mesh::runtime::{ExitPolicy, TaskSupervisor, clock};
use parking_lot::Mutex;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep},
};

/// A running server needs about a millisecond. One that needs this long would also respond late.
const REACTION_TIMEOUT: Duration = Duration::from_millis(100);
/// Stricter, so that a server that has passed it does not fail later checks by chance.
const CALIBRATION_TIMEOUT: Duration = Duration::from_millis(50);
/// A timeout passes in steps, because this proxy may be paused too.
const TIMEOUT_STEPS: u32 = 10;
/// The pause after a failed calibration. It doubles each time, because such a server may never close the connection.
const CALIBRATION_PAUSE_MIN: Duration = Duration::from_secs(1);
/// A server with few workers accepts nothing while they are busy. That may last twice as long as its last response took,
/// and at least this long.
const BUSY_TIME_MIN: Duration = Duration::from_secs(1);

pub(super) const FROZEN_MESSAGE: &str = "the application is frozen: it does not react to a new connection";

/// Checks one application port.
pub(crate) struct LivenessCheck {
    address: SocketAddr,
    tasks: TaskSupervisor,
    /// A leaf lock.
    state: Mutex<LivenessState>,
    /// When the last check ended, and whether the application reacted. Held during a check, so that requests share it.
    last_check: tokio::sync::Mutex<Option<(Instant, bool)>>,
}

struct LivenessState {
    busy_time: Duration,
    /// Until then, the application is not frozen, whatever a check would say.
    busy_until: Instant,
    /// It has been given no request since its last response.
    is_idle: bool,
    is_calibrated: bool,
    /// The first response from this time on starts a calibration.
    calibrate_at: Option<Instant>,
    calibration_pause: Duration,
}

impl LivenessCheck {
    pub(super) fn new(address: SocketAddr, tasks: TaskSupervisor) -> Arc<Self> {
        let state = LivenessState {
            busy_time: BUSY_TIME_MIN,
            busy_until: clock::now(),
            is_idle: true,
            is_calibrated: false,
            calibrate_at: Some(clock::now()),
            calibration_pause: CALIBRATION_PAUSE_MIN,
        };
        Arc::new(Self {
            address,
            tasks,
            state: Mutex::new(state),
            last_check: tokio::sync::Mutex::default(),
        })
    }

    /// Only the first request after a response counts, or steady traffic would make a frozen application look busy.
    pub(super) fn record_delivery(&self, arrived: Instant) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_idle) {
            state.busy_until = state.busy_until.max(arrived + state.busy_time);
        }
    }

    /// Records the response to a request that arrived at this time.
    pub(super) fn record_response(self: &Arc<Self>, arrived: Instant) {
        let (now, mut state) = (clock::now(), self.state.lock());
        state.busy_time = BUSY_TIME_MIN.max((now - arrived) * 2);
        (state.busy_until, state.is_idle) = (now + state.busy_time, true);
        let is_due = state.calibrate_at.take_if(|at| now >= *at).is_some();
        drop(state);

        if is_due {
            let calibrate = Arc::clone(self).calibrate();
            self.tasks
                .spawn_until_shutdown("liveness-check", ExitPolicy::Ignore, calibrate);
        }
    }

    async fn calibrate(self: Arc<Self>) {
        let has_reacted = matches!(check_port(self.address, CALIBRATION_TIMEOUT).await, Ok(true));
        let mut state = self.state.lock();
        state.is_calibrated = has_reacted;
        state.calibrate_at = (!has_reacted).then(|| clock::now() + state.calibration_pause);
        state.calibration_pause = match has_reacted {
            true => CALIBRATION_PAUSE_MIN,
            false => state.calibration_pause * 2,
        };
    }

    /// Cancel safe.
    pub(super) async fn is_frozen(&self) -> bool {
        let is_frozen = self.may_be_frozen() && !self.reacts().await && self.may_be_frozen();
        if is_frozen {
            // Another server may have taken over the port. That shows if it ever responds.
            self.state.lock().calibrate_at.get_or_insert_with(clock::now);
        }
        is_frozen
    }

    fn may_be_frozen(&self) -> bool {
        let state = self.state.lock();
        state.is_calibrated && clock::now() > state.busy_until
    }

    async fn reacts(&self) -> bool {
        let arrived = clock::now();
        let mut last_check = self.last_check.lock().await;
        if let Some((_, has_reacted)) = last_check.filter(|(ended, _)| *ended > arrived) {
            return has_reacted;
        }

        // The delivery that follows reports an application that is down.
        let has_reacted = check_port(self.address, REACTION_TIMEOUT).await.unwrap_or(true);
        *last_check = Some((clock::now(), has_reacted));
        has_reacted
    }

    #[cfg(test)]
    pub(crate) fn is_calibrated(&self) -> bool {
        self.state.lock().is_calibrated
    }
}

/// Whether the server reacts in time. Fails only if the connection cannot be opened.
async fn check_port(address: SocketAddr, limit: Duration) -> io::Result<bool> {
    let reaction = async {
        let mut stream = TcpStream::connect(address).await?;
        if stream.shutdown().await.is_ok() {
            // A byte, the end and a reset are all reactions.
            let _ = stream.read_u8().await;
        }
        Ok(true)
    };
    let deadline = async {
        for _ in 0..TIMEOUT_STEPS {
            sleep(limit / TIMEOUT_STEPS).await;
        }
    };
    tokio::select! {
        biased; // A reaction wins over the deadline.
        result = reaction => result,
        () = deadline => Ok(false),
    }
}

#[cfg(test)]
mod tests;
