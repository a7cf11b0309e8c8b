//! Recent failed requests for each service being viewed. A service's tap stays active while its page is open.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use mesh::runtime::clock;
use parking_lot::Mutex;
use proto::registry::v1::{Sighting, Tap};
use tokio::time::Instant;

use crate::{
    cmd::monitor::tap::{self, TapPoller},
    connect::RegistryAdminClient,
    failure::CliResult,
    render::TextTable,
};

const SHOWN_MAX: usize = 20;
/// How far back to ask for the failed requests that proxies have retained.
const RETAINED_FOR: Duration = Duration::from_secs(3_600);
/// How long an unused tap is kept: just under the 10 s after which the registry drops an unpolled tap.
const TAP_IDLE_TIMEOUT: Duration = Duration::from_secs(9);

/// One tap (live request subscription) per service, with the time at which the service's page was last requested.
#[derive(Default)]
pub(super) struct FailedRequestTaps(Mutex<BTreeMap<String, (Instant, SharedServiceTap)>>);

/// A tap's poller and the failed requests it returned, oldest first. The requests are `None` before the first poll.
type SharedServiceTap = Arc<tokio::sync::Mutex<(TapPoller, Option<VecDeque<Sighting>>)>>;

impl FailedRequestTaps {
    fn tap_for(&self, service: &str) -> SharedServiceTap {
        let mut services = self.0.lock();
        services.retain(|_, (viewed, _)| viewed.elapsed() < TAP_IDLE_TIMEOUT);
        let ask = || {
            let tap = Tap {
                id: fastrand::u64(1..),
                service: service.to_owned(),
                failed: true,
                kept_ms: RETAINED_FOR.as_millis() as u64,
                ..Tap::default()
            };
            SharedServiceTap::new((TapPoller::with_peers(tap), None).into())
        };
        let entry = services.entry(service.to_owned());
        let (viewed, tap) = entry.or_insert_with(|| (clock::now(), ask()));
        *viewed = clock::now();
        Arc::clone(tap)
    }

    /// Recent failures, newest first. `None` on the first call, which only starts the tap.
    pub(super) async fn recent_failures(
        &self,
        client: &RegistryAdminClient,
        service: &str,
    ) -> CliResult<Option<TextTable>> {
        let tap = self.tap_for(service);
        let mut tap = tap.lock().await;
        let (poller, found) = &mut *tap;
        let reply = poller.poll(client).await?;
        let Some(seen) = found else {
            *found = Some(reply.sightings.into());
            return Ok(None);
        };
        seen.extend(reply.sightings);
        seen.make_contiguous().sort_by_key(|seen| seen.at_ms);
        let old = seen.len().saturating_sub(SHOWN_MAX);
        seen.drain(..old);
        Ok(Some(tap::build_request_table(seen.iter().rev())))
    }
}
