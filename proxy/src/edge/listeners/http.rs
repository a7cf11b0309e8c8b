//! Serves a client's HTTP/1 or HTTP/2 connection, with a deadline for every phase.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use http::{Request, StatusCode, Version};
use mesh::{
    net::close::reset_after_delivery,
    runtime::{
        Shutdown, clock,
        handover::{wait_until_retired, wait_until_unused},
    },
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tracing::debug;

use super::{context::ListenerContext, stream::ClientStream};
use crate::{
    edge::{
        body::discard_unread_body, connection::EdgeConnection, request::EdgeHandler, state::EdgeState, tls::ALPN_HTTP2,
    },
    http::{
        body::{ReadBody, ResponseWriter, WriteBody},
        call::{ProxyRequest, RequestHandler, ResponseOutcome},
        deadline::{ActivityReader, ClientTimeouts, ConnectionActivity, ConnectionDeadline, handle_with_deadlines},
        exchange::new_response_head,
        http1::{
            Http1Reader, Http1Writer, serve_http1_connection,
            writer::{Http1RequestInfo, ResponseFraming},
        },
        http2::{Http2RecvBody, Http2Responder, detect_http2_preface, serve_http2_connection},
        memory::FlowControlWindows,
        task_pool::{TaskPool, TaskPoolJob},
    },
};

/// The most request data that one HTTP/2 connection can make the edge buffer, until it has uploaded a large body.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// Time for sending a 408, a GOAWAY or `close_notify` before a connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The task pool of each worker thread, which runs its HTTP/2 requests.
#[derive(Clone)]
pub(super) struct HttpRequestPools(Arc<[Arc<TaskPool<Http2RequestJob>>]>);

impl HttpRequestPools {
    pub(super) fn new(state: &EdgeState) -> Self {
        let runtime = &state.runtime;
        let pools = (0..runtime.workers.count()).map(|_| TaskPool::new("edge-request", runtime.tasks.clone()));
        Self(pools.collect())
    }

    pub(super) fn of_worker(&self, worker: usize) -> &Arc<TaskPool<Http2RequestJob>> {
        &self.0[worker]
    }

    pub(super) fn shrink(&self) {
        self.0.iter().for_each(|pool| pool.shrink());
    }
}

pub(super) struct Http2RequestJob {
    client: Arc<HttpClient>,
    request: Request<Http2RecvBody>,
    reply: Http2Responder,
}

impl TaskPoolJob for Http2RequestJob {
    async fn run(mut self) {
        let (head, mut body) = self.request.into_parts();
        let call = ProxyRequest::from_http2(head);
        if self.client.serve_request(call, &mut body, &mut self.reply).await == ResponseOutcome::Aborted {
            self.reply.abort();
        } else if !body.is_end_stream() {
            Box::pin(discard_unread_body(&mut body)).await;
        }
    }
}

/// One HTTP connection: its request handler under the deadlines.
pub(super) struct HttpClient {
    context: Arc<ListenerContext>,
    handler: EdgeHandler,
    timeouts: ClientTimeouts,
    activity: ConnectionActivity,
    /// Ends the connection after its requests in flight.
    retire: Shutdown,
}

impl RequestHandler for HttpClient {
    async fn handle(
        &self,
        call: ProxyRequest,
        mut body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> ResponseOutcome {
        // Boxed, so that an idle connection does not hold the memory of a request.
        Box::pin(self.serve_request(call, &mut body, respond)).await
    }
}

impl HttpClient {
    async fn serve_request(
        &self,
        call: ProxyRequest,
        body: &mut dyn ReadBody,
        respond: &mut dyn ResponseWriter,
    ) -> ResponseOutcome {
        let _active = self.activity.begin_request();
        let (outcome, missed) = handle_with_deadlines(&self.handler, &self.timeouts, call, body, respond).await;
        if let Some(missed) = missed {
            self.context.metrics.record_timeout(missed);
        }
        outcome
    }

    /// `close` is the signal that closes the connection's port.
    pub(super) fn new(
        context: Arc<ListenerContext>,
        worker: usize,
        connection: EdgeConnection,
        close: &Shutdown,
    ) -> Arc<Self> {
        let retire = close.child();
        let (state, config) = (&context.state, &context.state.config);
        let timeouts = ClientTimeouts {
            head: config.head_timeout,
            body: config.body_timeout,
            write: config.write_timeout,
            idle: config.idle_timeout,
            stream_idle: state.outbound.worker(worker).shared.settings.load().tunnel_idle,
        };
        Arc::new(Self {
            handler: EdgeHandler::new(Arc::clone(state), worker, connection, retire.clone()),
            retire,
            timeouts,
            activity: ConnectionActivity::default(),
            context,
        })
    }

    /// Serves requests until the connection ends.
    pub(super) async fn serve(self: &Arc<Self>, stream: &mut ClientStream, pool: &Arc<TaskPool<Http2RequestJob>>) {
        let is_tls = matches!(stream, ClientStream::Tls { .. });
        // With TLS, only ALPN selects HTTP/2 (RFC 9113, 3.3).
        let negotiated = is_tls.then(|| stream.alpn() == Some(ALPN_HTTP2));
        let outcome = {
            let (activity, (io, write)) = (&self.activity, tokio::io::split(&mut *stream));
            let mut reader = Http1Reader::new(ActivityReader { io, activity });
            let mut deadline = ConnectionDeadline {
                activity,
                first_head: clock::now() + self.timeouts.head,
                head: self.timeouts.head,
                idle: self.timeouts.idle,
                input_begins_request: true,
            };
            let is_http2 = match negotiated {
                Some(is_http2) => Ok(Some(is_http2)),
                None => {
                    let detect = async {
                        tokio::select! {
                            is_http2 = detect_http2_preface(&mut reader) => Some(is_http2),
                            () = wait_until_unused(&self.retire) => None,
                        }
                    };
                    deadline.run(pin!(detect)).await
                }
            };
            match is_http2 {
                Ok(Some(true)) => {
                    deadline.input_begins_request = false;
                    Box::pin(self.serve_http2(reader.join_with_writer(write), deadline, pool)).await;
                    ResponseOutcome::Complete
                }
                Ok(Some(false)) => self.serve_http1(&mut reader, write, deadline).await,
                Ok(None) => ResponseOutcome::Complete,
                Err(missed) => {
                    self.context.metrics.record_timeout(missed);
                    ResponseOutcome::Complete
                }
            }
        };
        if outcome == ResponseOutcome::Aborted {
            Box::pin(reset_after_delivery(stream.tcp())).await;
        } else if is_tls {
            // The client may have disconnected.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, stream.shutdown()).await;
        }
    }

    async fn serve_http1(
        &self,
        reader: &mut Http1Reader<impl AsyncRead + Unpin + Send>,
        write: impl AsyncWrite + Unpin + Send,
        deadline: ConnectionDeadline<'_>,
    ) -> ResponseOutcome {
        let mut writer = Http1Writer::new(write);
        let ended = deadline
            .run(pin!(serve_http1_connection(
                reader,
                &mut writer,
                wait_until_retired(&self.retire),
                self
            )))
            .await;
        let missed = match ended {
            Ok(outcome) => return outcome,
            Err(missed) => missed,
        };
        self.context.metrics.record_timeout(missed);
        if !reader.peek().is_empty() {
            let request = Http1RequestInfo {
                version: Version::HTTP_11,
                method_is_head: false,
                keep_alive: false,
            };
            let head = new_response_head(StatusCode::REQUEST_TIMEOUT);
            writer.write_response_head(&head, ResponseFraming::for_response(&head, true, &request));
            // The connection closes whether or not the client takes it.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, poll_fn(|cx| writer.poll_flush(cx))).await;
        }
        ResponseOutcome::Complete
    }

    async fn serve_http2(
        self: &Arc<Self>,
        io: impl AsyncRead + AsyncWrite + Unpin + Send,
        deadline: ConnectionDeadline<'_>,
        pool: &Arc<TaskPool<Http2RequestJob>>,
    ) {
        let (state, go_away) = (&self.context.state, &self.retire);
        let windows = FlowControlWindows {
            connection: CONNECTION_WINDOW_BYTES,
            can_grow: true,
            ..FlowControlWindows::default()
        };
        let on_request = |request, reply| {
            let client = Arc::clone(self);
            pool.submit(Http2RequestJob { client, request, reply });
        };
        let streams_max = state.config.streams_max;
        let retire = wait_until_retired(go_away);
        let server = serve_http2_connection(io, windows, streams_max, &state.memory, retire, on_request);
        let mut server = pin!(server);
        let mut ended = deadline.run(server.as_mut()).await;
        if let Err(missed) = ended {
            self.context.metrics.record_timeout(missed);
            // A request that crosses the GOAWAY is still served, and the end of the last response may still be buffered.
            go_away.trigger();
            let closing = ConnectionDeadline {
                first_head: clock::now() + CLOSE_TIMEOUT,
                idle: self.timeouts.write,
                ..deadline
            };
            ended = closing.run(server).await;
        }
        if let Ok(Err(error)) = ended {
            debug!(%error, "client connection ended");
        }
    }
}
