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
        let ports = &edge.usual.ports;
        let history = ports.lock().get(&port).copied().unwrap_or_default();
        let responds = connection.expects_response || history.has_responded;
        let may_respond = responds || !history.only_receives();
        let _waiting = may_respond.then(|| self.waiting.table.begin_connection(edge));
        let began = clock::now();
        let (response, waited) = (connection.watch.wait(connection.has_sent).await, began.elapsed());

        let has_left_late = response == FirstResponse::ClientClosed && waited >= GIVE_UP_MIN;
        let failure = match response {
            FirstResponse::Arrived => {
                ports.lock().entry(port).or_default().has_responded = true;
                edge.record_response_start(waited, || true);
                None
            }
            FirstResponse::ServerClosed => connection.expects_response.then_some(Reason::BrokenOff),
            FirstResponse::NoRequest => None,
            FirstResponse::ClientClosed
                if (responds || may_respond && has_left_late) && edge.usual.is_abandoned(waited) =>
            {
                Some(Reason::ClientLeft)
            }
            FirstResponse::TimedOut if responds => return AttemptOutcome::Ignored,
            FirstResponse::ClientClosed | FirstResponse::ClientContinued | FirstResponse::TimedOut => {
                ports.lock().entry(port).or_default().record_unanswered(has_left_late);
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
