//! The access log: one JSON line per request, with Istio's keys plus some of our own. Lines are buffered in memory and
//! written by a dedicated task. If the buffer is full they are dropped and counted, so that no request waits for the
//! disk.

use std::{
    cell::Cell,
    fs::OpenOptions,
    io::{self, Write},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use http::{Version, uri::PathAndQuery};
use mesh::{
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock},
};
use serde::Serialize;
use tracing::{info, warn};

use super::{
    CompletedRequest, ReporterSide, RequestDetails,
    outcome::RequestOutcome,
    spool::{TelemetryBatch, TelemetryBuffer},
};

/// How long lines are batched, since waking the writer costs as much as many lines.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// The data for one access log line.
pub(super) struct AccessLogEntry<'a> {
    pub(super) request: &'a CompletedRequest<'a>,
    pub(super) outcome: RequestOutcome,
    pub(super) duration: Duration,
    pub(super) details: &'a RequestDetails<'a>,
    pub(super) trace: Option<&'a str>,
    /// The `version` label of the workload that served the request.
    pub(super) destination_version: Option<&'a str>,
}

/// Spawns the writer task and returns its queue. Writes to standard output if `file` is `None`.
pub(super) fn spawn_writer(
    file: Option<PathBuf>,
    metrics: &MetricsRegistry,
    tasks: &TaskSupervisor,
) -> Arc<TelemetryBuffer> {
    let help = "access log lines dropped because the disk or terminal was too slow";
    let dropped = metrics.counter("isthmus_access_log_dropped_total", help, &[]);
    let lines = Arc::new(TelemetryBuffer::new(dropped));
    let writer = run_log_writer(Arc::clone(&lines), file, tasks.shutdown().clone());
    tasks.spawn("access-log", ExitPolicy::Ignore, writer);
    lines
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

impl AccessLogEntry<'_> {
    /// Appends the entry as a JSON line. Keys without a value are omitted, which saves about a quarter of the size.
    pub(super) fn write(&self, line: &mut Vec<u8>) {
        macro_rules! fields {
            ($($key:literal: $write:ident($value:expr),)*) => {$(
                if let Some(value) = $value {
                    line.extend_from_slice(concat!(",\"", $key, "\":").as_bytes());
                    $write(line, value);
                }
            )*};
        }
        let (request, outcome, details) = (self.request, self.outcome, self.details);
        let (head, upstream) = (request.head, details.upstream);
        let mut host = head.uri.authority().map(|authority| authority.as_str().as_bytes());
        let (mut forwarded_for, mut agent, mut id) = (None, None, None);
        for (name, value) in &head.headers {
            let field = match name.as_str() {
                "host" => &mut host,
                "x-forwarded-for" => &mut forwarded_for,
                "user-agent" => &mut agent,
                "x-request-id" => &mut id,
                _ => continue,
            };
            field.get_or_insert(value.as_bytes());
        }
        let duration_us = self.duration.as_micros() as u64;
        line.extend_from_slice(b"{\"start_time\":");
        write_timestamp(line, clock::wall_clock_micros().saturating_sub(duration_us) / 1_000);
        fields! {
            "reporter": write_plain_string(Some(if request.side == ReporterSide::Client { "source" } else { "destination" })),
            "method": write_plain_string(Some(head.method.as_str())),
            "path": write_escaped_string(Some(head.uri.path_and_query().map_or("/", PathAndQuery::as_str))),
            "protocol": write_plain_string(Some(protocol_name(request.began.version))),
            // Strip userinfo, which may hold a password.
            "authority": write_escaped_string(host.and_then(|host| host.rsplit(|byte| *byte == b'@').next())),
            "response_code": write_json_value(Some(outcome.code)),
            "grpc_status": write_json_value(outcome.grpc),
            "response_flags": write_plain_string(Some(outcome.flags)),
            "response_code_details": write_plain_string(request.response.details(request.aborted_by)),
            "upstream_transport_failure_reason": write_escaped_string(details.last_error),
            "bytes_received": write_json_value(Some(request.received)),
            "bytes_sent": write_json_value(Some(request.response.bytes)),
            "duration": write_milliseconds(Some(duration_us)),
            "x_forwarded_for": write_escaped_string(forwarded_for),
            "user_agent": write_escaped_string(agent),
            "request_id": write_escaped_string(id),
            "trace_id": write_plain_string(self.trace),
            "service": write_escaped_string(Some(details.service)),
            "upstream_host": write_socket_address(upstream.map(|endpoint| SocketAddr::new(endpoint.address, endpoint.inbound_port))),
            "upstream_region": write_plain_string(upstream.map(|endpoint| endpoint.locality.region.as_str())),
            "destination_version": write_escaped_string(self.destination_version),
            "caller": write_escaped_string(Some(&*details.caller)),
            "route_name": write_escaped_string(details.rule),
            "personal_data": write_json_value(details.has_personal_data.then_some(true)),
            "tries": write_json_value(Some(details.attempts)),
            "repeats": write_json_value(Some(details.repeats).filter(|repeats| *repeats > 0)),
        }
        line.extend_from_slice(b"}\n");
    }
}

fn write_json_value(line: &mut Vec<u8>, value: impl Serialize) {
    // Writing to a `Vec` cannot fail.
    let _ = serde_json::to_writer(line, &value);
}

/// Writes a JSON string that is known to need no escaping.
fn write_plain_string(line: &mut Vec<u8>, word: impl AsRef<[u8]>) {
    line.push(b'"');
    line.extend_from_slice(word.as_ref());
    line.push(b'"');
}

fn write_escaped_string(line: &mut Vec<u8>, text: impl AsRef<[u8]>) {
    let is_plain = |byte: u8| matches!(byte, b' '..=b'~') & (byte != b'"') & (byte != b'\\');
    // No early exit, so that the loop can be vectorized.
    if text.as_ref().iter().fold(true, |all, byte| all & is_plain(*byte)) {
        write_plain_string(line, text);
    } else {
        // Replace C1 controls and Unicode line separators. JSON allows them unescaped, but some readers treat them as
        // line breaks and terminals interpret them.
        let is_control = |char| matches!(char, '\u{80}'..='\u{9f}' | '\u{2028}' | '\u{2029}');
        write_json_value(line, String::from_utf8_lossy(text.as_ref()).replace(is_control, " "));
    }
}

fn write_decimal_fraction(line: &mut Vec<u8>, of: u64) {
    let digit = |unit: u64| b'0' + (of / unit % 10) as u8;
    line.extend_from_slice(&[b'.', digit(100), digit(10), digit(1)]);
}

fn write_milliseconds(line: &mut Vec<u8>, us: u64) {
    write_json_value(line, us / 1_000);
    write_decimal_fraction(line, us);
}

fn write_timestamp(line: &mut Vec<u8>, ms: u64) {
    thread_local! {
        /// Caches the formatted text of the last second.
        static LAST: Cell<(u64, [u8; 20])> = const { Cell::new((u64::MAX, [b' '; 20])) };
    }
    let (second, (last, mut text)) = (ms / 1_000, LAST.get());
    if second != last {
        let at = humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(second));
        // The buffer holds everything but the trailing `Z`.
        let _ = write!(&mut text[..], "\"{at}");
        LAST.set((second, text));
    }
    line.extend_from_slice(&text);
    write_decimal_fraction(line, ms);
    line.extend_from_slice(b"Z\"");
}

fn write_socket_address(line: &mut Vec<u8>, address: SocketAddr) {
    let IpAddr::V4(ip) = address.ip() else {
        return write_json_value(line, address);
    };
    line.push(b'"');
    for (octet, separator) in ip.octets().into_iter().zip(*b"...:") {
        write_json_value(line, octet);
        line.push(separator);
    }
    write_json_value(line, address.port());
    line.push(b'"');
}

fn protocol_name(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2",
        _ => "HTTP/1.1",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_written_json<T>(write: fn(&mut Vec<u8>, T), value: T) -> serde_json::Value {
        let mut line = Vec::new();
        write(&mut line, value);
        serde_json::from_slice(&line).unwrap()
    }

    #[test]
    fn any_input_is_written_as_valid_json() {
        for bytes in (0..=u8::MAX).map(|byte| [b'a', byte]) {
            assert_eq!(
                parse_written_json(write_escaped_string, bytes),
                *String::from_utf8_lossy(&bytes)
            );
        }
        for written in ["10.0.200.7:15006", "[fd00::1]:80"] {
            assert_eq!(
                parse_written_json(write_socket_address, written.parse().unwrap()),
                written
            );
        }
        for (ms, written) in [(7, "00.007"), (999, "00.999"), (1_020, "01.020"), (0, "00.000")] {
            assert_eq!(
                parse_written_json(write_timestamp, ms),
                format!("1970-01-01T00:00:{written}Z")
            );
        }
        assert_eq!(parse_written_json(write_escaped_string, "é\u{85}\u{2028}"), "é  ");
        assert_eq!(parse_written_json(write_milliseconds, 12_050), 12.05);
    }
}
