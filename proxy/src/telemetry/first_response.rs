//! Judges a TCP connection by the response to its client's first bytes, because the kernel accepts connections even
//! for a server that hangs. Later silences show nothing: in many protocols the client has the last word.

use std::{sync::Arc, time::Duration};

use mesh::{runtime::clock, traffic::Reason};
use tokio::{sync::mpsc, time::timeout};

use super::{EdgeMetrics, ProxyTelemetry};
use crate::http::tunnel::TunnelActivity;

/// What a client sends within this time of the connection's start is its first message.
const FIRST_MESSAGE_TIME: Duration = Duration::from_millis(100);
/// A port that has never responded may only receive, as a log collector's does. A client that leaves it sooner expects
/// no response.
const GIVE_UP_MIN: Duration = Duration::from_millis(1_500);
/// A client that waits longer has sent a blocking command, or expects no response.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// A connection that an application has accepted.
pub(crate) struct AcceptedConnection {
    pub(crate) edge: Arc<EdgeMetrics>,
    pub(crate) port: u16,
    pub(crate) connect_time: Duration,
    pub(crate) has_sent: bool,
    pub(crate) activity: mpsc::Receiver<TunnelActivity>,
}

impl ProxyTelemetry {
    /// Counts a connection as waiting until something follows its first message, and then in the traffic report.
    pub(crate) async fn record_first_response(&self, mut connection: AcceptedConnection) {
        let (edge, port, connect_time) = (&*connection.edge, connection.port, connection.connect_time);
        let responds = edge.usual.port_responds.lock().get(&port).copied();
        let may_respond = responds != Some(false);
        let (_waiting, began) = (
            may_respond.then(|| self.waiting.table.begin_connection(edge)),
            clock::now(),
        );
        let next = loop {
            let limit = if connection.has_sent {
                WAIT_MAX
            } else {
                FIRST_MESSAGE_TIME
            };
            match timeout(limit, connection.activity.recv()).await {
                Ok(Some(TunnelActivity::ClientSent)) if began.elapsed() < FIRST_MESSAGE_TIME => {
                    connection.has_sent = true
                }
                // A client that gives up may say so first, as those of PostgreSQL and TLS do.
                sent @ Ok(Some(TunnelActivity::ClientSent)) => {
                    break timeout(FIRST_MESSAGE_TIME, connection.activity.recv()).await.or(sent);
                }
                next => break next,
            }
        };

        let waited = began.elapsed();
        match next {
            Ok(Some(TunnelActivity::ServerSent)) => {
                edge.usual.port_responds.lock().insert(port, true);
                edge.record_response_start(waited, || true);
            }
            Ok(Some(TunnelActivity::ServerClosed)) => {}
            _ if !connection.has_sent => {}
            Ok(None) if responds.unwrap_or(waited >= GIVE_UP_MIN) && edge.usual.is_abandoned(waited) => {
                return edge.record_connect_result(Err(Reason::ClientLeft), connect_time + waited);
            }
            // Neither a success nor a failure.
            Err(_) if responds == Some(true) => return,
            _ => {
                edge.usual.port_responds.lock().entry(port).or_insert(false);
            }
        }
        edge.record_connect_result(Ok(()), connect_time);
    }
}
