//! Remembers which ServiceEntry endpoints failed to connect or keep returning errors, so that they are tried last.

use std::{collections::HashMap, time::Duration};

use http::StatusCode;
use mesh::{rules::OutlierDetectionSettings, runtime::clock};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long an endpoint is tried last after it failed.
const AVOID_FOR: Duration = Duration::from_secs(30);
/// An attempt that is canceled, as by a request's timeout, counts as failed if it has taken this long.
const CANCELED_FAILS_AFTER: Duration = Duration::from_millis(250);
/// Maximum endpoints to remember. A full table is cleared.
const ENDPOINTS_MAX: usize = 1_024;

/// A name or address, and a port.
type ExternalEndpoint = (String, u16);

/// The recent failures of endpoints. Both locks are leaves.
#[derive(Default)]
pub(crate) struct ConnectFailures {
    /// The time of the last connect failure.
    connects: Mutex<HashMap<ExternalEndpoint, Instant>>,
    responses: Mutex<HashMap<ExternalEndpoint, ConsecutiveErrors>>,
}

#[derive(Default)]
struct ConsecutiveErrors {
    all: u32,
    gateway: u32,
    ejected_until: Option<Instant>,
}

impl ConnectFailures {
    /// Counts a response, and ejects the endpoint at a limit of `settings`.
    pub(crate) fn record_status(
        &self,
        endpoint: &ExternalEndpoint,
        status: StatusCode,
        settings: &OutlierDetectionSettings,
    ) {
        let mut responses = self.responses.lock();
        if responses.len() >= ENDPOINTS_MAX {
            responses.clear();
        }
        let errors = responses.entry(endpoint.clone()).or_default();
        let count = |before: u32, is_error: bool| if is_error { before.saturating_add(1) } else { 0 };
        errors.all = count(errors.all, status.is_server_error());
        errors.gateway = count(errors.gateway, matches!(status.as_u16(), 502..=504));
        if settings.errors.is_some_and(|max| errors.all >= max)
            || settings.gateway_errors.is_some_and(|max| errors.gateway >= max)
        {
            (errors.all, errors.gateway) = (0, 0);
            errors.ejected_until = Some(clock::now() + settings.base);
        }
    }

    /// The indexes of the ejected endpoints. Empty if all are ejected, because then all are used.
    pub(crate) fn list_ejected(&self, endpoints: &[ExternalEndpoint]) -> Vec<usize> {
        let (now, responses) = (clock::now(), self.responses.lock());
        let is_ejected = |at: &usize| {
            responses
                .get(&endpoints[*at])
                .is_some_and(|it| it.ejected_until > Some(now))
        };
        let ejected: Vec<_> = (0..endpoints.len()).filter(is_ejected).collect();
        if ejected.len() < endpoints.len() {
            ejected
        } else {
            Vec::new()
        }
    }

    /// Reorders indexes into `endpoints`: those in `tried` move back, and those that failed recently go last.
    pub(crate) fn sort_endpoints(&self, order: &mut [usize], endpoints: &[ExternalEndpoint], tried: &[Option<usize>]) {
        let ejected = self.list_ejected(endpoints);
        let (now, failures) = (clock::now(), self.connects.lock());
        let has_failed = |at: usize| failures.get(&endpoints[at]).is_some_and(|when| now - *when < AVOID_FOR);
        order.sort_by_key(|at| (has_failed(*at), ejected.contains(at), tried.contains(&Some(*at))));
    }

    /// Starts an attempt to connect.
    pub(crate) fn begin_connect<'a>(&'a self, endpoint: &'a ExternalEndpoint) -> PendingConnect<'a> {
        PendingConnect {
            failures: self,
            endpoint,
            began: clock::now(),
            is_connected: None,
        }
    }
}

/// Records the result of connecting when it is dropped.
pub(crate) struct PendingConnect<'a> {
    failures: &'a ConnectFailures,
    endpoint: &'a ExternalEndpoint,
    began: Instant,
    /// `None` until the attempt has a result.
    is_connected: Option<bool>,
}

impl PendingConnect<'_> {
    pub(crate) fn finish<T, E>(mut self, result: &Result<T, E>) {
        self.is_connected = Some(result.is_ok());
    }
}

impl Drop for PendingConnect<'_> {
    fn drop(&mut self) {
        if self.is_connected.is_none() && self.began.elapsed() < CANCELED_FAILS_AFTER {
            return;
        }
        let mut failures = self.failures.connects.lock();
        if self.is_connected == Some(true) {
            failures.remove(self.endpoint);
            return;
        }
        if failures.len() >= ENDPOINTS_MAX {
            failures.clear();
        }
        failures.insert(self.endpoint.clone(), clock::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failed_endpoint_goes_last_until_it_connects_or_time_passes() {
        let (failures, endpoints) = (ConnectFailures::default(), [1, 2, 3].map(|port| ("a".to_owned(), port)));
        let sorted = |tried: &[Option<usize>]| {
            let mut order = [0, 1, 2];
            failures.sort_endpoints(&mut order, &endpoints, tried);
            order
        };
        failures.begin_connect(&endpoints[0]).finish(&Err::<(), ()>(()));
        assert_eq!(sorted(&[]), [1, 2, 0]);
        assert_eq!(sorted(&[Some(1)]), [2, 1, 0]);
        tokio::time::advance(AVOID_FOR).await;
        assert_eq!(sorted(&[]), [0, 1, 2]);
        drop(failures.begin_connect(&endpoints[0]));
        assert_eq!(sorted(&[]), [0, 1, 2], "canceled at once");
        let pending = failures.begin_connect(&endpoints[0]);
        tokio::time::advance(CANCELED_FAILS_AFTER).await;
        drop(pending);
        assert_eq!(sorted(&[]), [1, 2, 0], "canceled late");
        failures.begin_connect(&endpoints[0]).finish(&Ok::<(), ()>(()));
        assert_eq!(sorted(&[]), [0, 1, 2]);
    }
}
