//! Request timeouts. The timeout runs from the end of the upload to the response headers, across all attempts, so long
//! uploads and downloads are not cut off. A gRPC call's `grpc-timeout` also applies.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use http::{HeaderMap, HeaderName, HeaderValue};
use mesh::runtime::clock;
use tokio::time::{Instant, Sleep};

use crate::http::headers::find_header;

static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
static EXPECTED_TIMEOUT: HeaderName = HeaderName::from_static("x-envoy-expected-rq-timeout-ms");

/// The deadline of one request. Allocates no timer if there is no timeout.
#[derive(Debug, Default)]
pub(crate) struct RequestDeadline {
    has_limit: bool,
    /// Until it starts to run.
    limit: Option<Duration>,
    deadline: Option<(Instant, Duration)>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl RequestDeadline {
    /// A zero `limit` means no timeout.
    pub(crate) fn new(limit: Duration, headers: &HeaderMap) -> Self {
        let own = find_header(headers, &GRPC_TIMEOUT);
        let own = own.and_then(|text| parse_grpc_timeout(text.as_bytes()));
        Self {
            has_limit: !limit.is_zero(),
            limit: Some(limit).filter(|limit| !limit.is_zero()),
            deadline: own.map(|own| (clock::now() + own, own)),
            timer: None,
        }
    }

    /// Returns the same deadline, for another wait.
    pub(crate) fn duplicate(&self) -> Self {
        Self { timer: None, ..*self }
    }

    /// Whether there is a timeout besides the client's own.
    pub(crate) fn has_limit(&self) -> bool {
        self.has_limit
    }

    /// Tells the application how long the next attempt may take, so that it can stop work that nobody will wait for.
    pub(crate) fn announce(&self, per_try: Option<Duration>, is_grpc: bool, headers: &mut HeaderMap) {
        let running = self.deadline.map(|(at, _)| at.saturating_duration_since(clock::now()));
        let Some(left) = [self.limit, running, per_try].into_iter().flatten().min() else {
            return;
        };
        // 0 would mean no timeout, and a gRPC timeout has at most eight digits.
        let left_ms = left.as_micros().div_ceil(1_000).clamp(1, 99_999_999) as u32;
        headers.insert(&EXPECTED_TIMEOUT, left_ms.into());
        if let Some(value) = is_grpc
            .then(|| HeaderValue::try_from(format!("{left_ms}m")).ok())
            .flatten()
        {
            headers.insert(&GRPC_TIMEOUT, value);
        }
    }

    /// Ready when the deadline has passed, with the timeout that expired.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, is_uploaded: bool) -> Poll<Duration> {
        if is_uploaded && let Some(limit) = self.limit.take() {
            let until = clock::now() + limit;
            if self.deadline.is_none_or(|(deadline, _)| until < deadline) {
                self.deadline = Some((until, limit));
                self.timer = None;
            }
        }
        let Some((until, limit)) = self.deadline else {
            return Poll::Pending;
        };
        let start_timer = || Box::pin(tokio::time::sleep_until(until));
        let timer = self.timer.get_or_insert_with(start_timer);
        timer.as_mut().poll(cx).map(|()| limit)
    }
}

/// Parses a `grpc-timeout` value: at most eight digits and a unit.
fn parse_grpc_timeout(text: &[u8]) -> Option<Duration> {
    let (unit, digits) = text.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let amount: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(amount * 3600),
        b'M' => Duration::from_secs(amount * 60),
        b'S' => Duration::from_secs(amount),
        b'm' => Duration::from_millis(amount),
        b'u' => Duration::from_micros(amount),
        b'n' => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http::HeaderValue;

    use super::*;

    #[test]
    fn parses_grpc_timeout_units() {
        for (text, expected) in [
            ("5S", Some(Duration::from_secs(5))),
            ("100m", Some(Duration::from_millis(100))),
            ("2H", Some(Duration::from_secs(7200))),
            ("99999999n", Some(Duration::from_nanos(99_999_999))),
            ("S", None),
            ("5", None),
            ("-5S", None),
            ("123456789S", None),
        ] {
            assert_eq!(parse_grpc_timeout(text.as_bytes()), expected, "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_starts_when_upload_ends() {
        let began = clock::now();
        let mut request_deadline = RequestDeadline::new(Duration::from_secs(15), &HeaderMap::new());
        let uploading = tokio::time::timeout(Duration::from_secs(60), poll_fn(|cx| request_deadline.poll(cx, false)));
        assert!(uploading.await.is_err());
        assert_eq!(
            poll_fn(|cx| request_deadline.poll(cx, true)).await,
            Duration::from_secs(15)
        );
        assert_eq!(began.elapsed(), Duration::from_secs(75));
    }

    #[tokio::test(start_paused = true)]
    async fn grpc_timeout_applies_and_zero_limit_never_expires() {
        let headers = HeaderMap::from_iter([(GRPC_TIMEOUT.clone(), HeaderValue::from_static("2S"))]);
        let mut request_deadline = RequestDeadline::new(Duration::ZERO, &headers);
        assert_eq!(
            poll_fn(|cx| request_deadline.poll(cx, false)).await,
            Duration::from_secs(2)
        );
        let mut request_deadline = RequestDeadline::new(Duration::ZERO, &HeaderMap::new());
        let waiting = tokio::time::timeout(Duration::from_secs(3600), poll_fn(|cx| request_deadline.poll(cx, true)));
        assert!(waiting.await.is_err());
    }
}
