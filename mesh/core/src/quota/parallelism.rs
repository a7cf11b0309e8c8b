//! Estimates how many requests an application processes at once. Deterministic, no I/O.
//!
//! With `c` workers, the `n`th request in flight takes `max(1, n / c)` times its service time. Each of a few values of
//! `c` predicts every response by that rule, and the best predictor wins. A slow dependency changes the service time
//! for all of them alike, so it is not taken for a queue, and a slowdown does not invalidate the result.

use std::{array, sync::LazyLock};

use crate::route::outcome::RequestKind;

const CANDIDATES: usize = 40;
/// The candidate that never queues.
const UNLIMITED: usize = CANDIDATES - 1;
/// The logarithm of each candidate's workers: 1 to 8, then a quarter more each.
static LOG_WORKERS: LazyLock<[f32; CANDIDATES]> = LazyLock::new(|| array::from_fn(|at| workers_of(at).ln() as f32));
/// Further kinds train the last model, and count as queued.
const KINDS_MAX: usize = 16;
/// Costs are negative log-likelihoods. A difference of this much makes one candidate likelier than another.
const SIGNIFICANT_COST: f32 = 3.0;
/// A queue takes this much evidence, which no single response gives.
const QUEUE_EVIDENCE: f32 = 8.0;
/// The evidence for or against a queue that decides the role of one kind.
const ROLE_EVIDENCE: f32 = 6.0;
/// No candidate falls further behind the best, so that a few responses can show a change.
const COST_MAX: f32 = 17.0;
/// The most that a kind counts against a queue. It may need none of the workers.
const BYPASS_COST: f32 = 1.0;
/// A kind that takes this many times as long as the average is not part of a queue, unless its latency says so.
const SLOW_KIND_FACTOR: f32 = 2.5;
/// A response within this fraction of the usual service time has needed no worker.
const INSTANT_FRACTION: f64 = 0.08;
/// Prediction errors are measured in mean errors, and capped because of outliers.
const ERROR_MAX: f32 = 3.0;
const ERROR_COST: f32 = 1.2;
/// A response within this fraction of its predicted wait has not been in a queue.
const WAIT_MIN: f32 = 0.5;
/// The mean error of the log latency: at first, and at least.
const NOISE_INITIAL: f32 = 0.3;
const NOISE_MIN: f32 = 0.08;
const NOISE_WEIGHT: f32 = 0.05;
/// Added in a queue, whose requests share their luck. It would otherwise count once for each of them.
const QUEUE_NOISE: f32 = 0.15;
/// Means cover about this many responses.
const MEMORY: f32 = 60.0;
/// The service time has changed once errors above the mean add up to this in one direction (a CUSUM test).
const DRIFT_MAX: f32 = 7.0;
/// Such changes are rare, so each response from this sum on costs extra.
const DRIFT_SUSPECT: f32 = 5.0;
const DRIFT_COST: f32 = 4.0;
/// An overloaded application serves some requests of each kind between so many rejections.
const REJECTIONS_IN_A_ROW: u8 = 20;

fn workers_of(candidate: usize) -> f64 {
    match candidate {
        0..8 => (candidate + 1) as f64,
        UNLIMITED => 1e6,
        _ => (8.0 * 1.25_f64.powi(candidate as i32 - 7)).round(),
    }
}

/// How well one number of workers explains the latencies of one kind.
#[derive(Clone, Copy, Debug, Default)]
struct CandidateFit {
    log_service_time: f32,
    /// The responses since the service time changed.
    responses: f32,
    drift: f32,
    cost: f32,
}

impl CandidateFit {
    /// `log_stretch` is how much longer than its service time the request should have taken.
    fn record(&mut self, log_latency: f32, log_stretch: f32, noise: f32) {
        let log_service_time = log_latency - log_stretch;
        let error = ((log_service_time - self.log_service_time) / noise).clamp(-ERROR_MAX, ERROR_MAX);
        if self.responses > 0.0 {
            self.drift += error;
            self.drift -= self.drift.clamp(-1.0, 1.0);
            // The pseudo-Huber loss: quadratic for small errors, and linear for large ones.
            self.cost += ((error * error + 1.0).sqrt() - 1.0) * ERROR_COST;
            self.cost += f32::from(self.drift.abs() > DRIFT_SUSPECT) * DRIFT_COST;
            // Even the fastest request has to wait its turn.
            if log_stretch > 0.0 && (log_latency - self.log_service_time).exp() < log_stretch.exp_m1() * WAIT_MIN {
                self.cost += SIGNIFICANT_COST;
            }
        }
        if self.responses == 0.0 || self.drift.abs() > DRIFT_MAX {
            (self.log_service_time, self.responses, self.drift) = (log_service_time, 1.0, 0.0);
        } else {
            self.responses = MEMORY.min(self.responses + 1.0);
            self.log_service_time += error * noise / self.responses;
        }
    }
}

/// How a kind of request relates to the application's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KindRole {
    Queued,
    /// It is far slower than the others, or has never had a response. Counting it could make an idle application look full.
    Uncounted,
    /// It keeps its latency while others wait, such as one that needs no database connection.
    Bypassing,
}

#[derive(Clone, Debug)]
struct KindModel {
    kind: RequestKind,
    fits: [CandidateFit; CANDIDATES],
    best: usize,
    noise: f32,
    /// In seconds. Unlike the fits, it follows the slower responses if there are two sorts.
    mean_service_time: f32,
    role: KindRole,
    /// Its rejections since its last response.
    rejections: u8,
    was_rejected: bool,
}

impl KindModel {
    fn record(&mut self, concurrency: f32, latency: f32) {
        self.rejections = 0;
        let (concurrency, latency) = (concurrency.ln(), latency.max(1e-6).ln());
        let stretches = LOG_WORKERS.map(|workers| (concurrency - workers).max(0.0));
        let error = ((latency - stretches[self.best] - self.fits[self.best].log_service_time) / self.noise)
            .clamp(-ERROR_MAX, ERROR_MAX);

        let waited = 1.0 - (-stretches[self.best]).exp();
        let noise = self.noise + waited * QUEUE_NOISE;

        for (fit, stretch) in self.fits.iter_mut().zip(stretches) {
            fit.record(latency, stretch, noise);
        }
        self.noise = NOISE_MIN.max(self.noise + self.noise * (error.abs() - 1.0) * NOISE_WEIGHT);
        self.best = find_best(|at| self.evidence(at));
        let least = self.fits[self.best].cost;
        for fit in &mut self.fits {
            fit.cost = COST_MAX.min(fit.cost - least);
        }
    }

    /// How much better a candidate predicts than [`UNLIMITED`].
    fn evidence(&self, candidate: usize) -> f32 {
        self.fits[UNLIMITED].cost - self.fits[candidate].cost
    }
}

/// Of equal candidates, the one with the most workers wins.
fn find_best(evidence: impl Fn(usize) -> f32) -> usize {
    let scores = (0..CANDIDATES).map(|at| (evidence(at) + at as f32 * 0.02, at));
    scores
        .max_by(|one, other| one.0.total_cmp(&other.0))
        .map_or(UNLIMITED, |it| it.1)
}

/// What the responses of one application port show about its workers.
#[derive(Clone, Debug, Default)]
pub(super) struct ParallelismEstimate {
    kinds: Vec<KindModel>,
    /// The likeliest number of workers if there has been a queue, or else the least that is plausible.
    workers: f64,
    has_queued: bool,
    /// The mean over all kinds.
    log_service_time: f32,
}

impl ParallelismEstimate {
    /// The application has at least this many workers.
    pub(super) fn workers(&self) -> f64 {
        self.workers.max(1.0)
    }

    /// Whether requests beyond [`Self::workers`] are known to wait.
    pub(super) fn has_queued(&self) -> bool {
        self.has_queued
    }

    pub(super) fn role(&self, kind: RequestKind) -> KindRole {
        match self.kinds.iter().find(|model| model.kind == kind) {
            Some(model) => model.role,
            None if (1..KINDS_MAX).contains(&self.kinds.len()) => KindRole::Uncounted,
            None => KindRole::Queued,
        }
    }

    /// Counts a rejection, and returns whether its kind gets nothing else. That is an error, and no sign of overload.
    pub(super) fn is_always_rejected(&mut self, kind: RequestKind) -> bool {
        self.find_model(kind).is_none_or(|model| {
            // It has kept its latency because the application has no queue, and does need a worker.
            if model.role == KindRole::Bypassing {
                model.role = KindRole::Queued;
                model.fits.iter_mut().for_each(|fit| fit.cost = 0.0);
            }
            (model.rejections, model.was_rejected) = (model.rejections.saturating_add(1), true);
            model.rejections > REJECTIONS_IN_A_ROW
        })
    }

    /// Whether a kind is apart from the queue and was never rejected. The application's own limit may cover only the others.
    pub(super) fn is_unlimited(&self, kind: RequestKind) -> bool {
        let model = self.kinds.iter().find(|model| model.kind == kind);
        model.is_some_and(|model| model.role != KindRole::Queued && !model.was_rejected)
    }

    fn find_model(&mut self, kind: RequestKind) -> Option<&mut KindModel> {
        let known = self.kinds.iter().position(|model| model.kind == kind);
        self.kinds.get_mut(known.unwrap_or(KINDS_MAX - 1))
    }

    /// Whether a response is too fast for its kind to have needed a worker, as a cache hit is. Call it before
    /// [`Self::record`], and leave such a response out.
    pub(super) fn filter_instant(&mut self, kind: RequestKind, concurrency: u32, latency: f64) -> bool {
        let Some(model) = self.find_model(kind) else {
            return false;
        };
        let service_time = latency / (f64::from(concurrency) / workers_of(model.best)).max(1.0);
        model.mean_service_time += (service_time as f32 - model.mean_service_time) * NOISE_WEIGHT;
        latency < f64::from(model.mean_service_time) * INSTANT_FRACTION
    }

    /// Lets the next responses overrule the earlier ones. Rising latency raises the concurrency by itself, so only a
    /// limit can show which is the cause.
    pub(super) fn begin_experiment(&mut self) {
        self.cap_evidence(QUEUE_EVIDENCE);
        let fits = self.kinds.iter_mut().flat_map(|model| &mut model.fits);
        fits.for_each(|fit| fit.responses = fit.responses.min(1.0));
    }

    fn cap_evidence(&mut self, most: f32) {
        let scale = most / self.kinds.iter().map(|it| it.evidence(it.best)).sum::<f32>().max(most);
        let models = self.kinds.iter_mut().filter(|_| scale < 1.0);
        models
            .flat_map(|model| &mut model.fits)
            .for_each(|fit| fit.cost *= scale);
    }

    /// Records that a request took `latency` seconds, and was the last of `concurrency` in flight when it started.
    pub(super) fn record(&mut self, kind: RequestKind, concurrency: u32, latency: f64) {
        let known = self.kinds.iter().position(|model| model.kind == kind);
        if known.is_none() && self.kinds.len() < KINDS_MAX {
            self.kinds.push(KindModel {
                kind,
                fits: [CandidateFit::default(); CANDIDATES],
                best: UNLIMITED,
                noise: NOISE_INITIAL,
                mean_service_time: latency as f32,
                role: KindRole::Uncounted,
                rejections: 0,
                was_rejected: false,
            });
        }
        let at = known.unwrap_or(self.kinds.len() - 1);
        self.kinds[at].record(concurrency.max(1) as f32, latency as f32);
        self.cap_evidence(2.0 * COST_MAX);
        // Each candidate's evidence over all kinds, without what bypassing kinds hold against it, and with it.
        let (mut lenient, mut strict) = ([0.0; CANDIDATES], [0.0; CANDIDATES]);
        for model in &self.kinds {
            for candidate in 0..CANDIDATES {
                let evidence = model.evidence(candidate);
                lenient[candidate] += evidence.max(-BYPASS_COST);
                strict[candidate] += evidence;
            }
        }
        let best = find_best(|candidate| lenient[candidate]);
        self.has_queued = lenient[best]
            >= if self.has_queued {
                SIGNIFICANT_COST
            } else {
                QUEUE_EVIDENCE
            };
        let is_plausible =
            |it: &usize| strict[*it] > -SIGNIFICANT_COST || lenient[*it] > SIGNIFICANT_COST - BYPASS_COST;
        let plausible = (0..best).take_while(|_| !self.has_queued).find(is_plausible);
        self.workers = workers_of(plausible.unwrap_or(best));
        self.update_role(at, best);
    }

    fn update_role(&mut self, at: usize, best: usize) {
        let (is_alone, model) = (self.kinds.len() == 1, &mut self.kinds[at]);
        let excess = model.fits[model.best].log_service_time - self.log_service_time;
        self.log_service_time += if is_alone { excess } else { excess / MEMORY };
        model.role = match model.role {
            _ if is_alone || model.evidence(model.best) >= ROLE_EVIDENCE => KindRole::Queued,
            KindRole::Bypassing => KindRole::Bypassing,

            KindRole::Uncounted if excess > SLOW_KIND_FACTOR.ln() => KindRole::Uncounted,
            _ if excess > SLOW_KIND_FACTOR.ln() && model.fits[model.best].responses >= MEMORY => KindRole::Uncounted,
            _ if self.has_queued && model.evidence(best) < -ROLE_EVIDENCE => KindRole::Bypassing,
            _ => KindRole::Queued,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(path: &str) -> RequestKind {
        RequestKind::new("GET", path)
    }

    /// Records 200 responses of each path at random concurrencies up to 24, with the workers and service time of that path.
    fn serve(estimate: &mut ParallelismEstimate, paths: &[(&str, f64, f64)]) {
        let random = &mut fastrand::Rng::with_seed(1);
        for (path, workers, service_time) in paths.repeat(200) {
            let concurrency = random.u32(1..=24);
            let stretch = (f64::from(concurrency) / workers).max(1.0);
            estimate.record(
                kind(path),
                concurrency,
                service_time * stretch * (0.8 + 0.4 * random.f64()),
            );
        }
    }

    #[test]
    fn workers_are_found_whatever_the_service_time_and_when_they_change() {
        let mut estimate = ParallelismEstimate::default();
        for (workers, service_time) in [(4.0, 0.02), (4.0, 0.5), (10.0, 0.5), (1.0, 0.01)] {
            serve(&mut estimate, &[("/", workers, service_time)]);
            assert_eq!((estimate.has_queued(), estimate.workers()), (true, workers));
        }
        serve(&mut estimate, &[("/", f64::INFINITY, 0.5)]);
        assert!(!estimate.has_queued() && estimate.workers() >= 20.0);
    }

    #[test]
    fn kind_that_keeps_its_latency_bypasses_the_queue_until_it_waits_too() {
        let mut estimate = ParallelismEstimate::default();
        let order = ("/order", 4.0, 0.1);
        serve(
            &mut estimate,
            &[
                order,
                order,
                ("/cached", f64::INFINITY, 0.1),
                ("/report", f64::INFINITY, 5.0),
            ],
        );
        let roles = ["/order", "/cached", "/report"].map(|path| estimate.role(kind(path)));
        assert_eq!(roles, [KindRole::Queued, KindRole::Bypassing, KindRole::Uncounted]);
        assert_eq!(estimate.workers(), 4.0);
        serve(&mut estimate, &[("/cached", 4.0, 0.1), ("/report", 4.0, 5.0)]);
        assert_eq!(
            ["/cached", "/report"].map(|path| estimate.role(kind(path))),
            [KindRole::Queued; 2]
        );
    }
}
