//! Kinds of requests and their usual latencies, because one route can always be slow while another hangs.
//! Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use crate::route::eject::MonotonicTime;

/// The prime of FNV-1a.
const HASH_FACTOR: u64 = 0x0100_0000_01b3;
/// Deeper segments of a path rarely select another handler.
const SEGMENTS_MAX: usize = 4;
/// Further kinds share one latency. Paths that contain names create a kind for each name.
const KINDS_MAX: usize = 256;
const KIND_RETENTION: Duration = Duration::from_secs(900);
/// Time constants with which the usual latency follows the observed one. It rises faster than it falls, so that it
/// settles above the median.
const RISE_TIME: Duration = Duration::from_secs(40);
const FALL_TIME: Duration = Duration::from_secs(80);
/// Time constant with which the longest wait, or the usual rate of refusals, is forgotten.
pub(super) const TAIL_TIME: Duration = Duration::from_secs(120);

/// The requests with one method, path and set of query parameters. Values, and segments that look like identifiers,
/// do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestKind(u64);

impl RequestKind {
    /// Stands for all kinds that do not fit in the table.
    const OTHER: Self = Self(0);
    /// Set for a method that only reads. The other bits are a hash.
    const READ_BIT: u64 = 1;

    #[must_use]
    pub fn new(method: &str, path_and_query: &str) -> Self {
        let (path, query) = split_at_byte(path_and_query.as_bytes(), b'?');
        let segments = path.split(|byte| *byte == b'/').skip(1).take(SEGMENTS_MAX);
        let mix = |hash: u64, segment| (hash.rotate_left(7) ^ hash_name(segment)).wrapping_mul(HASH_FACTOR);
        let parameters = query
            .split(|byte| *byte == b'&')
            .map(|pair| hash_name(split_at_byte(pair, b'=').0));
        let hash = parameters.fold(segments.fold(hash_name(method.as_bytes()), mix), u64::wrapping_add);
        match method {
            "GET" | "HEAD" | "OPTIONS" => Self(hash | Self::READ_BIT),
            _ => Self(hash & !Self::READ_BIT),
        }
    }

    pub(crate) fn is_read(self) -> bool {
        self.0 & Self::READ_BIT != 0
    }

    /// A hash of the kind.
    #[must_use]
    pub fn to_bits(self) -> u64 {
        self.0
    }
}

fn split_at_byte(text: &[u8], separator: u8) -> (&[u8], &[u8]) {
    text.iter()
        .position(|byte| *byte == separator)
        .map_or((text, &[]), |at| (&text[..at], &text[at + 1..]))
}

/// Returns 0 for an identifier. A single digit is usually a version, as in `v1` or `shop.v2.Cart`.
fn hash_name(name: &[u8]) -> u64 {
    let (mut hash, mut digits) = (0_u64, 0);
    for byte in name {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(HASH_FACTOR);
        digits += usize::from(byte.is_ascii_digit());
    }
    if digits <= 1 && digits < name.len() { hash } else { 0 }
}

/// How long successful requests of one kind wait, without the network's round trip.
#[derive(Clone, Copy, Debug)]
pub(super) struct UsualLatency {
    pub(super) typical: Duration,
    /// The longest recent wait.
    pub(super) tail: Duration,
    responses: u32,
    updated: MonotonicTime,
}

/// The usual latency of each kind of request that has succeeded on a route.
#[derive(Clone, Debug, Default)]
pub(super) struct UsualLatencies(BTreeMap<RequestKind, Box<UsualLatency>>);

impl UsualLatencies {
    /// Returns the kind under which requests of `kind` are judged.
    pub(super) fn resolve(&self, kind: RequestKind) -> RequestKind {
        match self.0.len() < KINDS_MAX || self.0.contains_key(&kind) {
            true => kind,
            false => RequestKind::OTHER,
        }
    }

    pub(super) fn get(&self, kind: RequestKind) -> Option<&UsualLatency> {
        self.0.get(&self.resolve(kind)).map(Box::as_ref)
    }

    pub(super) fn learn(&mut self, kind: RequestKind, wait: Duration, now: MonotonicTime) {
        let wait = wait.max(Duration::from_millis(1));
        let usual = self.0.entry(self.resolve(kind)).or_insert_with(|| {
            Box::new(UsualLatency {
                typical: wait,
                tail: wait,
                responses: 0,
                updated: now,
            })
        });
        let elapsed = now.saturating_sub(usual.updated);
        usual.responses = usual.responses.saturating_add(1);
        // The first responses are averaged. Later ones count by time, so that a high rate does not make a slowdown usual.
        let time_constant = if wait > usual.typical { RISE_TIME } else { FALL_TIME };
        let by_time = elapsed.div_duration_f64(time_constant).min(0.25);
        let weight = by_time.max(f64::from(usual.responses).powi(-2) * 2.0).min(1.0);
        usual.typical = usual.typical.mul_f64(wait.div_duration_f64(usual.typical).powf(weight));
        usual.tail = wait.max(usual.tail.mul_f64((-elapsed.div_duration_f64(TAIL_TIME)).exp()));
        usual.updated = usual.updated.max(now);
    }

    pub(super) fn forget_unused(&mut self, now: MonotonicTime) {
        self.0.retain(|_, usual| now < usual.updated + KIND_RETENTION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_do_not_make_new_kinds() {
        let get = |path| RequestKind::new("GET", path);
        assert_eq!(get("/orders/7/items"), get("/orders/5f3a-91c2/items"));
        assert_ne!(get("/v1/orders"), get("/v1/reports"));
        assert_ne!(get("/v1/orders"), get("/v2/orders"));
        assert_ne!(get("/orders"), get("/orders/7"));
        assert_eq!(get("/orders?page=1&sort=date"), get("/orders?sort=price&page=2"));
        assert_ne!(get("/orders"), get("/orders?watch=true"));
        assert_ne!(get("/orders"), RequestKind::new("POST", "/orders"));
    }

    #[test]
    fn kinds_beyond_the_limit_share_one_latency() {
        let (mut latencies, wait) = (UsualLatencies::default(), Duration::from_millis(30));
        let kind = |number: usize| RequestKind::new("GET", &format!("/{}", "x".repeat(number)));
        (1..=2 * KINDS_MAX).for_each(|number| latencies.learn(kind(number), wait, Duration::ZERO));
        assert_eq!(latencies.0.len(), KINDS_MAX + 1);
        assert_eq!(latencies.get(kind(9_999)).map(|usual| usual.typical), Some(wait));
    }
}
