//! Notices when the proxy waits for a CPU, as in a pod with a small CPU request on a busy node. Requests then arrive
//! in bursts and seem slow, although the application has no queue.

use std::{sync::Arc, time::Duration};

use mesh::runtime::{ExitPolicy, TaskSupervisor, clock};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A timer that is this late shows a pause.
const PAUSE_MIN: Duration = Duration::from_millis(40);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The timer runs for this long after two requests that were this close. A quiet proxy does not wake up for it.
const WATCH_TIME: Duration = Duration::from_secs(2);
const BURST_GAP_MAX: Duration = Duration::from_millis(2);
/// A pause counts for this multiple of its length afterwards, so a proxy stays starved while it loses a third of its time.
const AFTERMATH_FACTOR: u32 = 2;
const AFTERMATH_MAX: Duration = Duration::from_secs(2);

/// Measures how late a timer fires.
pub(super) struct StarvationMonitor {
    tasks: TaskSupervisor,
    /// A leaf lock.
    state: Mutex<MonitorState>,
}

struct MonitorState {
    last_arrival: Option<Instant>,
    watch_until: Instant,
    /// When the timer should fire, while it runs.
    due: Option<Instant>,
    starved_until: Instant,
    #[cfg(test)]
    assumed: Option<bool>,
}

impl StarvationMonitor {
    pub(super) fn new(tasks: TaskSupervisor) -> Arc<Self> {
        let state = Mutex::new(MonitorState {
            last_arrival: None,
            watch_until: clock::now(),
            due: None,
            starved_until: clock::now(),
            #[cfg(test)]
            assumed: None,
        });
        Arc::new(Self { tasks, state })
    }

    pub(super) fn record_arrival(self: &Arc<Self>, now: Instant) {
        let mut state = self.state.lock();
        let previous = state.last_arrival.replace(now);
        if previous.is_none_or(|previous| now > previous + BURST_GAP_MAX) {
            return;
        }
        state.watch_until = now + WATCH_TIME;
        if state.due.is_none() {
            state.due = Some(now + CHECK_INTERVAL);
            let watch = Arc::clone(self).watch(now + CHECK_INTERVAL);
            self.tasks
                .spawn_until_shutdown("inbound-starvation", ExitPolicy::Ignore, watch);
        }
    }

    pub(super) fn is_starved(&self, now: Instant) -> bool {
        let state = self.state.lock();
        #[cfg(test)]
        if let Some(is_starved) = state.assumed {
            return is_starved;
        }
        // After a pause, other tasks may run before the timer's. A shutdown ends that task.
        let is_late = |due| now >= due + PAUSE_MIN && !self.tasks.shutdown().is_triggered();
        now < state.starved_until || state.due.is_some_and(is_late)
    }

    /// Replaces the measurement, which depends on what else the machine runs.
    #[cfg(test)]
    pub(super) fn assume(&self, is_starved: bool) {
        self.state.lock().assumed = Some(is_starved);
    }

    async fn watch(self: Arc<Self>, first: Instant) {
        let mut next = Some(first);
        while let Some(due) = next {
            tokio::time::sleep_until(due).await;
            let (mut state, now) = (self.state.lock(), clock::now());
            let pause = now.saturating_duration_since(due);
            if pause >= PAUSE_MIN {
                let until = state.starved_until.max(due) + pause * (1 + AFTERMATH_FACTOR);
                state.starved_until = until.min(now + AFTERMATH_MAX);
            }
            next = (due < state.watch_until).then_some(now + CHECK_INTERVAL);
            state.due = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    const PAUSE: Duration = Duration::from_millis(300);

    fn start_monitor(arrivals: u32) -> Arc<StarvationMonitor> {
        let monitor = StarvationMonitor::new(TaskSupervisor::default());
        (0..arrivals).for_each(|_| monitor.record_arrival(clock::now()));
        monitor
    }

    #[tokio::test(start_paused = true)]
    async fn pause_counts_at_once_and_for_twice_its_length() {
        let monitor = start_monitor(2);
        sleep(PAUSE).await;
        assert!(!monitor.is_starved(clock::now()));
        assert!(monitor.is_starved(clock::now() + PAUSE), "before the timer has fired");
        advance(PAUSE).await;
        sleep(PAUSE).await;
        assert!(monitor.is_starved(clock::now()));
        sleep(PAUSE * 2).await;
        assert!(!monitor.is_starved(clock::now()));
    }

    #[tokio::test(start_paused = true)]
    async fn long_pause_is_forgotten_soon() {
        let monitor = start_monitor(2);
        advance(Duration::from_secs(60)).await;
        sleep(AFTERMATH_MAX + CHECK_INTERVAL).await;
        assert!(!monitor.is_starved(clock::now()));
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_is_no_pause() {
        let monitor = start_monitor(2);
        monitor.tasks.shutdown().trigger();
        sleep(PAUSE).await;
        assert!(!monitor.is_starved(clock::now()));
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_proxy_runs_no_timer() {
        assert_eq!(start_monitor(1).state.lock().due, None);
        let monitor = start_monitor(2);
        sleep(WATCH_TIME * 2).await;
        assert_eq!(monitor.state.lock().due, None);
    }
}
