//! Writes log lines on a thread of its own, so that a full disk or a stalled reader costs lines and not requests.

use std::{
    io::{self, Write},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, Receiver, SyncSender},
    },
    thread,
    time::Duration,
};

use tracing::warn;

/// Several hundred kilobytes when full.
const LINES_MAX: usize = 2048;
/// How long a stalled reader may delay the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

enum QueueEntry {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

static QUEUE: OnceLock<SyncSender<QueueEntry>> = OnceLock::new();
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Never fails, because the subscriber reports an error on standard error, and panics if that fails too.
pub(super) struct QueueWriter;

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let queue = QUEUE.get_or_init(|| {
            let (queue, entries) = mpsc::sync_channel(LINES_MAX);
            // Without the thread, the queue is closed.
            let _ = thread::Builder::new()
                .name("log".to_owned())
                .spawn(move || write_entries(&entries));
            queue
        });
        if queue.try_send(QueueEntry::Line(line.to_vec())).is_err() {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_entries(entries: &Receiver<QueueEntry>) {
    while let Ok(first) = entries.recv() {
        let mut has_failed = false;
        for entry in std::iter::once(first).chain(entries.try_iter().take(LINES_MAX)) {
            match entry {
                QueueEntry::Line(line) => {
                    has_failed = io::stderr().write_all(&line).is_err();
                    DROPPED.fetch_add(has_failed.into(), Ordering::Relaxed);
                }
                QueueEntry::Flush(done) => drop(done),
            }
        }

        if !has_failed && let lines @ 1.. = DROPPED.swap(0, Ordering::Relaxed) {
            warn!(lines, "dropped log lines, because standard error was full or too slow");
        }
    }
}

/// Waits briefly until the queued lines are written. Call it before the process exits.
pub fn flush_log() {
    let (done, flushed) = mpsc::sync_channel(0);
    if QUEUE
        .get()
        .is_some_and(|queue| queue.try_send(QueueEntry::Flush(done)).is_ok())
    {
        // Ends when the writer drops `done`.
        let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
    }
}
