//! The HTTP connection manager: detects the protocol of a downstream connection, resolves the destination of each request, and
//! hands the request to `dispatch` or `egress`. CONNECT tunnels that carry HTTP re-enter here.

use std::{pin::Pin, sync::Arc};

use http::uri::Authority;
use mesh::{
    route::RouteEntry,
    runtime::handover::{wait_until_retired, wait_until_unused},
    telemetry::ConnectionLog,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tracing::debug;

use super::{
    destination::RequestDestination,
    downstream::{OutboundHandler, OutboundRequestJob},
};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::{ProxyRequest, RequestHandler, ResponseOutcome},
        http1::{self, Http1Reader, Http1Writer},
        http2,
        memory::FlowControlWindows,
        relay::RelayPipe,
        task_pool::TaskPoolJob,
    },
    outbound::{
        dispatch::{
            Dialed, Dispatcher,
            forward::{self, ResolvedRoute},
            host::forward_to_host,
            tcp_proxy,
        },
        egress::{
            connect,
            connection::{DirectConnection, HttpOrRelayMode},
            direct::DirectDestination,
            external::{self, DialedHost},
            passthrough,
        },
        local_reply::{OutboundError, OutboundRequestError},
        routing::{
            context::RequestContext,
            request_target,
            route_action::{self, ConnectionBackend},
            tunnel,
        },
    },
    telemetry::{CountingBody, RequestArrival},
};

/// Maximum concurrent requests on one connection from the application.
const STREAMS_MAX: u32 = 1_000;

/// Buffer size, per direction, of a CONNECT tunnel whose contents are parsed as HTTP.
const INNER_BUFFER_BYTES: usize = 64 * 1024;

/// Serves a connection. If the result is `Aborted`, the caller must reset it.
pub(crate) async fn serve_client<R, W>(
    client: Arc<OutboundHandler>,
    read: R,
    mut writer: Http1Writer<W>,
) -> ResponseOutcome
where
    R: AsyncRead + Unpin + Send,
    W: AsyncWrite + Unpin + Send,
{
    let stop = client.worker.local.shared.accept.clone();
    let mut reader = Http1Reader::new(read);
    if let Some(direct) = &client.direct {
        let log = client.worker.local.shared.telemetry.log_outbound(|| client.peer);
        log.update(|record| record.service = direct.authority().to_string());
        match Box::pin(direct.select_http_or_relay(&client.worker.local, &client.worker.egress, &mut reader)).await {
            Ok(HttpOrRelayMode::Http) => {}
            Ok(HttpOrRelayMode::Rule(entry)) => {
                return Box::pin(relay_by_rule(&client, &entry, reader, writer, &log)).await;
            }
            Ok(HttpOrRelayMode::Relay(connection)) => {
                return Box::pin(connection.relay(&client.worker.local.shared, reader, writer, &log)).await;
            }
            Err(refusal) => {
                tcp_proxy::log_refusal(&client.worker.local, &refusal, &log);
                return ResponseOutcome::Aborted;
            }
        }
    }
    let speaks_http2 = tokio::select! {
        speaks_http2 = http2::detect_http2_preface(&mut reader) => speaks_http2,
        () = wait_until_unused(&stop) => return ResponseOutcome::Complete,
    };
    if !speaks_http2 {
        return http1::serve_http1_connection(&mut reader, &mut writer, wait_until_retired(&stop), &*client).await;
    }
    let on_request = |request, reply| {
        let job = OutboundRequestJob {
            client: Arc::clone(&client),
            request,
            reply,
        };
        client.worker.task_pool.submit(job);
    };
    // The application is on this machine, so the default windows are enough.
    let (windows, memory) = (FlowControlWindows::default(), &client.worker.local.shared.pool.memory);
    let io = reader.join_with_writer(writer.into_io());
    if let Err(error) =
        http2::serve_http2_connection(io, windows, STREAMS_MAX, memory, wait_until_retired(&stop), on_request).await
    {
        debug!(%error, "application connection ended");
    }
    ResponseOutcome::Complete
}

/// Relays a connection to a host that is no service, beginning with the bytes that `reader` holds.
async fn relay_by_rule(
    client: &OutboundHandler,
    entry: &RouteEntry,
    reader: Http1Reader<impl AsyncRead + Unpin + Send>,
    mut writer: Http1Writer<impl AsyncWrite + Unpin + Send>,
    log: &ConnectionLog,
) -> ResponseOutcome {
    let (Some(DirectDestination::Host(host, _)), false) = (&client.direct, reader.was_reset()) else {
        return ResponseOutcome::Aborted;
    };
    let (local, dialed) = (
        &client.worker.local,
        Dialed {
            host,
            http2: &client.http2,
        },
    );
    let dispatcher = Dispatcher {
        dialed: Some(&dialed),
        ..client.worker.dispatcher()
    };
    writer.start_tunnel();
    let relayed = async {
        let backend = route_action::pick_connection_backend(local, entry).await?;
        if matches!(backend, ConnectionBackend::Service(_)) {
            local.shared.charge_tenant()?;
        }
        tcp_proxy::relay_to_backend(dispatcher, &mut reader.join_with_writer(writer.io_mut()), &backend, log).await
    };
    if relayed
        .await
        .inspect_err(|refusal| tcp_proxy::log_refusal(local, refusal, log))
        != Ok(true)
    {
        return ResponseOutcome::Aborted;
    }
    writer.close().await;
    ResponseOutcome::Complete
}

impl RequestHandler for OutboundHandler {
    async fn handle(
        &self,
        mut call: ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> ResponseOutcome {
        let (began, is_tunnel) = (RequestArrival::record_now(&call.head), call.is_tunnel());
        let shared = &self.worker.local.shared;
        let (body, respond) = (
            &mut CountingBody::new(body),
            &mut shared.telemetry.observe_outbound(respond),
        );
        respond.summary.is_plain_http = !call.is_grpc;
        let mut context = RequestContext {
            arrival: Some(began),
            caller: self.caller,
            peer: self.peer,
            ..RequestContext::default()
        };
        let result = self.route_and_send(&mut call, &mut *body, respond, &mut context).await;
        let is_failed = result.is_err();
        let handled = forward::finish_request(shared, result, &call, body, respond, &mut context).await;
        if context.is_unpacked {
            return handled;
        }
        let (request, response) = ((&call, is_tunnel, body.observer.0), (respond.summary, is_failed));
        forward::report_request(shared, began, request, response, &mut context);
        handled
    }
}

impl TaskPoolJob for OutboundRequestJob {
    async fn run(mut self) {
        let (head, body) = self.request.into_parts();
        let call = ProxyRequest::from_http2(head);
        if self.client.handle(call, body, &mut self.reply).await == ResponseOutcome::Aborted {
            self.reply.abort();
        }
    }
}

impl OutboundHandler {
    async fn route_and_send(
        &self,
        call: &mut ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
        context: &mut RequestContext,
    ) -> Result<(), OutboundRequestError> {
        let upstream = self.upstream.as_deref();
        let authority = request_target::parse_request_authority(&call.head, call.is_tunnel(), upstream);
        let authority = authority.map_err(OutboundError::bad_request)?;
        let slot = match self.resolve_destination(call, &authority).await? {
            RequestDestination::Service(slot) => slot,
            RequestDestination::Direct(direct) => {
                return Box::pin(direct.forward_request(self, authority, call, body, respond, context)).await;
            }
        };
        let route = slot.load();
        let resolved = ResolvedRoute { slot, route };
        if call.is_tunnel() && resolved.route.target.protocol.is_http() && upstream.is_none() {
            context.is_unpacked = true;
            let inside = self.for_tunnel(authority.as_str().into(), None);
            return Box::pin(terminate_connect_tunnel(inside, body, respond)).await;
        }
        forward::forward_to_service(
            self.worker.dispatcher(),
            &resolved,
            authority,
            call,
            body,
            respond,
            context,
        )
        .await
    }
}

impl DirectDestination {
    /// Forwards one request or CONNECT tunnel.
    async fn forward_request(
        &self,
        client: &OutboundHandler,
        authority: Authority,
        call: &mut ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
        context: &mut RequestContext,
    ) -> Result<(), OutboundRequestError> {
        if call.is_tunnel() && client.direct.is_some() {
            return Err(OutboundError::bad_request("CONNECT on a connection not addressed to the proxy").into());
        }
        let peer = match self {
            Self::Host(host, port) => {
                context.is_outside = true;
                if call.is_tunnel() {
                    return serve_external_connect(client, (host, *port), body, respond, context).await;
                }
                let (dispatcher, dialed) = (
                    client.worker.dispatcher(),
                    Dialed {
                        host,
                        http2: &client.http2,
                    },
                );
                return forward_to_host(dispatcher, (&dialed, *port), authority, call, body, respond, context).await;
            }
            Self::Pod(_) if call.is_tunnel() => {
                context.is_unpacked = true;
                let inside = client.for_tunnel(self.authority(), Some(self.clone()));
                return Box::pin(terminate_connect_tunnel(inside, body, respond)).await;
            }
            Self::Pod(pod) => {
                let found = client.worker.local.find_route(&pod.authority()).await;
                context.route = found.ok().map(|slot| slot.load());
                passthrough::PassthroughPeer::Pod(pod)
            }
        };

        let egress = &client.worker.egress;
        passthrough::forward_direct_request(egress, &client.http2, &peer, authority, call, body, respond).await
    }
}

/// Serves a CONNECT tunnel to a host outside the mesh. If a routing rule depends on the protocol inside, the tunnel is
/// inspected like a captured connection.
async fn serve_external_connect(
    client: &OutboundHandler,
    (host, port): DialedHost<'_>,
    body: impl ReadBody,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<(), OutboundRequestError> {
    let egress = &client.worker.egress;
    let (target, route) = external::route_external_host(egress, (host, port), None);
    if egress.is_replaced(host, port) || route.as_ref().is_ok_and(|it| it.depends_on_protocol()) {
        context.is_unpacked = true;
        let inside = client.for_tunnel(target.into(), Some(DirectDestination::host(host, port)));
        return terminate_connect_tunnel(inside, body, respond).await;
    }
    let DirectConnection { io, guard: _guard, .. } = connect::connect_external_host(egress, &target, &route?).await?;
    tunnel::accept_and_relay(&egress.shared, io, body, respond).await
}

/// Serves a CONNECT to an HTTP port, as gRPC clients send when `http_proxy` is set. The proxy terminates the tunnel and
/// parses the requests inside, because opaque bytes could forge the client identity header.
async fn terminate_connect_tunnel(
    inner_handler: OutboundHandler,
    client: impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    let shared = Arc::clone(&inner_handler.worker.local.shared);
    let (end, upstream) = RelayPipe::pair(INNER_BUFFER_BYTES);
    let served = serve_tunneled_requests(inner_handler, end);
    let carried = tunnel::accept_and_relay(&shared, upstream, client, respond);
    tokio::join!(served, carried).1
}

/// Serves the requests inside a CONNECT tunnel until it closes. Boxed because the call is recursive.
fn serve_tunneled_requests(client: OutboundHandler, mut stream: RelayPipe) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async move {
        let (read, write) = tokio::io::split(&mut stream);
        // Dropping the stream without a shutdown resets the tunnel.
        if serve_client(Arc::new(client), read, Http1Writer::new(write)).await == ResponseOutcome::Complete {
            let _ = stream.shutdown().await; // Cannot fail in memory.
        }
    })
}
