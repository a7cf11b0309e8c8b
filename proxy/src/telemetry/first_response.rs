//! Judges a TCP connection by its first response, and by whether its port has ever responded.

use std::{sync::Arc, time::Duration};

use mesh::{
    runtime::clock,
    traffic::{AttemptOutcome, Reason},
};

use super::{EdgeMetrics, ProxyTelemetry};
use crate::http::tunnel::{FIRST_MESSAGE_TIME, FirstResponse, FirstResponseWatch};

/// A port that has never responded may only receive, as a log collector's does. A client that leaves it sooner expects
/// no response.
const GIVE_UP_MIN: Duration = Duration::from_millis(1_500);

/// A connection that an application has accepted.
pub(crate) struct AcceptedConnection {
    pub(crate) edge: Arc<EdgeMetrics>,
    pub(crate) port: u16,
    pub(crate) connect_time: Duration,
    pub(crate) has_sent: bool,
    /// The client opens a connection for each call, and has had responses.
    pub(crate) expects_response: bool,
    pub(crate) watch: FirstResponseWatch,
}

impl ProxyTelemetry {
    /// Counts a connection as waiting until something follows its first message, and then in the traffic report.
    pub(crate) async fn record_first_response(&self, connection: AcceptedConnection) -> AttemptOutcome {
        let (edge, port, connect_time) = (&*connection.edge, connection.port, connection.connect_time);
        let responds =
            connection
                .expects_response
                .then_some(true)
                .or(edge.usual.port_responds.lock().get(&port).copied());
        let _waiting = (responds != Some(false)).then(|| self.waiting.table.begin_connection(edge));
        let began = clock::now();
        let (response, waited) = (connection.watch.wait(connection.has_sent).await, began.elapsed());

        let failure = match response {
            FirstResponse::Arrived => {
                edge.usual.port_responds.lock().insert(port, true);
                edge.record_response_start(waited, || true);
                None
            }
            FirstResponse::ServerClosed => connection.expects_response.then_some(Reason::BrokenOff),
            FirstResponse::NoRequest => None,
            FirstResponse::ClientClosed
                if responds.unwrap_or(waited >= GIVE_UP_MIN) && edge.usual.is_abandoned(waited) =>
            {
                Some(Reason::ClientLeft)
            }
            FirstResponse::TimedOut if responds == Some(true) => return AttemptOutcome::Ignored,
            FirstResponse::ClientClosed | FirstResponse::ClientContinued | FirstResponse::TimedOut => {
                edge.usual.port_responds.lock().entry(port).or_insert(false);
                None
            }
        };
        match failure {
            Some(reason) => edge.record_connect_result(Err(reason), connect_time + waited),
            None => edge.record_connect_result(Ok(()), connect_time),
        }
        match response {
            FirstResponse::Arrived => AttemptOutcome::Succeeded,
            FirstResponse::ServerClosed => AttemptOutcome::Rejected,
            // A client that closes its side with its first message may still be reading.
            FirstResponse::ClientClosed if waited > FIRST_MESSAGE_TIME => AttemptOutcome::Abandoned,
            _ => AttemptOutcome::Ignored,
        }
    }
}
