//! Chooses the lifetime of daemons' and applications' certificates. A long one is safe only where revocation ends access.

use std::{sync::atomic::Ordering, time::Duration};

use mesh::{identity::SpiffeId, renew::ExpiryForecast, runtime::clock};

use super::NodeContext;
use crate::store::catalog::WorkloadAccount;

impl NodeContext {
    pub(crate) fn certificate_lifetime(&self, id: &SpiffeId) -> Duration {
        let account = id
            .workload()
            .map(|(namespace, name)| WorkloadAccount { namespace, name });
        match account.is_some_and(|account| self.replica.state().has_token_binding(&account)) {
            true => self.config.certificates.short_lifetime(),
            false => self.usual_certificate_lifetime(),
        }
    }

    /// The lifetime for accounts without `renewWithToken`.
    pub(crate) fn usual_certificate_lifetime(&self) -> Duration {
        match self.has_outdated_verifiers.load(Ordering::Relaxed) {
            true => self.config.certificates.short_lifetime(),
            false => self.configured_certificate_lifetime(),
        }
    }

    /// An upgrade does not change the default.
    pub(crate) fn configured_certificate_lifetime(&self) -> Duration {
        match self.replica.state().began_with_short_certificates() {
            true => self.config.certificates.short_lifetime(),
            false => self.config.certificates.lifetime,
        }
    }

    pub(crate) fn forecast_expiry(&self) -> ExpiryForecast {
        let mut forecast = ExpiryForecast::for_lifetime(clock::wall(), self.usual_certificate_lifetime());
        if let Some(authority) = self.replica.state().authority() {
            forecast.expires_at = forecast.expires_at.min(authority.not_after);
        }
        forecast
    }
}
