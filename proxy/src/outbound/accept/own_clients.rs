//! Takes the connections of the proxy's own clients, in memory. As in Istio, they get mutual TLS, load balancing and
//! failover, but no route rules. They use no quota, and are not counted or traced as the application's.

use std::{
    future::pending,
    sync::{Arc, Weak},
};

use futures_util::future::BoxFuture;
use mesh::{
    net::service_dialer::{ByteStream, ClientProtocol, MeshConnector},
    route::RouteTarget,
    runtime::ExitPolicy,
    telemetry::UNLOGGED,
};

use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::{ProxyRequest, RequestHandler, ResponseOutcome},
        http1::{self, Http1Reader, Http1Writer},
        http2,
        memory::FlowControlWindows,
        relay::RelayPipe,
    },
    outbound::{
        dispatch::tcp_proxy,
        local_reply::OutboundError,
        routing::{own_request::send_without_rules, request_target, sanitize, state::OutboundWorker},
    },
};

const BUFFER_BYTES: usize = 64 * 1024;
const STREAMS_MAX: u32 = 1_000;

/// Weak, because the outbound proxy owns the clients.
pub(crate) struct OwnClientConnector(pub(crate) Weak<OutboundWorker>);

impl MeshConnector for OwnClientConnector {
    fn connect<'a>(&'a self, target: &'a str, protocol: ClientProtocol) -> BoxFuture<'a, Option<Box<dyn ByteStream>>> {
        Box::pin(async move {
            // Never a service that happens to have this name.
            let local = self.0.upgrade().filter(|_| !target.starts_with("localhost:"))?;
            let slot = local.find_route(target).await.ok()?;
            let route = slot.load();
            let is_http = route.target.protocol.is_http();
            if is_http && protocol == ClientProtocol::Tls
                || route
                    .balancer
                    .all_endpoints()
                    .all(|it| it.upstream.endpoint.is_direct())
            {
                return None;
            }
            slot.record_request();
            let ((client, mut stream), shared) = (RelayPipe::pair(BUFFER_BYTES), Arc::clone(&local.shared));
            shared.workers.spawn_on(local.upstream.at, "own-client", || async move {
                if is_http {
                    let target = route.target.clone();
                    drop(route);
                    Box::pin(Arc::new(OwnRequestHandler { local, target }).serve(stream)).await;
                } else {
                    let shared = &local.shared;
                    let relayed = Box::pin(tcp_proxy::connect_and_relay(shared, &mut stream, &route, &UNLOGGED));
                    if let Err(refusal) = relayed.await {
                        tcp_proxy::log_refusal(&local, &refusal, &UNLOGGED);
                    }
                }
            });
            Some(Box::new(client) as Box<dyn ByteStream>)
        })
    }
}

struct OwnRequestHandler {
    local: Arc<OutboundWorker>,
    target: RouteTarget,
}

impl OwnRequestHandler {
    async fn serve(self: Arc<Self>, stream: RelayPipe) {
        let (shared, (read, write)) = (&self.local.shared, tokio::io::split(stream));
        let mut reader = Http1Reader::new(read);
        if !http2::detect_http2_preface(&mut reader).await {
            http1::serve_http1_connection(&mut reader, &mut Http1Writer::new(write), pending(), &*self).await;
            return;
        }
        let on_request = |request: http::Request<_>, mut reply: http2::Http2Responder| {
            let (handler, (head, body)) = (Arc::clone(&self), request.into_parts());
            shared.tasks.spawn("own-request", ExitPolicy::Ignore, async move {
                if handler.handle(ProxyRequest::from_http2(head), body, &mut reply).await == ResponseOutcome::Aborted {
                    reply.abort();
                }
            });
        };
        let (io, windows, stop) = (
            reader.join_with_writer(write),
            FlowControlWindows::default(),
            shared.tasks.shutdown().triggered(),
        );
        // The client reports its own errors.
        let _ = http2::serve_http2_connection(io, windows, STREAMS_MAX, &shared.pool.memory, stop, on_request).await;
    }
}

impl RequestHandler for OwnRequestHandler {
    /// A failure aborts the request. An authorization check would take a local reply for the provider's denial.
    async fn handle(
        &self,
        mut call: ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> ResponseOutcome {
        let sent = async {
            let authority =
                request_target::parse_request_authority(&call.head, false, None).map_err(OutboundError::bad_request)?;
            sanitize::rewrite_for_forwarding(&mut call.head, authority)?;
            send_without_rules(&self.local, &self.target, &mut call, body, respond).await
        };
        Box::pin(sent)
            .await
            .map_or(ResponseOutcome::Aborted, |()| ResponseOutcome::Complete)
    }
}
