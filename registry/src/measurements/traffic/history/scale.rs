//! The three time resolutions of the traffic history, and conversions between times and bucket numbers. Deterministic,
//! no I/O.

use std::time::Duration;

/// For each resolution: bucket length, retention, and share of memory under pressure. A day of 2,000 services with five
/// busy callers each fits. Proxies report every five seconds.
pub(super) const SCALES: [(Duration, Duration, usize); 3] = [
    (Duration::from_secs(5), Duration::from_secs(600), 1),
    (Duration::from_secs(60), Duration::from_secs(6 * 3_600), 2),
    (Duration::from_secs(3_600), Duration::from_secs(7 * 86_400), 4),
];

pub(super) fn bucket_for_time(scale: usize, at: Duration) -> u32 {
    u32::try_from(at.as_secs() / SCALES[scale].0.as_secs()).unwrap_or(u32::MAX)
}

pub(super) fn bucket_start_time(scale: usize, slot: u32) -> Duration {
    SCALES[scale].0 * slot
}

pub(super) fn first_bucket_in_span(scale: usize, span: Duration, now: Duration) -> u32 {
    let start = now.saturating_sub(span);
    bucket_for_time(scale, start + SCALES[scale].0 - Duration::from_nanos(1))
}
