//! Which export failures are retried, and when, as the OTLP specification defines it. Zipkin gets the same rules.

use std::{io, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use http::StatusCode;
use prost::Message;
use thiserror::Error;

use crate::{model::Timestamp, net::dial::DialError, runtime::ExponentialBackoff};

/// Attempts per batch before it is dropped.
pub(super) const ATTEMPTS_MAX: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// The longest pause that a collector can ask for. If it asks for more, the batch is dropped.
const THROTTLE_MAX: Duration = Duration::from_secs(300);

/// CANCELLED, DEADLINE_EXCEEDED, ABORTED, OUT_OF_RANGE, UNAVAILABLE and DATA_LOSS.
const GRPC_RETRYABLE: [u8; 6] = [1, 4, 10, 11, 14, 15];
const GRPC_RESOURCE_EXHAUSTED: u8 = 8;

/// Why a batch was not accepted. A duration is the pause that the collector asked for.
#[derive(Debug, Error)]
pub(super) enum BatchExportError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("TLS failed: {0}")]
    Tls(#[from] io::Error),
    #[error("HTTP request failed: {0}")]
    Http(#[from] hyper::Error),
    #[error("collector returned {0}")]
    Status(StatusCode, Option<Duration>),
    #[error("collector returned gRPC status {0}")]
    Grpc(u8, Option<Duration>),
    #[error("response is truncated or too large")]
    Body,
    #[error("timed out")]
    TimedOut,
    #[error("malformed address: {0}")]
    Address(#[from] http::Error),
    #[error("cannot convert the spans: {0}")]
    Encode(#[from] prost::DecodeError),
}

impl BatchExportError {
    fn is_retryable(&self) -> bool {
        match self {
            Self::Dial(_) | Self::Body | Self::TimedOut => true,
            // A rejected certificate or an unreadable CA file fails again.
            Self::Tls(error) => !matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Other),
            Self::Http(error) => !error.is_parse(),
            Self::Status(status, _) => matches!(status.as_u16(), 429 | 502..=504),
            Self::Grpc(GRPC_RESOURCE_EXHAUSTED, delay) => delay.is_some(),
            Self::Grpc(status, _) => GRPC_RETRYABLE.contains(status),
            Self::Address(_) | Self::Encode(_) => false,
        }
    }

    fn requested_delay(&self) -> Duration {
        match self {
            Self::Status(_, Some(delay)) | Self::Grpc(_, Some(delay)) if self.is_retryable() => *delay,
            _ => Duration::ZERO,
        }
    }

    /// How long the next batch waits after one was dropped with this error.
    pub(super) fn throttle(&self) -> Duration {
        self.requested_delay().min(THROTTLE_MAX)
    }
}

/// Calls `send` until it succeeds, fails for good or has been called `attempts` times.
pub(super) async fn send_with_retries<T, F: Future<Output = Result<T, BatchExportError>>>(
    attempts: u32,
    mut send: impl FnMut() -> F,
) -> Result<T, BatchExportError> {
    let mut backoff = ExponentialBackoff::new(INITIAL_BACKOFF, BACKOFF_MAX);
    for _ in 1..attempts {
        let requested = match send().await {
            Err(error) if error.is_retryable() && error.requested_delay() <= THROTTLE_MAX => error.requested_delay(),
            result => return result,
        };
        tokio::time::sleep(backoff.next_wait().max(requested)).await;
    }
    send().await
}

/// Parses `Retry-After`: seconds, or a date such as `Sun, 06 Nov 1994 08:49:37 GMT`.
pub(super) fn parse_retry_after(text: &str, now: Timestamp) -> Option<Duration> {
    const MONTHS: [&str; 12] = [
        "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
    ];
    let [_, day, month, year, time, "GMT"] = text.split(' ').collect::<Vec<_>>()[..] else {
        return text.parse().ok().map(Duration::from_secs);
    };
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    let until = Timestamp::parse_rfc3339(&format!("{year}-{month:02}-{day}T{time}Z"))?;
    u64::try_from(until.0.saturating_sub(now.0))
        .ok()
        .map(Duration::from_millis)
}

/// A `google.rpc.Status`.
#[derive(Message)]
struct RpcStatus {
    #[prost(message, repeated, tag = "3")]
    details: Vec<RpcDetail>,
}

#[derive(Message)]
struct RpcDetail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    delay: Option<RetryDelay>,
}

#[derive(Message)]
struct RetryDelay {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(uint32, tag = "2")]
    nanos: u32,
}

/// Reads the delay of the `RetryInfo` in a `grpc-status-details-bin` value.
pub(super) fn parse_retry_info(text: &str) -> Option<Duration> {
    let status = RpcStatus::decode(&*STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok()?).ok()?;
    let detail = (status.details.iter()).find(|detail| detail.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let delay = RetryInfo::decode(&*detail.value).ok()?.delay.unwrap_or_default();
    Some(Duration::from_secs(delay.seconds).saturating_add(Duration::from_nanos(delay.nanos.into())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock;

    fn build_status(status: u16, seconds: Option<u64>) -> BatchExportError {
        BatchExportError::Status(StatusCode::from_u16(status).unwrap(), seconds.map(Duration::from_secs))
    }

    /// Fails every attempt, and returns the pauses between the attempts.
    async fn measure_pauses(error: impl Fn() -> BatchExportError) -> Vec<Duration> {
        let mut times = Vec::new();
        let send = || {
            times.push(clock::now());
            std::future::ready(Err::<(), _>(error()))
        };
        send_with_retries(ATTEMPTS_MAX, send).await.unwrap_err();
        times.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_retryable_failures_are_sent_again() {
        for status in [301, 400, 401, 404, 408, 413, 500, 501] {
            assert!(
                measure_pauses(|| build_status(status, Some(1))).await.is_empty(),
                "{status}"
            );
        }
        for status in [429, 502, 503, 504] {
            assert_eq!(measure_pauses(|| build_status(status, None)).await.len(), 4, "{status}");
        }
        for (status, delay, retries) in [(3, None, 0), (14, None, 4), (8, None, 0), (8, Some(Duration::ZERO), 4)] {
            let pauses = measure_pauses(|| BatchExportError::Grpc(status, delay)).await;
            assert_eq!(pauses.len(), retries, "gRPC status {status}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retries_wait_for_the_backoff_or_the_requested_delay() {
        let pauses = measure_pauses(|| BatchExportError::TimedOut).await;
        let least = [500, 1_000, 2_000, 4_000].map(Duration::from_millis);
        assert!(
            pauses.len() == 4 && pauses.iter().zip(least).all(|(pause, least)| *pause >= least),
            "{pauses:?}"
        );
        assert_eq!(
            measure_pauses(|| build_status(429, Some(30))).await,
            [Duration::from_secs(30); 4]
        );
        assert!(measure_pauses(|| build_status(429, Some(u64::MAX))).await.is_empty());
        assert_eq!(build_status(429, Some(u64::MAX)).throttle(), THROTTLE_MAX);
    }

    #[test]
    fn requested_delays_are_read_from_headers_and_grpc_details() {
        let now = Timestamp::parse_rfc3339("1994-11-06T08:49:30Z").unwrap();
        for (text, seconds) in [
            ("120", Some(120)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(7)),
            ("Sun, 06 Nov 1994 08:49:00 GMT", None),
            ("-1", None),
            ("soon", None),
        ] {
            assert_eq!(parse_retry_after(text, now), seconds.map(Duration::from_secs), "{text}");
        }
        let status = b"\x08\x08\x1a\x30\x0a\x28type.googleapis.com/google.rpc.RetryInfo\x12\x04\x0a\x02\x08\x07";
        assert_eq!(
            parse_retry_info(&STANDARD_NO_PAD.encode(status)),
            Some(Duration::from_secs(7))
        );
        assert_eq!(parse_retry_info("CAg="), None);
    }
}
