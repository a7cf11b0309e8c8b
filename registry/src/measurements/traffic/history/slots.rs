//! The request counts of one caller-callee pair over time, packed into bytes; as structs they would take five times the
//! memory. Deterministic, no I/O.

use std::{collections::BTreeMap, iter};

use mesh::traffic::{BUCKET_COUNT, LatencyHistogram, RequestStats};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::store::codec::{PostcardError, append_encoded};

/// Bucket header: the bucket number and the length of its packed counts.
const BUCKET_HEADER_BYTES: usize = 4 + 2;

/// The time buckets of one caller-callee pair, packed into a byte buffer, oldest first.
#[derive(Clone, Debug, Default)]
pub(in crate::measurements::traffic) struct PackedBuckets {
    bytes: Vec<u8>,
    /// Offset of the newest bucket.
    newest: usize,
}

impl Serialize for PackedBuckets {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for PackedBuckets {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = <&[u8]>::deserialize(from)?;
        let lengths = iterate_packed_buckets(bytes).map(|(_, body)| BUCKET_HEADER_BYTES + body.len());
        Ok(Self {
            bytes: bytes.to_vec(),
            newest: bytes.len() - lengths.last().unwrap_or_default(),
        })
    }
}

impl PackedBuckets {
    /// Adds counts to a bucket. Counts for an older bucket go into the newest, because the clock may have gone back
    /// across a restart.
    pub(super) fn add(&mut self, slot: u32, counts: &RequestStats) {
        let newest = iterate_packed_buckets(self.bytes.get(self.newest..).unwrap_or_default()).next();
        let (slot, body) = match newest {
            Some((newest, body)) if newest >= slot => {
                let mut sum = unpack_request_stats(body);
                sum.merge(counts);
                self.bytes.truncate(self.newest);
                (newest, pack_request_stats(&sum))
            }
            _ => (slot, pack_request_stats(counts)),
        };
        self.newest = self.bytes.len();
        // Grow by an eighth instead of doubling.
        if self.bytes.capacity() < self.newest + BUCKET_HEADER_BYTES + body.len() {
            self.bytes
                .reserve_exact(BUCKET_HEADER_BYTES + body.len() + self.newest / 8);
        }
        let length = u16::try_from(body.len()).expect("latencies and reasons are bounded and take at most 4 kB");
        self.bytes.extend_from_slice(&slot.to_le_bytes());
        self.bytes.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(&body);
    }

    /// Iterates over buckets from `from` on.
    pub(super) fn buckets_since(&self, from: u32) -> impl Iterator<Item = (u32, RequestStats)> {
        let new = iterate_packed_buckets(&self.bytes).skip_while(move |(slot, _)| *slot < from);
        new.map(|(slot, body)| (slot, unpack_request_stats(body)))
    }

    /// Sums all buckets of the given edges.
    pub(super) fn sum<'a>(edges: impl Iterator<Item = &'a Self>) -> RequestStats {
        // A dense array is several times faster than inserting into the sparse histogram.
        let (mut sum, mut times) = (RequestStats::default(), [0_u32; BUCKET_COUNT]);
        let mut put = |class: u16, count| {
            if let Some(place) = times.get_mut(usize::from(class)) {
                *place = place.saturating_add(count);
            }
        };
        for (_, body) in edges.flat_map(|slots| iterate_packed_buckets(&slots.bytes)) {
            sum.merge(&decode_bucket(body, &mut put).unwrap_or_default());
        }
        for (class, count) in (0..).zip(times).filter(|(_, count)| *count > 0) {
            sum.times.add_to_bucket(class, count);
        }
        sum
    }

    /// Copies the buckets from `from` on.
    pub(super) fn copy_since(&self, from: u32) -> Self {
        let old = self.bytes_before(from);
        Self {
            bytes: self.bytes[old..].to_vec(),
            newest: self.newest.saturating_sub(old),
        }
    }

    pub(super) fn oldest(&self) -> Option<u32> {
        iterate_packed_buckets(&self.bytes).next().map(|(slot, _)| slot)
    }

    /// Drops buckets before `first` and returns the bytes freed.
    pub(super) fn evict_before(&mut self, first: u32) -> usize {
        self.drop_prefix(self.bytes_before(first))
    }

    fn bytes_before(&self, first: u32) -> usize {
        let old = iterate_packed_buckets(&self.bytes).take_while(|(slot, _)| *slot < first);
        old.map(|(_, body)| BUCKET_HEADER_BYTES + body.len()).sum()
    }

    /// Drops the oldest quarter of the buckets and returns the bytes freed.
    pub(super) fn evict_oldest_quarter(&mut self) -> usize {
        let count = iterate_packed_buckets(&self.bytes).count().div_ceil(4);
        let old = iterate_packed_buckets(&self.bytes).take(count);
        let old = old.map(|(_, body)| BUCKET_HEADER_BYTES + body.len()).sum();
        self.drop_prefix(old)
    }

    fn drop_prefix(&mut self, bytes: usize) -> usize {
        self.bytes.drain(..bytes);
        self.newest = self.newest.saturating_sub(bytes);
        let room = self.bytes.len() / 8;
        if self.bytes.capacity() > self.bytes.len() + 2 * room {
            self.bytes.shrink_to(self.bytes.len() + room);
        }
        bytes
    }

    /// Packed size, excluding spare capacity.
    pub(super) fn size_bytes(&self) -> usize {
        self.bytes.len()
    }
}

fn iterate_packed_buckets(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    iter::from_fn(move || {
        let (slot, after) = rest.split_first_chunk()?;
        let (length, after) = after.split_first_chunk()?;
        let (body, next) = after.split_at_checked(u16::from_le_bytes(*length).into())?;
        rest = next;
        Some((u32::from_le_bytes(*slot), body))
    })
}

/// Packs the histogram as consecutive counts. A zero followed by a number skips that many empty classes.
fn pack_request_stats(counts: &RequestStats) -> Vec<u8> {
    let (mut numbers, mut next) = (Vec::with_capacity(3 * counts.times.buckets().len()), 0);
    for (class, count) in counts.times.buckets() {
        if class != next {
            numbers.extend([0, u32::from(class - next)]);
        }
        numbers.push(count);
        next = class + 1;
    }
    let mut body = append_encoded(Vec::with_capacity(2 * numbers.len()), &(numbers, &counts.failed))
        .expect("numbers and strings always encode");
    // Older versions lack these counts, so they come last, without trailing zeros.
    let optional = [counts.retries, counts.client_errors, counts.redirects];
    let used = optional.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
    body.extend(optional[..used].iter().flat_map(|count| count.to_le_bytes()));
    body
}

fn unpack_request_stats(body: &[u8]) -> RequestStats {
    let mut times = LatencyHistogram::default();
    let rest = decode_bucket(body, |class, count| times.add_to_bucket(class, count));
    RequestStats {
        times,
        ..rest.unwrap_or_default()
    }
}

/// Passes each histogram class and count to `put` and returns the other fields. Allocates only for failures, because a
/// large mesh has 100,000 buckets per minute.
fn decode_bucket(body: &[u8], mut put: impl FnMut(u16, u32)) -> Result<RequestStats, PostcardError> {
    let mut from = postcard::Deserializer::from_bytes(body);
    let length = usize::deserialize(&mut from)?;
    let (mut numbers, mut class) = ((0..length).map_while(|_| u32::deserialize(&mut from).ok()), 0_u16);
    while let Some(count) = numbers.next() {
        let skipped = if count == 0 { numbers.next().unwrap_or(0) } else { 1 };
        put(class, count);
        class = class.saturating_add(u16::try_from(skipped).unwrap_or(u16::MAX));
    }
    let failed = BTreeMap::deserialize(&mut from)?;
    let optional = from.finalize()?;
    let read = |offset: usize| Some(u32::from_le_bytes(*optional.get(offset..)?.first_chunk()?));
    Ok(RequestStats {
        failed,
        retries: read(0).unwrap_or(0),
        client_errors: read(4).unwrap_or(0),
        redirects: read(8).unwrap_or(0),
        ..RequestStats::default()
    })
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{BUCKET_COUNT, REASONS_MAX};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn maximum_counts_fit_in_one_bucket() {
        let mut counts = RequestStats::default();
        (0..BUCKET_COUNT).for_each(|class| counts.times.add_to_bucket(class as u16, u32::MAX));
        for reason in 0..REASONS_MAX {
            counts.failed.insert(format!("{reason:032}").into(), u32::MAX);
        }
        let mut slots = PackedBuckets::default();
        slots.add(1, &counts);
        assert_eq!(slots.buckets_since(0).collect::<Vec<_>>(), [(1, counts)]);
    }

    #[test]
    fn counts_that_were_saved_without_retries_are_read() {
        let counts = unpack_request_stats(b"\x03\x00\x05\x07\x01\x03503\x02");
        assert_eq!((counts.requests(), counts.failures(), counts.retries), (7, 2, 0));
    }

    proptest! {
            #[test]
            fn packed_counts_round_trip(
                heard in prop::collection::vec((0..5_u32, prop::collection::vec((0..BUCKET_COUNT as u16, 1..9_999_u32), 0..9), 0..3_u32), 1..40),
            ) {
                let (mut slots, mut plain, mut now) = (PackedBuckets::default(), BTreeMap::<_, RequestStats>::new(), 0);
                for (later, times, failed) in heard {
                    let mut counts = RequestStats::default();
                    times.iter().for_each(|(class, count)| counts.times.add_to_bucket(*class, *count));
                    if failed > 0 {
                        counts.failed.insert("503".into(), failed);
                        counts.retries = failed - 1;
                    }
                    counts.client_errors = later % 2;
    counts.redirects = later % 3;
                    now += later;
                    slots.add(now, &counts);
                    plain.entry(now).or_default().merge(&counts);
                }
                prop_assert_eq!(slots.buckets_since(0).collect::<BTreeMap<_, _>>(), plain.clone());
                let (before, freed) = (slots.size_bytes(), slots.evict_before(now));
                prop_assert_eq!(before - freed, slots.size_bytes());
                plain.retain(|slot, _| *slot == now);
                slots.add(now, &RequestStats::default());
                prop_assert_eq!(slots.buckets_since(0).collect::<BTreeMap<_, _>>(), plain);
            }
        }
}
