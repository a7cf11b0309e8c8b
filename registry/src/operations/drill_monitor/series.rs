//! A drill's request rates over time. The interval doubles whenever the series is full. Deterministic, no I/O.

use std::ops::Range;

use proto::admin::v1 as pb;

use super::collect::OTHER_REGIONS;
use crate::measurements::counts::CalleeCounts;

const SAMPLES_MAX: usize = 120;
const FIRST_INTERVAL_MS: u64 = 1_000;
/// Further regions in a sample are summed.
const REGIONS_MAX: usize = 8;
/// The last interval is left out if the drill covered less of it.
const COVERED_MS_MIN: u64 = 250;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct DrillSeries {
    #[prost(uint32, tag = "1")]
    doublings: u32,
    /// Without `at_ms`, which follows from the position.
    #[prost(message, repeated, tag = "2")]
    samples: Vec<pb::DrillSample>,
}

fn add_rate(sample: &mut pb::DrillSample, region: &str, rate: f64) {
    let has_room = sample.regions.len() < REGIONS_MAX || sample.regions.contains_key(region);
    let region = if has_room { region } else { OTHER_REGIONS };
    *sample.regions.entry(region.to_owned()).or_default() += rate;
}

fn raise_gauges(sample: &mut pb::DrillSample, waiting: u64, p99_ms: Option<f64>) {
    sample.waiting = sample.waiting.max(waiting);
    sample.p99_ms = sample.p99_ms.into_iter().chain(p99_ms).reduce(f64::max);
}

impl DrillSeries {
    fn interval_ms(&self) -> u64 {
        FIRST_INTERVAL_MS << self.doublings.min(32)
    }

    /// Extends the series to a time, and returns the position of that time.
    fn extend_to(&mut self, at_ms: u64) -> usize {
        while at_ms / self.interval_ms() >= SAMPLES_MAX as u64 && self.doublings < 32 {
            self.halve();
        }
        let position = (at_ms / self.interval_ms()).min(SAMPLES_MAX as u64 - 1) as usize;
        self.samples
            .resize_with(self.samples.len().max(position + 1), Default::default);
        position
    }

    /// Halves the resolution. A merged sample has the mean rates and the highest gauges.
    pub(super) fn halve(&mut self) {
        let merged = self.samples.chunks(2).map(|pair| {
            let mut merged = pb::DrillSample::default();
            for sample in pair {
                for (region, rate) in &sample.regions {
                    add_rate(&mut merged, region, rate / 2.0);
                }
                merged.failed_per_second += sample.failed_per_second / 2.0;
                raise_gauges(&mut merged, sample.waiting, sample.p99_ms);
            }
            merged
        });
        self.samples = merged.collect();
        self.doublings += 1;
    }

    /// Spreads requests evenly over the period in which they were counted.
    pub(super) fn add_requests(&mut self, period_ms: &Range<u64>, counts: &CalleeCounts) {
        let end = period_ms.end.max(period_ms.start + 1);
        let (last, interval) = (self.extend_to(end - 1), self.interval_ms());
        let first = (period_ms.start / interval) as usize;
        for (position, sample) in self.samples[..=last].iter_mut().enumerate().skip(first) {
            let from = position as u64 * interval;
            let overlap = end.min(from + interval).saturating_sub(period_ms.start.max(from));
            let rate = overlap as f64 / (end - period_ms.start) as f64 * 1e3 / interval as f64;
            for (callee, stats) in counts {
                add_rate(sample, &callee.region, stats.requests() as f64 * rate);
                sample.failed_per_second += stats.failures() as f64 * rate;
            }
        }
    }

    pub(super) fn record_gauges(&mut self, at_ms: u64, waiting: u64, p99_ms: Option<f64>) {
        let position = self.extend_to(at_ms);
        raise_gauges(&mut self.samples[position], waiting, p99_ms);
    }

    /// The samples up to a time. A partly covered last interval is included only if the drill has ended.
    pub(super) fn list_samples(&self, until_ms: u64, has_ended: bool) -> Vec<pb::DrillSample> {
        let interval = self.interval_ms();
        let samples = (0_u64..).zip(&self.samples).filter_map(|(position, sample)| {
            let covered = until_ms.saturating_sub(position * interval).min(interval);
            (covered == interval || has_ended && covered >= COVERED_MS_MIN).then(|| {
                let (mut sample, scale) = (sample.clone(), interval as f64 / covered as f64);
                sample.at_ms = position * interval + covered;
                sample.regions.values_mut().for_each(|rate| *rate *= scale);
                sample.failed_per_second *= scale;
                sample
            })
        });
        samples.collect()
    }
}
