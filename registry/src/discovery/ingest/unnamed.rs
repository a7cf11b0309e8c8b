//! Admits workloads whose certificate names no workload, as those of release 0.1.0 do.
//!
//! Such a certificate could claim any id of its account, so it is accepted only around the upgrade from that release. Workloads
//! that were running then are known. Others are adopted for one certificate lifetime, but only a certificate from before the
//! upgrade can add to what an account may serve.

use std::{sync::Arc, time::Duration};

use mesh::model::Timestamp;

use crate::{
    node::context::NodeContext,
    registration::admit::RegistrationError,
    store::catalog::{CatalogCommand, CatalogState, WEIGHT_MAX_DEFAULT, WorkloadLease},
};

/// Returns the command that must be committed before the workload attaches, if any. `expiry` is that of its certificate.
pub(super) fn admit_unnamed_workload(
    context: &NodeContext,
    state: &CatalogState,
    lease: &WorkloadLease,
    expiry: Option<Timestamp>,
) -> Result<Option<CatalogCommand>, RegistrationError> {
    if !state.enforces_accounts() || state.is_legacy_workload(&lease.id, &lease.identity) {
        return Ok(None);
    }
    let adopted = build_adopted_lease(
        state,
        lease,
        context.config.certificates.short_lifetime(),
        expiry,
        context.now(),
    );
    if adopted.is_some() || context.config.limits.unnamed_workloads {
        return Ok(adopted.map(|lease| CatalogCommand::AdoptWorkload(Arc::new(lease))));
    }
    context.metrics.attaches_refused.increment(1);
    Err(RegistrationError::name_mismatch(&lease.identity, &lease.id, None))
}

/// The services and weight to grant automatically to a workload that predates the upgrade from release 0.1.0; `None` if
/// it does not qualify.
fn build_adopted_lease(
    state: &CatalogState,
    lease: &WorkloadLease,
    lifetime: Duration,
    expiry: Option<Timestamp>,
    now: Timestamp,
) -> Option<WorkloadLease> {
    let until = state.upgraded_at()?.plus(lifetime);
    // A workload that is already registered but was not marked as legacy during the upgrade has a named certificate, so
    // an unnamed one may not claim its ID.
    if now >= until || state.workload(&lease.id).is_some() {
        return None;
    }
    let mut granted = lease.clone();
    if expiry.is_none_or(|expiry| expiry > until) {
        granted.services.clear();
        granted.weight = granted.weight.min(WEIGHT_MAX_DEFAULT);
    }
    Some(granted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::{
        LEVEL,
        testing::{TestCatalog, build_workload_lease},
        tests::upgrade::catalog_from_release_0_1,
    };

    #[test]
    fn only_pre_upgrade_certificates_keep_their_services() {
        let mut world = catalog_from_release_0_1();
        world.apply_command(CatalogCommand::RaiseLevel(LEVEL));
        let (lease, lifetime) = (build_workload_lease("cart-1", &["pay.shop"]), Duration::from_secs(60));
        let after = |seconds| Timestamp(world.at).plus(Duration::from_secs(seconds));
        let granted = |state: &CatalogState, expiry, now| {
            build_adopted_lease(state, &lease, lifetime, Some(after(expiry)), after(now))
                .map(|lease| lease.services.len())
        };
        assert_eq!(granted(&world.state, 50, 10), Some(1));
        assert_eq!(granted(&world.state, 70, 10), Some(0));
        assert_eq!(granted(&world.state, 120, 60), None, "too late");
        assert_eq!(granted(&TestCatalog::new("eu").state, 50, 10), None, "never upgraded");
    }
}
