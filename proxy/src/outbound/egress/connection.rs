//! An open connection to a host outside the mesh or to a single pod, and the relay of its bytes.

use std::sync::Arc;

use mesh::{route::RouteEntry, telemetry::ConnectionLog};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tracing::debug;

use crate::{
    http::{
        call::ResponseOutcome,
        http1::{Http1Reader, Http1Writer},
        relay::{RelayStream, TcpTrafficCounters, begin_relay, relay_streams},
    },
    outbound::routing::state::OutboundState,
};

/// Whether a connection to a single pod or an external host is parsed as HTTP or relayed as bytes.
pub(crate) enum HttpOrRelayMode {
    /// Parse and forward each request.
    Http,
    /// Relay opaque bytes over this connection.
    Relay(DirectConnection),
    /// Relay opaque bytes to a backend of this rule.
    Rule(Box<RouteEntry>),
}

/// A byte stream of any kind, with room for the first bytes of a server that speaks first.
pub(crate) type DirectStream = BufReader<Box<dyn RelayStream>>;

/// Enough for a server's greeting. Larger reads bypass the buffer.
const GREETING_BYTES: usize = 2048;

pub(crate) fn new_direct_stream(stream: impl RelayStream + 'static) -> DirectStream {
    BufReader::with_capacity(GREETING_BYTES, Box::new(stream))
}

/// An open connection to a single pod or to a host outside the mesh.
pub(crate) struct DirectConnection {
    pub(crate) io: DirectStream,
    /// Counts relayed bytes.
    pub(crate) flow: Arc<TcpTrafficCounters>,
    /// Keeps the connection registered, for loop detection or as a use of its service. Must be held as long as `io` is
    /// open.
    pub(crate) guard: Box<dyn Send>,
}

impl DirectConnection {
    /// Waits for the server's first bytes without consuming them. Returns `false` if it closes instead. Cancel safe.
    pub(crate) async fn wait_for_server_data(&mut self) -> bool {
        self.io.fill_buf().await.is_ok_and(|first| !first.is_empty())
    }

    /// Relays the client's connection to its end, beginning with the bytes that `reader` holds.
    pub(crate) async fn relay(
        self,
        shared: &OutboundState,
        reader: Http1Reader<impl AsyncRead + Unpin + Send>,
        mut writer: Http1Writer<impl AsyncWrite + Unpin + Send>,
        log: &ConnectionLog,
    ) -> ResponseOutcome {
        if reader.was_reset() {
            begin_relay(self.io.socket());
            return ResponseOutcome::Aborted;
        }
        writer.start_tunnel();
        let idle = shared.settings.load().tunnel_idle;
        let ended = relay_streams(reader.join_with_writer(writer.io_mut()), self.io, idle, &self.flow, log).await;
        drop(self.guard);
        debug!(?ended, "direct connection ended");
        if ended.is_err() {
            return ResponseOutcome::Aborted;
        }
        writer.close().await;
        ResponseOutcome::Complete
    }
}
