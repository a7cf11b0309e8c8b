//! Decides whether an evacuation moved as much traffic as it asked for. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use crate::traffic::budget::MISSED_MIN;

/// How long traffic may take to follow a step.
pub const TRANSITION: Duration = Duration::from_secs(1);
/// The largest part of a step that counts as transition, so that a short drill must still move most requests.
const TRANSITION_SHARE_MAX: f64 = 0.2;
/// The share of requests that may stay beyond what a step allows, such as those that began before it.
const TOLERANCE: f64 = 0.02;
/// Standard deviations of sampling error. Three would fail most drills of 2,000 services by chance.
const DEVIATIONS: f64 = 4.0;

/// Where a service's requests went during one step, against where they would have gone without the drill.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Movement {
    /// All requests, wherever they would have gone.
    pub total: f64,
    /// Those that the evacuated endpoints would have served.
    pub affected: f64,
    /// How much higher `affected` may really be, because the baseline is a sample too.
    pub margin: f64,
    /// Those that the evacuated endpoints did serve.
    pub stayed: f64,
}

impl Movement {
    pub fn add(&mut self, other: &Self) {
        self.total += other.total;
        self.affected += other.affected;
        self.margin += other.margin;
        self.stayed += other.stayed;
    }

    /// `None` if no request was affected.
    #[must_use]
    pub fn moved_percent(&self) -> Option<f64> {
        let affected = self.affected.max(self.stayed);
        (affected > 0.0).then(|| 100.0 * (1.0 - self.stayed / affected))
    }

    /// Whether clearly more than the share `allowed` of the affected requests stayed.
    fn exceeds(&self, allowed: f64) -> bool {
        let expected = (self.affected + self.margin).max(self.stayed) * allowed;
        let variance = expected * (1.0 - expected / self.total.max(self.stayed)).max(0.0);
        self.stayed >= MISSED_MIN as f64 && self.stayed > expected + DEVIATIONS * variance.sqrt()
    }
}

/// One step of an evacuation.
#[derive(Clone, Debug, Default)]
pub struct EvacuationStep {
    /// The share of the traffic to move.
    pub percent: u32,
    pub length: Duration,
    pub services: BTreeMap<String, Movement>,
}

impl EvacuationStep {
    /// The sum of all services.
    #[must_use]
    pub fn sum(&self) -> Movement {
        let mut sum = Movement::default();
        self.services.values().for_each(|movement| sum.add(movement));
        sum
    }
}

/// The services that moved clearly less than some step asked for, each with the evidence of its last such step.
#[must_use]
pub fn find_unmoved(steps: &[EvacuationStep]) -> BTreeMap<String, String> {
    let (mut unmoved, mut previous) = (BTreeMap::new(), 0.0);
    for step in steps {
        let asked = f64::from(step.percent) / 100.0;
        let transition = (TRANSITION.as_secs_f64() / step.length.as_secs_f64()).min(TRANSITION_SHARE_MAX);
        let allowed = (1.0 - asked + (asked - previous) * transition + TOLERANCE).min(1.0);
        for (service, movement) in step.services.iter().filter(|(_, it)| it.exceeds(allowed)) {
            let text = format!(
                "moved {:.0} % of its traffic instead of {} %: the evacuated endpoints still served {:.0} requests",
                movement.moved_percent().unwrap_or(0.0),
                step.percent,
                movement.stayed
            );
            unmoved.insert(service.clone(), text);
        }
        previous = asked;
    }
    unmoved
}
