//! The HTTP/2 connections to one external host or pod.

use std::sync::Arc;

use mesh::route::ExternalRoute;
use parking_lot::Mutex;

use super::pods::PodPortKey;
use crate::http::http2;

/// The HTTP/2 connections of one client, with the route or pod that they were opened for. Each is labeled with its endpoint.
#[derive(Default)]
pub(crate) struct ClientHttp2Connections(Mutex<Option<Box<Http2PoolWithRoute>>>);

struct Http2PoolWithRoute {
    route: Option<ExternalRoute>,
    pod: Option<PodPortKey>,
    pool: Arc<http2::Http2ConnectionPool<usize>>,
}

impl ClientHttp2Connections {
    /// Returns the pool for a route or pod, without connections to `tried` endpoints if there are others.
    pub(super) fn get_pool(
        &self,
        route: Option<&ExternalRoute>,
        pod: Option<PodPortKey>,
        tried: &[Option<usize>],
    ) -> Arc<http2::Http2ConnectionPool<usize>> {
        let pool = {
            let mut slot = self.0.lock();
            slot.take_if(|cached| cached.route.as_ref() != route || cached.pod != pod);
            let cached = slot.get_or_insert_with(|| {
                let (route, pool) = (route.cloned(), Arc::default());
                Box::new(Http2PoolWithRoute { route, pod, pool })
            });
            Arc::clone(&cached.pool)
        };
        if !tried.is_empty() && route.is_some_and(|route| route.endpoints.len() > 1) {
            pool.avoid_endpoints(|endpoint| tried.contains(&Some(*endpoint)));
        }
        pool
    }
}
