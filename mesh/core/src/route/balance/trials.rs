//! Chooses the trials and probes that depend on the kind of a request. Deterministic, no I/O.

use std::{
    cell::LazyCell,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use super::{BalancedEndpoint, LoadBalancer};
use crate::route::{
    FailoverPlan, LocalityTier,
    outcome::{OutcomeController, RequestKind},
    pick::AliasTable,
};

/// How many times likelier a read is to probe a tier that is down. It is retried, whereas a write is lost.
const READ_PREFERENCE: f64 = 10.0;
/// A tier that is down gets more than this only if no other tier can do better. Those requests are no probes.
const PROBE_SHARE_MAX: f64 = 0.5;

impl<E: BalancedEndpoint> LoadBalancer<E> {
    /// Sets up the trial that `controller` asks for, and has reads make most probes. Call it once.
    pub fn set_trial(&mut self, plan: &FailoverPlan, controller: &OutcomeController) {
        // One request of the kind is sent, unless a drill or a policy limits what the tier may get.
        self.trial = controller.trial_kind().and_then(|(key, kind)| {
            let at = plan
                .tiers
                .iter()
                .position(|tier| tier.key == *key && tier.keep >= 1.0)?;
            (self.tiers[at].is_local || (self.random)() < self.leave_probability)
                .then(|| (at, kind, AtomicBool::new(false)))
        });
        // A limit on remote requests holds for writes too.
        if plan.leave_max >= 1.0 {
            self.move_probes_to_reads(plan, controller);
        }
    }

    /// The number of probes stays about the same, so a route that has only writes finds a recovery as soon as any other.
    fn move_probes_to_reads(&mut self, plan: &FailoverPlan, controller: &OutcomeController) {
        let write_factor = 1.0 / (1.0 + (READ_PREFERENCE - 1.0) * controller.read_share);
        let is_probed = |tier: &LocalityTier| controller.is_down(&tier.key) && tier.share < PROBE_SHARE_MAX;
        let mut shares: Vec<_> = plan.tiers.iter().map(|tier| tier.share).collect();
        for (at, _) in plan.tiers.iter().enumerate().filter(|(_, tier)| is_probed(tier)) {
            shares[at] *= write_factor;
            self.tiers[at].test_share = shares[at];
            self.read_probes.push((at, shares[at] * (READ_PREFERENCE - 1.0)));
        }
        if !self.read_probes.is_empty() {
            self.shares = AliasTable::new(&shares);
        }
    }

    /// Returns an endpoint if the request is chosen for its kind. Most requests do not need `kind`.
    pub(super) fn pick_by_kind(&self, key: Option<u64>, kind: impl FnOnce() -> RequestKind) -> Option<&Arc<E>> {
        let kind = LazyCell::new(kind);
        let is_drawn = |(_, share): &&(usize, f64)| (self.random)() < *share && kind.is_read();
        if let Some((at, _)) = self.read_probes.iter().find(is_drawn) {
            return self.tiers[*at].choose(key, |it| !it.is_ejected());
        }
        let (at, _, is_sent) = self.trial.as_ref().filter(|it| it.1 == *kind)?;
        let endpoint = self.tiers[*at].choose(None, |it| !it.is_ejected());
        endpoint.filter(|_| !is_sent.swap(true, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests;
