//! Starts TLS handshakes only with the CPU that open connections leave over. If thousands ran at once, all would time out, and
//! so would the heartbeats behind them.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::Interest,
    net::TcpStream,
    runtime::Handle,
    sync::{Notify, oneshot},
    time::{sleep, timeout},
};

use crate::runtime::clock;

/// How long a connection waits for its turn, on both sides.
pub(super) const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);
/// Handshakes started together.
const BATCH: usize = 4;
/// More waiting connections than this take over two seconds at the longest pause.
const BACKLOG: usize = 5 * BATCH;
/// The shortest pause between batches, and the longest, which applies while the server stays busy.
const PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(400));

/// Connects the queue with the work that follows a handshake.
pub trait ServerLoad: Send + Sync {
    /// Whether admitted clients wait for something other than this process's CPU.
    fn is_busy(&self) -> bool {
        false
    }

    /// Called repeatedly while many connections wait for their handshake.
    fn on_backlog(&self) {}
}

impl ServerLoad for () {}

/// Serves the newest connection first: its client is the least likely to have given up, and an operator need not wait for
/// a fleet.
#[derive(Default)]
pub(super) struct HandshakeQueue {
    waiting: Mutex<VecDeque<oneshot::Sender<()>>>,
    arrived: Notify,
}

impl HandshakeQueue {
    /// Returns false if the turn did not come, or the client has left.
    pub(super) async fn wait_for_turn(&self, stream: &TcpStream) -> bool {
        if timeout(QUEUE_TIMEOUT, self.join()).await.is_err() {
            return false;
        }
        let is_open = stream
            .ready(Interest::READABLE)
            .await
            .is_ok_and(|ready| !ready.is_read_closed());
        if !is_open {
            self.start_next();
        }
        is_open
    }

    fn join(&self) -> oneshot::Receiver<()> {
        let ((start, turn), mut waiting) = (oneshot::channel(), self.waiting.lock());
        while waiting.front().is_some_and(oneshot::Sender::is_closed) {
            waiting.pop_front();
        }
        waiting.push_back(start);
        self.arrived.notify_one();
        turn
    }

    fn start_next(&self) -> bool {
        let mut waiting = self.waiting.lock();
        std::iter::from_fn(|| waiting.pop_back()).any(|start| start.send(()).is_ok())
    }

    pub(super) async fn run(&self, load: &dyn ServerLoad) {
        let runtime = Handle::current().metrics();
        let count_idle_times = || {
            (0..runtime.num_workers())
                .map(|at| runtime.worker_park_count(at))
                .sum::<u64>()
        };
        loop {
            for _ in 0..BATCH {
                while !self.start_next() {
                    self.arrived.notified().await;
                }
            }
            if self.waiting.lock().len() > BACKLOG {
                load.on_backlog();
            }
            let (idle_times, latest) = (count_idle_times(), clock::now() + PAUSE.1);
            while (count_idle_times() == idle_times || load.is_busy()) && clock::now() < latest {
                sleep(PAUSE.0).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::{io::AsyncWriteExt, net::TcpListener};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn newest_connections_start_first_and_in_batches() {
        let queue = HandshakeQueue::default();
        let mut turns: Vec<_> = (0..3 * BATCH).map(|_| queue.join()).collect();
        turns.pop();
        assert_eq!(queue.run(&()).now_or_never(), None);
        let started: Vec<_> = turns.iter_mut().rev().map(|turn| turn.try_recv().is_ok()).collect();
        assert_eq!(started, [vec![true; BATCH], vec![false; 2 * BATCH - 1]].concat());
    }

    #[tokio::test]
    async fn client_that_left_passes_its_turn_on() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(b"hello").await.unwrap();
        drop(client);
        let (stream, queue) = (listener.accept().await.unwrap().0, HandshakeQueue::default());
        let mut older = queue.join();
        let (has_turn, _) = tokio::join!(biased; queue.wait_for_turn(&stream), async { queue.start_next() });
        assert!(!has_turn && older.try_recv().is_ok());
    }
}
