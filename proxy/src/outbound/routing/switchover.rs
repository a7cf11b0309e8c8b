//! Lets an HTTP request wait while its single-active service has no active endpoint.

use std::{future::poll_fn, sync::Arc, time::Duration};

use mesh::route::PlanAvailability;
use tokio::time::{sleep, timeout};

use super::{active_endpoint::ACTIVE_WAIT_MAX, route::OutboundRoute, state::OutboundWorker};
use crate::{
    http::body::ResponseWriter,
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        upstream::timeout::RequestDeadline,
    },
};

/// An endpoint becomes active while its route is built, just before that is published.
const PUBLISH_PAUSE: Duration = Duration::from_millis(5);

/// Returns the route after a promotion, or `None` if none comes in time or too many requests are waiting.
pub(super) async fn wait_for_promotion(
    local: &OutboundWorker,
    route: &OutboundRoute,
    deadline: &mut RequestDeadline,
    respond: &mut impl ResponseWriter,
) -> Result<Option<Arc<OutboundRoute>>, OutboundRequestError> {
    let promoted = async {
        let active = route.active.as_ref()?;
        let _permit = active.waiting.try_acquire().ok()?;
        loop {
            active
                .current
                .subscribe()
                .wait_for(Option::is_some)
                .await
                .map(drop)
                .ok()?;
            let current = local.find_backend_route(&route.target).await.ok()?.load();
            if current.level != PlanAvailability::Nobody {
                return Some(current);
            }
            sleep(PUBLISH_PAUSE).await;
        }
    };
    tokio::select! {
        biased; // Other services fail at once, whatever the client has done.
        promoted = timeout(ACTIVE_WAIT_MAX, promoted) => Ok(promoted.ok().flatten()),
        limit = poll_fn(|cx| deadline.poll(cx, true)) => Err(OutboundError::timed_out(&route.label, limit).into()),
        () = poll_fn(|cx| respond.poll_disconnected(cx)) => Err(OutboundRequestError::ClientDisconnected),
    }
}
