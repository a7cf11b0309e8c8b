//! The HTTP/2 connections to one server. Opens another when all have reached the server's stream limit, since a request
//! that waits behind long streams may wait forever.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mesh::ops::MetricsRegistry;
use metrics::Counter;
use parking_lot::Mutex;

use super::{Http2Connection, Http2ResponseFuture, Http2SendBody};
use crate::http::call::ProxyRequest;

/// With this many connections, requests wait for a free stream. That is 25,600 streams at the usual limit of 100.
const CONNECTIONS_MAX: usize = 256;
/// How long requests wait for a new connection's stream limit. After that, they are sent on it regardless.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// Counts the requests for which [`Http2ConnectionPool::send`] calls `on_queued`.
pub(crate) fn register_queued_counter(metrics: &MetricsRegistry) -> Counter {
    let help = "requests that waited for a free HTTP/2 stream because no further connection could be opened";
    metrics.counter("isthmus_http2_queued_requests_total", help, &[])
}

/// Why a request was not sent.
#[derive(Debug)]
pub(crate) enum Http2SendError<E> {
    Connect(E),
    Send(h2::Error),
}

/// Connection pool for one HTTP/2 server. Fills the oldest connection first, so that the others become idle. `T`
/// tells the owner which endpoint of the server a connection leads to.
#[derive(Default)]
pub(crate) struct Http2ConnectionPool<T = ()> {
    /// Oldest first. Requests lock it from one thread only.
    connections: Mutex<Vec<Arc<PooledHttp2Connection<T>>>>,
    /// Held while connecting, so that a burst opens only the connections that it needs.
    connecting: tokio::sync::Mutex<()>,
}

struct PooledHttp2Connection<T> {
    connection: Http2Connection,
    endpoint: T,
    /// Whether it was used since the last idle check.
    was_used: AtomicBool,
    is_settings_overdue: AtomicBool,
}

impl<T> PooledHttp2Connection<T> {
    /// A new connection takes one request before its limit is known, which saves that request a round trip.
    fn has_free_stream(&self) -> bool {
        let connection = &self.connection;
        let is_within_limit = |streams| match connection.stream_limit() {
            Some(limit) => streams < limit,
            None => self.is_settings_overdue.load(Ordering::Relaxed),
        };
        let streams = connection.link.requests_in_flight();
        connection.link.is_open() && (streams == 0 || is_within_limit(streams))
    }
}

/// Reserves one stream of a pooled connection until dropped.
pub(crate) struct Http2StreamLease<T>(Arc<PooledHttp2Connection<T>>);

impl<T> Http2StreamLease<T> {
    pub(crate) fn endpoint(&self) -> &T {
        &self.0.endpoint
    }

    fn new(pooled: &Arc<PooledHttp2Connection<T>>) -> Self {
        pooled.connection.link.begin_request();
        pooled.was_used.store(true, Ordering::Relaxed);
        Self(Arc::clone(pooled))
    }
}

impl<T> Drop for Http2StreamLease<T> {
    fn drop(&mut self) {
        self.0.connection.link.end_request();
    }
}

impl<T> Http2ConnectionPool<T> {
    /// Sends the request headers on a connection that has a free stream, and calls `connect` if none has. If no further
    /// connection can be opened, calls `on_queued` and queues the request. Hold the lease until the exchange ends.
    pub(crate) async fn send<E, F: Future<Output = Result<(Http2Connection, T), E>>>(
        &self,
        call: &ProxyRequest,
        end_of_stream: bool,
        connect: impl Fn() -> F,
        on_queued: impl Fn(),
    ) -> Result<(Http2StreamLease<T>, Http2ResponseFuture, Http2SendBody), Http2SendError<E>> {
        let mut retries = 0;
        loop {
            let lease = match self.lease_free_stream() {
                Some(lease) => lease,
                None => Box::pin(self.connect_and_lease(&connect, &on_queued))
                    .await
                    .map_err(Http2SendError::Connect)?,
            };
            // A failure retires the connection. A server that restarts closes all of them.
            match lease.0.connection.send(call, end_of_stream) {
                Ok((response, to)) => return Ok((lease, response, to)),
                Err(error) if (error.is_go_away() || error.is_io()) && retries < CONNECTIONS_MAX || retries == 0 => {
                    retries += 1;
                }
                Err(error) => return Err(Http2SendError::Send(error)),
            }
        }
    }

    fn lease_free_stream(&self) -> Option<Http2StreamLease<T>> {
        let connections = self.connections.lock();
        let free = connections.iter().find(|pooled| pooled.has_free_stream());
        free.map(Http2StreamLease::new)
    }

    fn lease_least_loaded(&self) -> Option<Http2StreamLease<T>> {
        let connections = self.connections.lock();
        let open = connections.iter().filter(|pooled| pooled.connection.link.is_open());
        open.min_by_key(|pooled| pooled.connection.link.requests_in_flight())
            .map(Http2StreamLease::new)
    }

    async fn connect_and_lease<E, F: Future<Output = Result<(Http2Connection, T), E>>>(
        &self,
        connect: &impl Fn() -> F,
        on_queued: &impl Fn(),
    ) -> Result<Http2StreamLease<T>, E> {
        let _connecting = self.connecting.lock().await;
        let newest = self.connections.lock().last().cloned();
        if let Some(newest) = newest.filter(|newest| !newest.is_settings_overdue.load(Ordering::Relaxed)) {
            let waited = tokio::time::timeout(SETTINGS_TIMEOUT, newest.connection.wait_for_settings()).await;
            newest.is_settings_overdue.store(waited.is_err(), Ordering::Relaxed);
        }
        if let Some(lease) = self.lease_free_stream() {
            return Ok(lease);
        }
        let queue = || self.lease_least_loaded().inspect(|_| on_queued());
        let open_count = {
            let mut connections = self.connections.lock();
            connections.retain(|pooled| pooled.connection.link.is_open());
            connections.len()
        };
        if open_count >= CONNECTIONS_MAX
            && let Some(lease) = queue()
        {
            return Ok(lease);
        }
        let (connection, endpoint) = match connect().await {
            Ok(connected) => connected,
            Err(error) => return queue().ok_or(error),
        };
        let pooled = Arc::new(PooledHttp2Connection {
            connection,
            endpoint,
            was_used: AtomicBool::new(true),
            is_settings_overdue: AtomicBool::new(false),
        });
        let lease = Http2StreamLease::new(&pooled);
        self.connections.lock().push(pooled);
        Ok(lease)
    }

    /// Sends no more requests to the endpoints for which `is_avoided` is true. Their open requests finish.
    pub(crate) fn avoid_endpoints(&self, is_avoided: impl Fn(&T) -> bool) {
        self.connections.lock().retain(|pooled| !is_avoided(&pooled.endpoint));
    }

    /// Closes the connections that have not been used since the last call, except the oldest.
    pub(crate) fn close_idle(&self) {
        let mut is_oldest = true;
        self.connections.lock().retain(|pooled| {
            let link = &pooled.connection.link;
            let is_used = pooled.was_used.swap(false, Ordering::Relaxed) || link.requests_in_flight() > 0;
            link.is_open() && (std::mem::take(&mut is_oldest) || is_used)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures_util::future::join_all;
    use mesh::runtime::{ExitPolicy, TaskSupervisor};

    use super::*;
    use crate::http::{
        exchange::PendingResponse,
        http2::open_http2_connection,
        memory::{FlowControlWindows, MemoryBudget},
    };

    /// A server that responds to each request with headers, and never ends the response.
    async fn connect_to_streaming_server(
        tasks: &TaskSupervisor,
        streams_max: u32,
    ) -> Result<(Http2Connection, ()), h2::Error> {
        let (near, far) = tokio::io::duplex(1 << 16);
        tasks.spawn("server", ExitPolicy::Ignore, async move {
            let mut builder = h2::server::Builder::new();
            let handshake = builder
                .max_concurrent_streams(streams_max)
                .handshake::<_, bytes::Bytes>(far);
            let (mut connection, mut streams) = (handshake.await.unwrap(), Vec::new());
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                streams.push(respond.send_response(http::Response::new(()), false));
            }
        });
        let (windows, memory) = (FlowControlWindows::default(), MemoryBudget::default());
        let (connection, drive) = open_http2_connection(near, windows, None, &memory, || {}).await?;
        tasks.spawn("client", ExitPolicy::Ignore, drive);
        Ok((connection, ()))
    }

    fn build_request() -> ProxyRequest {
        let request = http::Request::get("http://pay.shop/").body(()).unwrap();
        ProxyRequest::new(request.into_parts().0, None)
    }

    #[tokio::test(start_paused = true)]
    async fn burst_opens_the_connections_that_it_needs_and_idle_ones_close() {
        let (tasks, pool, call) = (
            TaskSupervisor::default(),
            Http2ConnectionPool::<()>::default(),
            build_request(),
        );
        let open_stream = async || {
            let connect = || connect_to_streaming_server(&tasks, 10);
            let sent = pool.send(&call, true, connect, || panic!("a request was queued")).await;
            let (lease, mut response, to) = sent.unwrap();
            let head = std::future::poll_fn(|cx| response.poll_head(cx)).await.unwrap();
            (lease, head, to)
        };
        let streams = tokio::time::timeout(Duration::from_secs(60), join_all((0..25).map(|_| open_stream()))).await;
        let streams = streams.expect("every request gets its response");
        pool.close_idle();
        pool.close_idle();
        assert_eq!(pool.connections.lock().len(), 3);
        drop(streams);
        pool.close_idle();
        assert_eq!(pool.connections.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_queue_at_the_connection_limit() {
        let (tasks, pool, call) = (
            TaskSupervisor::default(),
            Http2ConnectionPool::<()>::default(),
            build_request(),
        );
        let (queued, mut streams) = (AtomicUsize::new(0), Vec::new());
        for _ in 0..CONNECTIONS_MAX + 2 {
            let on_queued = || {
                queued.fetch_add(1, Ordering::Relaxed);
            };
            let sent = pool.send(&call, true, || connect_to_streaming_server(&tasks, 1), on_queued);
            streams.push(sent.await.unwrap());
        }
        assert_eq!(pool.connections.lock().len(), CONNECTIONS_MAX);
        assert_eq!(queued.into_inner(), 2);
    }
}
