//! The access log: a line of JSON for a request, under the keys that Istio writes, and ours. Lines gather in memory, and a task of their own
//! writes them; one that finds no room is counted and left out, so that no request waits for a disk.

use std::{
    fs::OpenOptions,
    io::{self, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use http::{
    HeaderName, Version,
    header::{HOST, USER_AGENT},
    uri::PathAndQuery,
};
use mesh::{
    ops::Metrics,
    runtime::{OnExit, Stop, Tasks, clock},
};
use metrics::Counter;
use tokio::sync::Notify;
use tracing::{info, warn};

use super::{Over, Parties, Side, edge::Outcome};
use crate::hop::headers::REQUEST_ID;

/// Of lines that wait: some thousand of them.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// Lines gather for so long: waking the writer costs as much as many of them.
const GATHER: Duration = Duration::from_millis(20);
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// What a line is written from.
pub(super) struct Entry<'a> {
    pub(super) over: &'a Over<'a>,
    pub(super) outcome: Outcome,
    pub(super) duration: Duration,
    pub(super) parties: &'a Parties<'a>,
    pub(super) trace: Option<&'a str>,
}

/// The log of one proxy.
pub(super) struct AccessLog {
    /// Guards the lines that wait; held to add one, or to take all.
    waiting: Mutex<Vec<u8>>,
    first: Notify,
    dropped: Counter,
}

impl AccessLog {
    /// Without a file it goes to the standard output.
    pub(super) fn new(file: Option<PathBuf>, metrics: &Metrics, tasks: &Tasks) -> Arc<Self> {
        let log = Arc::new(Self {
            waiting: Mutex::default(),
            first: Notify::new(),
            dropped: metrics.counter(
                "isthmus_access_log_dropped_total",
                "access log lines dropped because the disk or terminal was too slow",
                &[],
            ),
        });
        tasks.spawn(
            "access-log",
            OnExit::Ignore,
            Arc::clone(&log).run(file, tasks.stop().clone()),
        );
        log
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<u8>> {
        // A panic leaves half a line at worst.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self, entry: &Entry<'_>) {
        let mut waiting = self.waiting();
        let before = waiting.len();
        if before >= WAITING_BYTES_MAX || entry.write(&mut waiting).is_err() {
            waiting.truncate(before);
            return self.dropped.increment(1);
        }
        drop(waiting);
        if before == 0 {
            self.first.notify_one();
        }
    }

    /// Until the stop, and then what waits.
    async fn run(self: Arc<Self>, file: Option<PathBuf>, stop: Stop) {
        let (mut lines, mut is_well) = (Vec::new(), true);
        loop {
            tokio::select! {
                biased; // what waits goes first
                () = self.first.notified() => tokio::time::sleep(GATHER).await,
                () = stop.ordered() => return,
            }
            std::mem::swap(&mut lines, &mut *self.waiting());
            let to = file.clone();
            let appending = tokio::task::spawn_blocking(move || (append(to.as_deref(), &lines), lines));
            let Ok((appended, written)) = appending.await else {
                return;
            };
            match &appended {
                Ok(()) if !is_well => info!(?file, "writing the access log again"),
                Ok(()) => {}
                Err(error) => {
                    self.dropped
                        .increment(written.iter().filter(|byte| **byte == b'\n').count() as u64);
                    if is_well {
                        warn!(%error, ?file, "cannot write the access log; lines are dropped until it works again");
                    }
                }
            }
            (lines, is_well) = (written, appended.is_ok());
            // The room that a burst needed is given back.
            lines.shrink_to(lines.len().max(WAITING_BYTES_MAX / 16) * 4);
            lines.clear();
        }
    }
}

/// The file is opened each time, so that it can be rotated without a signal.
fn append(file: Option<&Path>, lines: &[u8]) -> io::Result<()> {
    match file {
        Some(file) => OpenOptions::new()
            .create(true)
            .append(true)
            .open(file)?
            .write_all(lines),
        None => io::stdout().write_all(lines),
    }
}

impl Entry<'_> {
    fn write(&self, line: &mut Vec<u8>) -> io::Result<()> {
        // Keys are half of a line, and need no search for what to escape.
        macro_rules! fields {
            ($($key:literal: $value:expr,)*) => {$(
                line.extend_from_slice(concat!(",\"", $key, "\":").as_bytes());
                serde_json::to_writer(&mut *line, &$value)?;
            )*};
        }
        let Self {
            over,
            outcome,
            duration,
            parties,
            trace,
        } = self;
        let (head, upstream) = (over.head, parties.upstream);
        let text = |name| {
            head.headers
                .get(name)
                .map(|value| String::from_utf8_lossy(value.as_bytes()))
        };
        let began = SystemTime::UNIX_EPOCH + Duration::from_micros(clock::wall_us()).saturating_sub(*duration);
        write!(line, "{{\"start_time\":\"{}\"", humantime::format_rfc3339_millis(began))?;
        fields! {
            "reporter": if over.side == Side::Client { "source" } else { "destination" },
            "method": head.method.as_str(),
            "path": head.uri.path_and_query().map_or("/", PathAndQuery::as_str),
            "protocol": protocol(over.began.version),
            "authority": head.uri.authority().map(|authority| authority.as_str().into()).or_else(|| text(HOST)),
            "response_code": outcome.code,
            "grpc_status": outcome.grpc,
            "response_flags": outcome.flags,
            "response_code_details": Some(over.answer.reason(over.cut)).filter(|word| !word.is_empty()),
            "upstream_transport_failure_reason": parties.fault,
            "bytes_received": over.received,
            "bytes_sent": over.answer.bytes,
            "duration": duration.as_micros() as u64 as f64 / 1e3,
            "x_forwarded_for": text(FORWARDED_FOR),
            "user_agent": text(USER_AGENT),
            "request_id": text(REQUEST_ID),
            "trace_id": trace,
            "service": parties.service,
            "upstream_host": upstream.map(|endpoint| SocketAddr::new(endpoint.address, endpoint.inbound_port)),
            "upstream_region": upstream.map(|endpoint| endpoint.locality.region.as_str()),
            "caller": parties.caller,
            "route_name": parties.rule,
            "tries": parties.tries,
        }
        line.write_all(b"}\n")
    }
}

fn protocol(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2",
        _ => "HTTP/1.1",
    }
}
