//! Finds the route that serves in place of a service that is down. A fallback's own fallbacks are not used.

use std::sync::Arc;

use super::{route::OutboundRoute, state::OutboundWorker};

/// Returns the first fallback that is up.
pub(super) async fn find_fallback(local: &OutboundWorker, route: &OutboundRoute) -> Option<Arc<OutboundRoute>> {
    for target in &route.fallbacks {
        let Ok(slot) = local.find_backend_route(target).await else {
            continue;
        };
        slot.record_request();
        let fallback = slot.load();
        if !fallback.is_down {
            return Some(fallback);
        }
    }
    None
}

pub(crate) async fn replace_if_down(local: &OutboundWorker, route: Arc<OutboundRoute>) -> Arc<OutboundRoute> {
    if !route.is_down {
        return route;
    }
    let fallback = Box::pin(find_fallback(local, &route)).await;
    fallback.unwrap_or(route)
}
