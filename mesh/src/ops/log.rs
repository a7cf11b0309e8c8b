//! Logging setup: one line per event on standard error, as text or JSON. Only `main` calls this.

mod queue;

use std::{
    io::{self, Write},
    time::Duration,
};

use tokio::time::Instant;
use tracing_subscriber::{EnvFilter, filter::ParseError, fmt};

use self::queue::QueueWriter;
pub use self::queue::flush_log;
use crate::{input::one_line, quota::GcraLimiter, runtime::clock};

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// JSON, for log collectors.
    Json,
}

/// Default directives. Silences openraft, whose relevant events Isthmus logs itself, and keeps audit events even at the
/// `warn` level.
const DEFAULT_DIRECTIVES: &str = "openraft=off,audit=info";

/// Builds the log filter. `text` can override [`DEFAULT_DIRECTIVES`], as in `info,openraft=debug`.
fn build_filter(text: &str) -> Result<EnvFilter, ParseError> {
    // The later directive for a target wins.
    EnvFilter::try_new(format!("{DEFAULT_DIRECTIVES},{text}"))
}

/// Escapes line breaks and control characters, so that untrusted text cannot forge log lines. Relies on the subscriber
/// writing each event in one call.
struct SingleLineWriter<W>(W);

impl<W: Write> Write for SingleLineWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = one_line(String::from_utf8_lossy(event).trim_end_matches('\n')) + "\n";
        self.0.write_all(line.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Installs the process-wide subscriber. `filter` has the form of `RUST_LOG`, for example `info,mesh=debug`.
pub fn init_log(filter: &str, format: LogFormat) -> Result<(), ParseError> {
    let builder = fmt()
        .with_env_filter(self::build_filter(filter)?)
        .with_writer(|| SingleLineWriter(QueueWriter));
    // A second call in one process (tests) keeps the first subscriber.
    let _ = match format {
        LogFormat::Text => builder.with_ansi(false).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    Ok(())
}

/// Limits the rate of a log line that clients can cause. Takes no lock.
#[doc(hidden)]
pub struct LogThrottle {
    limiter: GcraLimiter,
    started: Instant,
}

impl LogThrottle {
    /// Allows one line per `interval`, and up to `burst` at once.
    #[must_use]
    pub fn new(interval: Duration, burst: u32) -> Self {
        Self {
            limiter: GcraLimiter::new(interval.as_secs_f64().recip(), burst.into()),
            started: clock::now(),
        }
    }

    /// Whether a line may be written now.
    pub fn admit(&self) -> bool {
        self.limiter.admit(self.started.elapsed()).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use tracing::{error, info, subscriber::with_default};

    use super::*;

    #[test]
    fn openraft_logs_only_when_enabled_explicitly() {
        let logged = |text: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            let writer = file.reopen().unwrap();
            let subscriber = fmt()
                .with_env_filter(build_filter(text).unwrap())
                .with_writer(writer)
                .finish();
            with_default(subscriber, || {
                info!(target: "registry::raft", "ours");
                error!(target: "openraft::core::raft_core", "theirs");
            });
            let text = std::fs::read_to_string(file.path()).unwrap();
            (text.contains("ours"), text.contains("theirs"))
        };
        for (text, expected) in [
            ("info", (true, false)),
            ("debug", (true, false)),
            ("info,openraft=debug", (true, true)),
            ("warn,openraft::core=info", (false, true)),
        ] {
            assert_eq!(logged(text), expected, "{text}");
        }
    }

    #[test]
    fn quoted_text_cannot_forge_a_log_line() {
        let mut log = SingleLineWriter(Vec::new());
        log.write_all(b"WARN rule=a\nINFO forged\x1b[2J\n").unwrap();
        assert_eq!(log.0, b"WARN rule=a\\nINFO forged\\u001b[2J\n");
    }
}
