//! When certificates are renewed, how long they outlast the registry, and what their expiry does to readiness.

use std::{path::Path, time::Duration};

use crate::{
    identity::{LocalIdentity, Svid, SvidError, write_private_file},
    input::read_credential,
    model::Timestamp,
    runtime::{ExitPolicy, Readiness, TaskSupervisor, clock},
};

/// Renewing this early leaves almost the whole lifetime for an outage of the registry.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(1800);
/// The share of the interval by which a renewal may be late, so that daemons started together do not renew together.
pub(super) const RENEWAL_JITTER: f64 = 0.2;
/// The wall clock may jump, so there is no single timer for the expiry.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Holds a [`ExpiryForecast`] among an operator's credentials.
const FORECAST_FILE: &str = "workload-expiry";

/// The age at which a daemon renews a certificate with this lifetime.
#[must_use]
pub fn renewal_interval(lifetime: Duration) -> Duration {
    (lifetime / 2).min(RENEWAL_INTERVAL_MAX)
}

/// When a daemon renews `svid`, without jitter.
#[must_use]
pub fn renewal_time(svid: &Svid) -> Timestamp {
    svid.renew_at().min(svid.not_before().plus(RENEWAL_INTERVAL_MAX))
}

/// A registry whose clock is ahead issues certificates that peers do not accept yet. Returns whether `issued` should
/// replace `current`, after waiting for it if `current` works meanwhile.
pub(super) async fn wait_until_better(issued: &Svid, current: &Svid) -> bool {
    loop {
        let now = clock::wall();
        if !issued.is_from_future(now) || now >= current.not_after() || issued.not_before() < current.not_before() {
            return true;
        }
        if current.is_from_future(now) || issued.is_from_future(now.plus(RENEWAL_INTERVAL_MAX)) {
            tracing::warn!("the registry's clock is ahead of this machine's; keeping the current certificate");
            return false;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Spawns a task that keeps the process unready while its certificate is expired.
pub fn hold_readiness_while_expired(identity: LocalIdentity, ready: Readiness, tasks: &TaskSupervisor) {
    tasks.spawn_until_shutdown("certificate-expiry", ExitPolicy::StopProcess, async move {
        let mut _unready = None;
        loop {
            _unready = (clock::wall() >= identity.svid().not_after()).then(|| ready.hold("a valid certificate"));
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });
}

/// When the first workload certificates expire if the registry stops. `isthmus doctor` reads it during an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExpiryForecast {
    /// When the registry was known to run.
    pub seen_at: Timestamp,
    pub expires_at: Timestamp,
}

impl ExpiryForecast {
    #[must_use]
    pub const fn new(seen_at: Timestamp, expires_at: Timestamp) -> Self {
        Self { seen_at, expires_at }
    }

    /// For a certificate that was about to be renewed.
    #[must_use]
    pub fn for_lifetime(now: Timestamp, lifetime: Duration) -> Self {
        let age = renewal_interval(lifetime).mul_f64(1.0 + RENEWAL_JITTER);
        Self::new(now, now.plus(lifetime - age))
    }

    /// Blocking. `None` if the file is missing or damaged.
    #[must_use]
    pub fn load(credentials: &Path) -> Option<Self> {
        let text = read_credential(credentials.join(FORECAST_FILE)).ok()?;
        let (seen_at, expires_at) = text.strip_suffix('\n')?.split_once(' ')?;
        let parse = |text: &str| text.parse().ok().filter(|ms: &i64| *ms > 0).map(Timestamp);
        Some(Self::new(parse(seen_at)?, parse(expires_at)?))
    }

    /// Blocking.
    pub fn save(self, credentials: &Path) -> Result<(), SvidError> {
        let text = format!("{} {}\n", self.seen_at.0, self.expires_at.0);
        write_private_file(credentials, FORECAST_FILE, &text)
    }
}
