//! Accepts the connections of one port. Each is pinned to a worker thread, which runs its handshake and then serves it.

use std::{net::SocketAddr, pin::pin, sync::Arc};

use futures_util::future::select;
use mesh::{
    net::listen::{AcceptedConnection, BoundedAcceptor, reset_on_close},
    runtime::Shutdown,
    telemetry::ConnectionLog,
};
use tokio::net::TcpStream;
use tracing::debug;

use super::{
    context::ListenerContext,
    handshake::{EstablishedConnection, establish_connection},
    http::{HttpClient, HttpRequestPools},
    limits::ConnectionPermit,
    metrics::{ConnectionRefusal, REFUSAL_REASONS},
};
use crate::edge::tcp::{NoRouteError, serve_tcp_connection};

pub(super) struct PortAcceptor {
    pub(super) context: Arc<ListenerContext>,
    pub(super) pools: HttpRequestPools,
    /// The port as the Gateway declares it.
    pub(super) port: u16,
    /// Triggered when the Gateway loses the port, or the ingress drains.
    pub(super) close: Shutdown,
}

impl PortAcceptor {
    pub(super) async fn run(self, mut socket: BoundedAcceptor) {
        let acceptor = Arc::new(self);
        while let Some(accepted) = acceptor.close.run_until_triggered(socket.accept()).await {
            acceptor.dispatch(accepted);
        }
    }

    fn dispatch(self: &Arc<Self>, AcceptedConnection { stream, peer, slot }: AcceptedConnection) {
        let permit = match self.context.limits.try_acquire() {
            Ok(permit) => permit,
            Err(refusal) => {
                reset_on_close(&stream);
                return self.record_refusal(peer, refusal, &self.begin_log(peer));
            }
        };
        // Deregister the socket here; the worker registers it with its own reactor.
        let Ok(socket) = stream.into_std() else {
            return;
        };
        let state = &self.context.state;
        let held = (slot, state.clients.drain.guard());
        state.runtime.workers.spawn("edge-client", |worker| {
            let (acceptor, socket) = (Arc::clone(self), TcpStream::from_std(socket));
            async move {
                let _held = held;
                if let Ok(socket) = socket {
                    acceptor.serve(worker, socket, peer, permit).await;
                }
            }
        });
    }

    /// The handshake and the relay are boxed, so that an idle HTTP connection does not hold their memory.
    async fn serve(&self, worker: usize, socket: TcpStream, peer: SocketAddr, mut permit: ConnectionPermit) {
        let (context, state) = (&self.context, &self.context.state);
        let log = self.begin_log(peer);
        let handshake = Box::pin(establish_connection(
            context,
            self.port,
            socket,
            peer,
            &mut permit,
            &log,
        ));
        let established = tokio::time::timeout(state.config.handshake_timeout, handshake).await;
        let EstablishedConnection {
            connection,
            mut stream,
            is_http,
            trust_loss,
        } = match established.unwrap_or(Err(Some(ConnectionRefusal::HandshakeTimeout))) {
            Ok(established) => established,
            Err(Some(refusal)) => return self.record_refusal(peer, refusal, &log),
            Err(None) => return,
        };
        let serving = pin!(async {
            if is_http {
                drop(log);
                let client = HttpClient::new(Arc::clone(context), worker, connection, &self.close);
                client.serve(&mut stream, self.pools.of_worker(worker)).await;
            } else if let Err(NoRouteError) =
                Box::pin(serve_tcp_connection(state, worker, &connection, &mut stream, &log)).await
            {
                self.record_refusal(peer, ConnectionRefusal::NoRoute, &log);
            }
        });
        match trust_loss {
            None => serving.await,
            Some(loss) => _ = select(loss, serving).await,
        }
    }

    fn begin_log(&self, peer: SocketAddr) -> ConnectionLog {
        let client = || Some(SocketAddr::new(peer.ip().to_canonical(), peer.port()));
        let log = self.context.state.runtime.telemetry.log_outbound(client);
        log.update(|record| record.service = format!("unknown:{}", self.port));
        log
    }

    /// Anybody can cause a refusal, so it is counted, but logged only for debugging and in the access log.
    fn record_refusal(&self, peer: SocketAddr, refusal: ConnectionRefusal, log: &ConnectionLog) {
        debug!(port = self.port, %peer, ?refusal, "connection refused");
        self.context.metrics.record_refusal(refusal);
        log.update(|record| record.caller = None);
        log.refuse(REFUSAL_REASONS[refusal as usize], &"");
    }
}
