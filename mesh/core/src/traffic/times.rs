//! Log-linear latency histogram with 16 buckets per power of two, so percentiles are accurate to about 3%. Unlike
//! percentiles, histograms can be summed. Deterministic, no I/O.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Log2 of the number of buckets per power of two.
const SUB_BUCKET_BITS: u32 = 4;
const SUB_BUCKETS: u64 = 1 << SUB_BUCKET_BITS;
/// Longer latencies (over an hour) are clamped to this.
const LONGEST_US: u64 = u32::MAX as u64;
pub const BUCKET_COUNT: usize = bucket_index(LONGEST_US) as usize + 1;

/// Returns the histogram bucket for a latency in microseconds.
#[must_use]
pub const fn bucket_index(us: u64) -> u16 {
    let us = if us > LONGEST_US { LONGEST_US } else { us };
    if us < SUB_BUCKETS {
        return us as u16;
    }
    let doublings = us.ilog2() - SUB_BUCKET_BITS;
    ((doublings as u64 + 1) * SUB_BUCKETS + ((us >> doublings) & (SUB_BUCKETS - 1))) as u16
}

/// Lower bound of a bucket, in microseconds.
fn bucket_start_us(bucket: u16) -> u64 {
    let bucket = u64::from(bucket);
    if bucket < SUB_BUCKETS {
        return bucket;
    }
    (SUB_BUCKETS + bucket % SUB_BUCKETS) << (bucket / SUB_BUCKETS - 1)
}

/// Sparse latency histogram: sorted pairs of bucket index and count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyHistogram(Vec<(u16, u32)>);

impl LatencyHistogram {
    /// Records one latency sample.
    pub fn record(&mut self, time: Duration) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.add_to_bucket(bucket_index(us), 1);
    }

    /// Adds `count` samples to a bucket. Ignores an out-of-range bucket.
    pub fn add_to_bucket(&mut self, bucket: u16, count: u32) {
        if count == 0 || usize::from(bucket) >= BUCKET_COUNT {
            return;
        }
        // Fast path: buckets usually arrive in order.
        if self.0.last().is_none_or(|(last, _)| *last < bucket) {
            return self.0.push((bucket, count));
        }
        match self.0.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
            Ok(at) => self.0[at].1 = self.0[at].1.saturating_add(count),
            Err(at) => self.0.insert(at, (bucket, count)),
        }
    }

    pub fn merge(&mut self, other: &Self) {
        if self.0.is_empty() {
            self.0.clone_from(&other.0);
            return;
        }
        for (bucket, count) in &other.0 {
            self.add_to_bucket(*bucket, *count);
        }
    }

    /// Takes out the `count` shortest samples.
    pub(super) fn take_shortest(&mut self, mut count: u64) -> Self {
        let mut taken = Self::default();
        self.0.retain_mut(|(bucket, left)| {
            let part = count.min(u64::from(*left)) as u32;
            taken.add_to_bucket(*bucket, part);
            (*left, count) = (*left - part, count - u64::from(part));
            *left > 0
        });
        taken
    }

    /// The non-empty buckets and their counts, in order.
    pub fn buckets(&self) -> impl ExactSizeIterator<Item = (u16, u32)> {
        self.0.iter().copied()
    }

    /// Total number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(_, count)| u64::from(*count)).sum()
    }

    /// Number of samples above `limit`. Samples in the same bucket as `limit` are not counted.
    #[must_use]
    pub fn longer_than(&self, limit: Duration) -> u64 {
        let limit = bucket_index(u64::try_from(limit.as_micros()).unwrap_or(u64::MAX));
        let longer = self.0.iter().filter(|(bucket, _)| *bucket > limit);
        longer.map(|(_, count)| u64::from(*count)).sum()
    }

    /// The latency at `quantile` (0 to 1); `None` if the histogram is empty.
    #[must_use]
    pub fn percentile(&self, quantile: f64) -> Option<Duration> {
        let count = self.count();
        let rank = ((quantile * count as f64).ceil() as u64).clamp(1, count.max(1));
        let mut below = 0;
        let (bucket, _) = self.0.iter().find(|(_, count)| {
            below += u64::from(*count);
            below >= rank
        })?;
        let middle = (bucket_start_us(*bucket) + bucket_start_us(bucket + 1) - 1) / 2;
        Some(Duration::from_micros(middle))
    }
}
