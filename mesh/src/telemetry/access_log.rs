//! The access log. Lines wait in one buffer for the file and in another for the collector. If a buffer is full they are
//! dropped and counted, so that no request waits for either.

use std::{
    fmt::Display,
    fs::OpenOptions,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use http::Uri;
use parking_lot::Mutex;
use slab::Slab;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{
    collector::{CollectorProtocol, EnvLookup, read_log_collector, read_log_variable},
    connection::{ConnectionEnd, ConnectionRecord},
    export::{BatchExporter, TelemetrySignal},
    otlp::{OtlpAttributes, write_log_record},
    spool::{TelemetryBatch, TelemetryBuffer},
};
use crate::{
    net::service_dialer::ServiceDialer,
    ops::MetricsRegistry,
    quota::GcraLimiter,
    rules::telemetry::{AccessLogFilter, ReporterSide, TelemetrySpec},
    runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock},
    traffic::Reason,
};

/// How long lines are batched, since waking the writer costs as much as many lines.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Enough for most lines.
const LINE_BYTES: usize = 1_024;
const ANONYMOUS_REFUSALS_PER_SECOND: f64 = 10.0;
const ANONYMOUS_REFUSALS_BURST: f64 = 100.0;

pub struct AccessLog {
    lines: Arc<TelemetryBuffer>,
    records: Arc<TelemetryBuffer>,
    /// The collector from the environment. It takes precedence, because the credentials are meant for it.
    configured: Option<Uri>,
    collector: Arc<ArcSwapOption<Uri>>,
    server_filter: ArcSwap<AccessLogFilter>,
    /// Locked when a logged connection opens or ends. The listeners' limits bound it.
    open: Mutex<Slab<Arc<OpenConnection>>>,
    /// Anybody can cause these lines, so they must not displace the others.
    anonymous_refusals: GcraLimiter,
    since: Instant,
}

impl AccessLog {
    /// Spawns the writer and the exporter. Writes to standard output if `file` is `None`.
    pub fn spawn(
        file: Option<PathBuf>,
        variable: EnvLookup,
        resource: OtlpAttributes,
        dialer: ServiceDialer,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Arc<Self> {
        // The environment is shared with the application, so invalid values must not prevent startup.
        let configured = read_log_collector(variable).inspect_err(|error| warn!(%error, "ignoring OTEL_LOGS_EXPORTER"));
        let (configured, headers) = configured.ok().flatten().unzip();
        let collector = Arc::new(ArcSwapOption::new(configured.clone().map(Arc::new)));
        let (current, stop) = (Arc::clone(&collector), Shutdown::default());
        let with_protocol = |uri: Arc<Uri>| (Uri::clone(&uri), CollectorProtocol::for_otlp(&uri));
        let exporter = BatchExporter {
            signal: TelemetrySignal::LOGS,
            collector: Box::new(move || current.load_full().map(with_protocol)),
            headers: headers.unwrap_or_default(),
            roots: read_log_variable(variable, "CERTIFICATE"),
            resource,
            dialer,
            tasks: tasks.clone(),
            stop: stop.clone(),
        };
        let help = "access log lines dropped because the disk or terminal was too slow";
        let dropped = metrics.counter("isthmus_access_log_dropped_total", help, &[]);
        let help = "access log records lost because the collector is slow or unreachable, or rejected them";
        let log = Arc::new(Self {
            lines: Arc::new(TelemetryBuffer::new(dropped)),
            records: exporter.spawn(metrics.counter("isthmus_log_records_lost_total", help, &[])),
            configured,
            collector,
            server_filter: ArcSwap::default(),
            open: Mutex::default(),
            anonymous_refusals: GcraLimiter::new(ANONYMOUS_REFUSALS_PER_SECOND, ANONYMOUS_REFUSALS_BURST),
            since: clock::now(),
        });
        let writer = run_log_writer(Arc::clone(&log.lines), file, stop.clone());
        let (ending, shutdown) = (Arc::clone(&log), tasks.shutdown().clone());
        let end = async move {
            shutdown.triggered().await;
            // These connections end with the process, which is too late for their lines.
            let open = ending.open.lock().clone();
            open.iter().for_each(|(_, connection)| connection.write_once());
            stop.trigger();
        };
        tasks.spawn("access-log", ExitPolicy::Ignore, async { tokio::join!(writer, end).0 });
        log
    }

    pub fn apply_objects(&self, objects: &TelemetrySpec) {
        let collector = self.configured.as_ref().or(objects.log_collector.as_ref());
        self.collector.store(collector.cloned().map(Arc::new));
        let filter = objects.side(ReporterSide::Server).logged;
        self.server_filter.store(Arc::new(filter.unwrap_or_default()));
    }

    /// What the Telemetry objects ask a server to log.
    pub fn server_filter(&self) -> AccessLogFilter {
        **self.server_filter.load()
    }

    /// Queues the line that `write` appends.
    pub fn add_line(&self, trace: impl FnOnce() -> Option<u128>, has_failed: bool, write: impl FnOnce(&mut Vec<u8>)) {
        if self.collector.load().is_none() {
            return self.lines.add(write);
        }
        let (mut line, at_ns) = (Vec::with_capacity(LINE_BYTES), clock::wall_clock_micros() * 1_000);
        write(&mut line);
        let trace = trace();
        self.lines.add(|to| to.extend_from_slice(&line));
        self.records
            .add(|to| write_log_record(line.trim_ascii_end(), at_ns, trace, has_failed, to));
    }

    /// Starts a connection's line. A connection has no status, so each filter between `Off` and `All` keeps the failures.
    pub fn begin_connection(self: &Arc<Self>, reporter: &'static str, filter: AccessLogFilter) -> ConnectionLog {
        if filter == AccessLogFilter::Off {
            return ConnectionLog(None);
        }
        let mut open = self.open.lock();
        let connection = Arc::new(OpenConnection {
            log: Arc::clone(self),
            key: open.vacant_key(),
            filter,
            began: clock::now(),
            bytes: Default::default(),
            record: Mutex::new(Some(ConnectionRecord {
                reporter,
                ..ConnectionRecord::default()
            })),
        });
        open.insert(Arc::clone(&connection));
        ConnectionLog(Some(connection))
    }
}

struct OpenConnection {
    log: Arc<AccessLog>,
    key: usize,
    filter: AccessLogFilter,
    began: Instant,
    /// From the client, and to it.
    bytes: [AtomicU64; 2],
    /// Taken when the line is written.
    record: Mutex<Option<ConnectionRecord>>,
}

impl OpenConnection {
    fn write_once(&self) {
        let Some(record) = self.record.lock().take() else {
            return;
        };
        let Some(end) = record.end.or(record.is_tcp.then_some(ConnectionEnd::Cut)) else {
            return;
        };
        let is_limited = matches!(end, ConnectionEnd::Refused(..)) && record.caller.is_none();
        if is_limited && self.log.anonymous_refusals.admit(self.log.since.elapsed()).is_err() {
            return;
        }
        let has_failed = matches!(end, ConnectionEnd::Broken | ConnectionEnd::Refused(..));
        if has_failed || self.filter == AccessLogFilter::All {
            let bytes = self.bytes.each_ref().map(|bytes| bytes.load(Ordering::Relaxed));
            let duration_us = self.began.elapsed().as_micros() as u64;
            self.log
                .add_line(|| None, has_failed, |line| record.write(end, bytes, duration_us, line));
        }
    }
}

/// Logs a connection when dropped, so also one that is canceled. Does nothing if the access log is off.
pub struct ConnectionLog(Option<Arc<OpenConnection>>);

/// For a process's own connections.
pub static UNLOGGED: ConnectionLog = ConnectionLog(None);

impl ConnectionLog {
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    pub fn update(&self, change: impl FnOnce(&mut ConnectionRecord)) {
        if let Some(connection) = &self.0
            && let Some(record) = connection.record.lock().as_mut()
        {
            change(record);
        }
    }

    /// Counts bytes from the client, and to it.
    #[inline]
    pub fn add_bytes(&self, received: u64, sent: u64) {
        if let Some(connection) = &self.0 {
            connection.bytes[0].fetch_add(received, Ordering::Relaxed);
            connection.bytes[1].fetch_add(sent, Ordering::Relaxed);
        }
    }

    /// For a connection that carries requests, which have their own lines.
    pub fn discard(&self) {
        if let Some(connection) = &self.0 {
            *connection.record.lock() = None;
        }
    }

    pub fn set_end(&self, end: ConnectionEnd) {
        self.update(|record| record.end = Some(end));
    }

    /// Records why the connection failed. It counts as refused, unless it already has an end.
    pub fn refuse(&self, reason: &'static str, error: &dyn Display) {
        self.update(|record| {
            let flags = Reason::from_code(reason.as_bytes()).response_flags();
            record.end.get_or_insert(ConnectionEnd::Refused(reason, flags));
            let text = Some(error.to_string()).filter(|text| !text.is_empty());
            record.error = text.or(record.error.take());
        });
    }
}

impl Drop for ConnectionLog {
    fn drop(&mut self) {
        if let Some(connection) = &self.0 {
            connection.write_once();
            connection.log.open.lock().remove(connection.key);
        }
    }
}

/// Writes batches until shutdown, then flushes the rest.
async fn run_log_writer(lines: Arc<TelemetryBuffer>, file: Option<PathBuf>, stop: Shutdown) {
    let (mut batch, mut is_healthy) = (TelemetryBatch::default(), true);
    while lines.next_batch(&mut batch, BATCH_DELAY, &stop).await {
        let to = file.clone();
        let appending = tokio::task::spawn_blocking(move || (append_log_lines(to.as_deref(), &batch.bytes), batch));
        let Ok((appended, written)) = appending.await else {
            return;
        };
        match &appended {
            Ok(()) if !is_healthy => info!(?file, "writing the access log again"),
            Ok(()) => {}
            Err(error) => {
                lines.lost.increment(written.records);
                if is_healthy {
                    warn!(%error, ?file, "cannot write the access log; lines are dropped until it works again");
                }
            }
        }
        (batch, is_healthy) = (written, appended.is_ok());
    }
}

/// The file is opened each time, so that it can be rotated without a signal.
fn append_log_lines(file: Option<&Path>, lines: &[u8]) -> io::Result<()> {
    let Some(file) = file else {
        return io::stdout().write_all(lines);
    };
    let mut file = OpenOptions::new().create(true).append(true).open(file)?;
    file.write_all(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_relayed_or_refused_connection_gets_one_line_even_at_shutdown() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), TaskSupervisor::default());
        let (file, metrics) = (dir.path().join("access.log"), MetricsRegistry::default());
        let (resource, dialer) = (OtlpAttributes::for_resource(), ServiceDialer::default());
        let log = AccessLog::spawn(Some(file.clone()), |_| None, resource, dialer, &metrics, &tasks);
        let begin = |filter| log.begin_connection("source", filter);
        drop(begin(AccessLogFilter::All));
        begin(AccessLogFilter::Off).refuse("unreachable", &"");
        begin(AccessLogFilter::From(400)).set_end(ConnectionEnd::Finished);
        begin(AccessLogFilter::Errors).refuse("unreachable", &"a\"\nb");
        let http = begin(AccessLogFilter::All);
        http.discard();
        http.refuse("application-down", &"");
        drop(http);
        let open = begin(AccessLogFilter::All);
        open.update(|record| record.is_tcp = true);
        open.add_bytes(3, 4);
        tasks.shutdown().trigger();
        tasks.join(test_support::TEST_TIMEOUT).await.unwrap();
        drop(open);
        assert!(log.open.lock().is_empty());
        let text = std::fs::read_to_string(file).unwrap();
        let lines: Vec<serde_json::Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 2, "{text}");
        assert_eq!(lines[0]["response_flags"], "UH");
        assert_eq!(lines[0]["upstream_transport_failure_reason"], "a\"\nb");
        assert_eq!(lines[1]["connection_termination_details"], "cut");
        assert_eq!(lines[1]["bytes_sent"], 4);
    }
}
