//! The deadlines around a real HTTP/1 server, over an in-memory connection.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    time::Duration,
};

use http::StatusCode;
use mesh::runtime::clock;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    time::sleep,
};

use super::*;
use crate::http::{
    body::{ReadBody, ResponseWriter},
    call::{ProxyRequest, RequestHandler, ResponseOutcome},
    exchange,
    http1::{Http1Reader, Http1Writer, serve_http1_connection},
};

const SECOND: Duration = Duration::from_secs(1);
const PIPE_BYTES: usize = 4096;
const TIMEOUTS: ClientTimeouts = ClientTimeouts {
    head: Duration::from_secs(10),
    body: Duration::from_secs(20),
    write: Duration::from_secs(30),
    idle: Duration::from_secs(60),
    stream_idle: Duration::from_secs(300),
};

/// Reads the body, then responds: to `/slow` after 100 s, and to `/large` with more than the connection holds.
struct Application;

impl RequestHandler for Application {
    async fn handle(
        &self,
        call: ProxyRequest,
        mut body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> ResponseOutcome {
        while !body.is_end_stream() {
            if poll_fn(|cx| body.poll_frame(cx)).await.is_err() {
                return ResponseOutcome::Aborted;
            }
        }
        let path = call.head.uri.path();
        if path == "/slow" {
            sleep(100 * SECOND).await;
        }
        let text = "x".repeat(if path == "/large" { 2 * PIPE_BYTES } else { 0 });
        let sent = exchange::send_local_reply(respond, exchange::new_response_head(StatusCode::OK), text).await;
        sent.map_or(ResponseOutcome::Aborted, |()| ResponseOutcome::Complete)
    }
}

#[derive(Default)]
struct TimedApplication {
    activity: ConnectionActivity,
    missed: Mutex<Option<(ClientTimeout, tokio::time::Instant)>>,
}

impl RequestHandler for TimedApplication {
    async fn handle(
        &self,
        call: ProxyRequest,
        mut body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> ResponseOutcome {
        let _active = self.activity.begin_request();
        let (outcome, missed) = handle_with_deadlines(&Application, &TIMEOUTS, call, &mut body, respond).await;
        *self.missed.lock() = missed.map(|missed| (missed, clock::now()));
        outcome
    }
}

async fn serve_until_timeout(io: DuplexStream) -> (ClientTimeout, tokio::time::Instant) {
    let application = TimedApplication::default();
    let (activity, (io, write)) = (&application.activity, tokio::io::split(io));
    let mut reader = Http1Reader::new(ActivityReader { io, activity });
    let mut writer = Http1Writer::new(write);
    let deadline = ConnectionDeadline {
        activity,
        first_head: clock::now() + TIMEOUTS.head,
        head: TIMEOUTS.head,
        idle: TIMEOUTS.idle,
        input_begins_request: true,
    };
    let server = serve_http1_connection(&mut reader, &mut writer, pending(), &application);
    let ended = deadline.run(pin!(server)).await;
    let missed = application.missed.lock().take();
    missed.unwrap_or_else(|| (ended.unwrap_err(), clock::now()))
}

/// Sends each text after its pause in seconds, and reads nothing until the server has given up. Returns the missed
/// deadline, the second at which it passed, and the response statuses.
async fn run_client(steps: &[(u32, &str)]) -> (ClientTimeout, u64, Vec<String>) {
    let (mut client, server) = tokio::io::duplex(PIPE_BYTES);
    let began = clock::now();
    let send = async {
        for (pause, text) in steps {
            sleep(*pause * SECOND).await;
            let _ = client.write_all(text.as_bytes()).await; // The server may have closed.
        }
    };
    let ((missed, at), ()) = tokio::join!(serve_until_timeout(server), send);
    let mut received = String::new();
    client.read_to_string(&mut received).await.unwrap();
    let statuses = received.split("HTTP/1.1 ").skip(1).map(|rest| rest[..3].to_owned());
    (missed, (at - began).as_secs(), statuses.collect())
}

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 3072\r\n\r\n";

#[tokio::test(start_paused = true)]
async fn trickled_headers_do_not_extend_their_deadline() {
    assert_eq!(run_client(&[]).await, (ClientTimeout::Head, 10, vec![]));
    let first = run_client(&[(4, "GET"), (4, " /")]).await;
    assert_eq!(first, (ClientTimeout::Head, 10, vec![]));
    let second = run_client(&[(0, GET), (25, "GET"), (8, " /")]).await;
    assert_eq!(second, (ClientTimeout::Head, 35, vec!["200".into()]));
}

#[tokio::test(start_paused = true)]
async fn idle_time_counts_from_the_last_response() {
    let ended = run_client(&[(0, GET), (50, "GET /slow HTTP/1.1\r\nhost: a\r\n\r\n")]).await;
    assert_eq!(ended, (ClientTimeout::Idle, 210, vec!["200".into(); 2]));
}

#[tokio::test(start_paused = true)]
async fn a_trickled_body_gets_408_and_a_steady_one_is_served() {
    let trickled = run_client(&[(0, POST), (8, "a"), (8, "a")]).await;
    assert_eq!(trickled, (ClientTimeout::Body, 20, vec!["408".into()]));
    let part = "a".repeat(1024);
    let steady = run_client(&[(0, POST), (15, &part), (15, &part), (15, &part)]).await;
    assert_eq!(steady, (ClientTimeout::Idle, 105, vec!["200".into()]));
}

#[tokio::test(start_paused = true)]
async fn a_grpc_call_may_pause_between_messages() {
    let head = "POST / HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\ncontent-length: 9\r\n\r\n";
    let (missed, second, _) = run_client(&[(0, head), (200, "a")]).await;
    assert_eq!((missed, second), (ClientTimeout::Body, 500));
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_not_read_times_out() {
    let ended = run_client(&[(0, "GET /large HTTP/1.1\r\nhost: a\r\n\r\n")]).await;
    assert_eq!(ended, (ClientTimeout::Write, 30, vec!["200".into()]));
}
