//! Converts traffic statistics to and from protobuf, validating all input. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use proto::{admin::v1::TrafficSlot, registry::v1 as pb};

use super::{
    LatencyHistogram, REASONS_MAX, RequestStats, TcpLoad, TrafficBucket, TrafficCallee, TrafficCaller, TrafficEdge,
    WaitingRequests,
};
use crate::model::{RegionId, ServiceName, WireError};

/// Longer version labels are truncated.
const VERSION_BYTES_MAX: usize = 63;
const REASON_BYTES_MAX: usize = 32;
/// The histogram classes that count redirects and client errors. A released message can get no field, and all releases
/// ignore these classes.
const STATUS_CLASSES: [u32; 2] = [65_532, 65_535];
/// In the same way, the waiting classes that hold the open TCP connections and their bytes per second.
const TCP_CLASSES: [u32; 2] = [65_533, 65_534];

impl TrafficCallee {
    /// Creates a traffic destination. `version` is the endpoints' `version` label, truncated if too long.
    #[must_use]
    pub fn new(service: ServiceName, version: &str, region: &str) -> Self {
        let end = (0..=VERSION_BYTES_MAX).rfind(|end| version.is_char_boundary(*end));
        Self {
            service,
            version: version[..end.unwrap_or(0)].into(),
            region: region.into(),
        }
    }
}

/// Encodes a proxy's traffic report. The caller is omitted, because the registry takes it from the certificate.
#[must_use]
pub fn encode_report(callee: &TrafficCallee, counts: &RequestStats) -> pb::Traffic {
    let (mut classes, mut bucket_counts) = encode_buckets(&counts.times);
    let by_status = std::iter::zip(STATUS_CLASSES, [counts.redirects, counts.client_errors]);
    for (class, count) in by_status.filter(|(_, count)| *count > 0) {
        classes.push(class);
        bucket_counts.push(count);
    }
    let (mut waiting_classes, mut waiting_counts) = encode_buckets(&counts.waiting.ages);
    if counts.waiting.tcp != TcpLoad::default() {
        waiting_classes.extend(TCP_CLASSES);
        waiting_counts.extend([counts.waiting.tcp.connections, counts.waiting.tcp.bytes_per_second]);
    }
    pb::Traffic {
        service: callee.service.to_string(),
        version: callee.version.to_string(),
        region: callee.region.to_string(),
        classes,
        counts: bucket_counts,
        failed: convert_map_key_type(&counts.failed),
        caller: String::new(),
        by_callee: false,
        retries: counts.retries,
        waiting_classes,
        waiting_counts,
        overdue: counts.waiting.overdue,
        spilled: counts.spilled,
        open_streams: counts.waiting.open_streams,
        reopened_streams: counts.waiting.reopened_streams,
    }
}

/// Returns the indexes of the non-empty buckets, and their counts.
fn encode_buckets(times: &LatencyHistogram) -> (Vec<u32>, Vec<u32>) {
    times.buckets().map(|(at, count)| (u32::from(at), count)).unzip()
}

fn decode_buckets(classes: &[u32], counts: &[u32]) -> LatencyHistogram {
    let mut histogram = LatencyHistogram::default();
    for (class, count) in classes.iter().zip(counts) {
        histogram.add_to_bucket(u16::try_from(*class).unwrap_or(u16::MAX), *count);
    }
    histogram
}

fn find_count(classes: &[u32], counts: &[u32], class: u32) -> u32 {
    let found = std::iter::zip(classes, counts).find(|(it, _)| **it == class);
    found.map_or(0, |(_, count)| *count)
}

/// Copies counts by name into a map with another string type as its key.
fn convert_map_key_type<K: From<String> + Ord, V: Copy>(counts: &BTreeMap<impl AsRef<str>, V>) -> BTreeMap<K, V> {
    let convert = |name: &str| K::from(name.to_owned());
    counts
        .iter()
        .map(|(name, count)| (convert(name.as_ref()), *count))
        .collect()
}

impl RequestStats {
    fn decode(classes: &[u32], counts: &[u32], failed: &BTreeMap<String, u32>) -> Result<Self, WireError> {
        if classes.len() != counts.len() {
            let problem = "must have the same length as traffic.classes";
            return Err(WireError::new("traffic.counts", problem));
        }
        let is_word = |reason: &String| {
            let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            (1..=REASON_BYTES_MAX).contains(&reason.len()) && reason.bytes().all(is_plain)
        };
        if failed.len() > REASONS_MAX || !failed.keys().all(is_word) {
            let problem = "has too many reasons or an invalid one";
            return Err(WireError::new("traffic.failed", problem));
        }
        let times = decode_buckets(classes, counts);
        // Cap failures at the request count; otherwise they would cancel other proxies' successes when summed.
        let mut left = u32::try_from(times.count()).unwrap_or(u32::MAX);
        let failed = failed.iter().map(|(reason, count)| {
            let count = left.min(*count);
            left -= count;
            (reason.as_str().into(), count)
        });
        let failed = failed.filter(|(_, count)| *count > 0).collect();
        let [redirects, client_errors] = STATUS_CLASSES.map(|class| find_count(classes, counts, class).min(left));
        Ok(Self {
            times,
            failed,
            client_errors,
            redirects: redirects.min(left - client_errors),
            ..Self::default()
        })
    }
}

impl TrafficBucket {
    #[must_use]
    pub fn to_proto(&self) -> TrafficSlot {
        let (classes, counts) = encode_buckets(&self.counts.times);
        TrafficSlot {
            age_ms: u64::try_from(self.age.as_millis()).unwrap_or(u64::MAX),
            classes,
            counts,
            failed: convert_map_key_type(&self.counts.failed),
            regions: convert_map_key_type(&self.regions),
            failing: convert_map_key_type(&self.failing),
        }
    }

    /// Decodes one time bucket of traffic statistics from an API response.
    pub fn from_proto(message: &TrafficSlot) -> Result<Self, WireError> {
        Ok(Self {
            age: Duration::from_millis(message.age_ms),
            counts: RequestStats::decode(&message.classes, &message.counts, &message.failed)?,
            regions: convert_map_key_type(&message.regions),
            failing: convert_map_key_type(&message.failing),
        })
    }
}

impl TrafficEdge {
    /// Encodes this service graph edge and its statistics for an API response.
    #[must_use]
    pub fn to_proto(&self, counts: &RequestStats) -> pb::Traffic {
        // Other programs may add up all classes.
        let counts = RequestStats {
            client_errors: 0,
            redirects: 0,
            ..counts.clone()
        };
        pb::Traffic {
            caller: self.caller.to_string(),
            ..encode_report(&self.callee, &counts)
        }
    }

    /// Decodes a service graph edge and its statistics from an API response.
    pub fn from_proto(message: &pb::Traffic) -> Result<(Self, RequestStats), WireError> {
        let caller = TrafficCaller::from_wire(&message.caller)?;
        let (callee, counts) = decode_report(message)?;
        Ok((Self { callee, caller }, counts))
    }
}

impl TrafficCaller {
    /// Parses the `caller` field of a traffic message.
    pub fn from_wire(text: &str) -> Result<Self, WireError> {
        text.parse().map_err(|error| WireError::new("traffic.caller", error))
    }
}

/// Decodes a proxy's report of its traffic to one callee.
pub fn decode_report(message: &pb::Traffic) -> Result<(TrafficCallee, RequestStats), WireError> {
    let service = ServiceName::parse(&message.service).map_err(|error| WireError::new("traffic.service", error))?;
    if !message.region.is_empty() {
        RegionId::parse(&message.region).map_err(|error| WireError::new("traffic.region", error))?;
    }
    let ages = decode_buckets(&message.waiting_classes, &message.waiting_counts);
    let overdue = message.overdue.min(u32::try_from(ages.count()).unwrap_or(u32::MAX));
    let [connections, bytes_per_second] =
        TCP_CLASSES.map(|class| find_count(&message.waiting_classes, &message.waiting_counts, class));
    let counts = RequestStats {
        retries: message.retries,
        waiting: WaitingRequests {
            ages,
            overdue,
            open_streams: message.open_streams,
            reopened_streams: message.reopened_streams,
            tcp: TcpLoad {
                connections,
                bytes_per_second,
            },
        },
        spilled: message.spilled,
        ..RequestStats::decode(&message.classes, &message.counts, &message.failed)?
    };
    Ok((TrafficCallee::new(service, &message.version, &message.region), counts))
}
