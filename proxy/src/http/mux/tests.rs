//! Flow control and resets between a client and a server on an in-memory link with delay. Time is paused, so round trips
//! are exact.

use std::{
    future::{pending, poll_fn},
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use bytes::Bytes;
use h2::Reason;
use mesh::runtime::clock;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    sync::mpsc,
    task::JoinSet,
    time::{sleep, sleep_until, timeout},
};

use super::{
    BURST_BYTES_MAX, MuxClientConnection, MuxError, MuxRecvBody, MuxSendBody, MuxVersion, WINDOW_BYTES,
    frame::{FRAME_HEADER_BYTES, MuxFrameHeader, MuxFrameType, write_mux_frame},
    open_mux_connection, serve_mux_connection,
    state::MuxConnectionState,
};
use crate::http::{
    body::{BodyError, BodyFrame, BodyTransfer, ReadBody, ResponseWriter},
    call::ProxyRequest,
    error::ResetCode,
    exchange::{PendingResponse, UpstreamResponseHead},
    keepalive::KeepAliveConfig,
    memory::{FlowControlWindows, MemoryBudget},
};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const FAR: Duration = Duration::from_millis(150);
const NEAR: Duration = Duration::from_millis(2);
const HOUR: Duration = Duration::from_secs(3600);

/// A body of this many bytes.
struct Zeros(usize);

impl ReadBody for Zeros {
    fn poll_frame(&mut self, _cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        static ZEROS: [u8; 20_000] = [0; 20_000];
        let count = self.0.min(ZEROS.len());
        self.0 -= count;
        let frame = (count > 0).then(|| BodyFrame::Data(Bytes::from_static(&ZEROS[..count])));
        Poll::Ready(Ok(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.0 == 0
    }
}

/// Returns whether the whole body was sent.
async fn write_body(to: &mut MuxSendBody, bytes: usize) -> bool {
    let mut body = Zeros(bytes);
    let mut transfer = BodyTransfer::for_body(&body);
    poll_fn(|cx| transfer.poll(&mut body, to, cx)).await.is_ok()
}

/// Reads to the end of the body, or until `limit` is reached. Returns the number of bytes.
async fn read_body(from: &mut MuxRecvBody, limit: usize) -> usize {
    let mut bytes = 0;
    while bytes < limit
        && let Some(frame) = poll_fn(|cx| from.poll_frame(cx)).await.unwrap()
    {
        bytes += frame.data_len();
    }
    bytes
}

/// Everything that was sent in one direction.
type Wire = Arc<Mutex<Vec<u8>>>;

async fn carry(mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>, delay: Duration, wire: Wire) {
    let (sender, mut in_flight) = mpsc::channel(100_000);
    let depart = async {
        let mut buffer = vec![0; 64 * KIB];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            wire.lock().extend_from_slice(&buffer[..count]);
            let packet = (clock::now() + delay, buffer[..count].to_vec());
            sender.try_send(packet).unwrap();
        }
    };
    let arrive = async {
        while let Some((at, bytes)) = in_flight.recv().await {
            sleep_until(at).await;
            to.write_all(&bytes).await.unwrap();
        }
    };
    tokio::join!(depart, arrive);
}

fn list_frame_types(wire: &Wire) -> Vec<MuxFrameType> {
    let (wire, mut at, mut types) = (wire.lock(), 0, Vec::new());
    while let Some(header) = wire[at..].first_chunk() {
        let header = MuxFrameHeader::read(header).unwrap();
        types.push(header.kind);
        at += FRAME_HEADER_BYTES + header.payload_bytes;
    }
    types
}

/// A warm connection to a server that reads the request's body and answers `/N` with N bytes.
struct Link {
    client: MuxClientConnection,
    client_memory: MemoryBudget,
    round_trip: Duration,
    up: Wire,
    down: Wire,
    _tasks: JoinSet<()>,
}

impl Link {
    async fn open(version: MuxVersion, round_trip: Duration) -> Self {
        let ((client_io, near), (far, server_io)) = (duplex(256 * KIB), duplex(256 * KIB));
        let ((near_read, near_write), (far_read, far_write)) = (split(near), split(far));
        let (up, down, mut tasks) = (Wire::default(), Wire::default(), JoinSet::new());
        tasks.spawn(carry(near_read, far_write, round_trip / 2, Arc::clone(&up)));
        tasks.spawn(carry(far_read, near_write, round_trip / 2, Arc::clone(&down)));
        let windows = FlowControlWindows::for_round_trip(round_trip);
        tasks.spawn(async move {
            let (memory, mut handlers) = (MemoryBudget::default(), JoinSet::new());
            let on_request = |head: http::request::Parts, _, mut body: MuxRecvBody, mut reply: MuxSendBody| {
                let bytes: usize = head.uri.path()[1..].parse().unwrap();
                handlers.spawn(async move {
                    read_body(&mut body, usize::MAX).await;
                    let (head, ()) = http::Response::new(()).into_parts();
                    reply.send_head(head, bytes == 0).unwrap();
                    write_body(&mut reply, bytes).await
                });
            };
            let served = serve_mux_connection(server_io, version, windows, 1000, &memory, pending(), on_request);
            served.await.unwrap();
        });
        let keepalive = KeepAliveConfig {
            idle_timeout: HOUR,
            ping_timeout: HOUR,
            close_timeout: HOUR,
        };
        let client_memory = MemoryBudget::default();
        let (client, drive) = open_mux_connection(client_io, version, windows, keepalive, &client_memory, || {});
        tasks.spawn(drive);
        sleep(round_trip).await;
        Self {
            client,
            client_memory,
            round_trip,
            up,
            down,
            _tasks: tasks,
        }
    }

    /// Sends a request and returns the unread body of its response.
    async fn request(&self, upload: usize, download: usize) -> MuxRecvBody {
        let request = http::Request::post(format!("http://pay.shop/{download}"));
        let call = ProxyRequest::new(request.body(()).unwrap().into_parts().0, None);
        let (mut response, mut body) = self.client.send(&call, upload == 0).unwrap();
        assert!(write_body(&mut body, upload).await);
        match poll_fn(|cx| response.poll_head(cx)).await.unwrap() {
            UpstreamResponseHead::Final(_, body) => body,
            UpstreamResponseHead::Informational(head) => panic!("unexpected {}", head.status),
        }
    }

    async fn count_round_trips(&self, upload: usize, download: usize) -> u128 {
        let began = clock::now();
        let exchange = async { read_body(&mut self.request(upload, download).await, usize::MAX).await };
        assert_eq!(timeout(HOUR, exchange).await.expect("the stream is blocked"), download);
        began.elapsed().as_millis() / self.round_trip.as_millis()
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_up_to_a_megabyte_take_one_round_trip() {
    let link = Link::open(MuxVersion::V2, FAR).await;
    for bytes in [40 * KIB, 256 * KIB, MIB, MIB, MIB] {
        assert_eq!(link.count_round_trips(0, bytes).await, 1, "download of {bytes}");
        assert_eq!(link.count_round_trips(bytes, 0).await, 1, "upload of {bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn window_of_a_long_transfer_grows_past_the_default() {
    let link = Link::open(MuxVersion::V2, FAR).await;
    // The default window of 2 MiB would need 16.
    assert!(link.count_round_trips(0, 32 * MIB).await <= 12);
    assert!(link.count_round_trips(32 * MIB, 0).await <= 12);
}

#[tokio::test(start_paused = true)]
async fn small_request_on_a_local_network_needs_no_control_frames() {
    let link = Link::open(MuxVersion::V2, NEAR).await;
    link.count_round_trips(KIB, KIB).await;
    sleep(FAR).await;
    assert_eq!(list_frame_types(&link.up), [MuxFrameType::Request, MuxFrameType::Data]);
    assert_eq!(
        list_frame_types(&link.down),
        [MuxFrameType::Response, MuxFrameType::Data]
    );
}

#[tokio::test(start_paused = true)]
async fn version_1_peer_gets_no_burst_frames_or_burst_credit() {
    let link = Link::open(MuxVersion::V1, FAR).await;
    assert!(link.up.lock().is_empty() && link.down.lock().is_empty());
    assert_eq!(link.count_round_trips(0, 40 * KIB).await, 2);
    link.count_round_trips(MIB, MIB).await;
    sleep(FAR).await;
    for wire in [&link.up, &link.down] {
        assert!(!list_frame_types(wire).contains(&MuxFrameType::Burst));
    }
}

#[tokio::test(start_paused = true)]
async fn unread_responses_do_not_slow_other_streams() {
    let link = Link::open(MuxVersion::V2, FAR).await;
    let mut unread = Vec::new();
    for read_first in [0, 0, 0, 8 * MIB, 8 * MIB] {
        let mut body = link.request(0, 50 * MIB).await;
        read_body(&mut body, read_first).await;
        unread.push(body);
    }
    sleep(10 * FAR).await;
    assert_eq!(link.count_round_trips(0, MIB).await, 1);
}

#[tokio::test(start_paused = true)]
async fn unread_responses_hold_bounded_memory_and_block_nobody() {
    const STREAMS: usize = 500;
    let link = Link::open(MuxVersion::V2, FAR).await;
    let budget = link.client_memory.window_budget(0);
    let unread = futures_util::future::join_all((0..STREAMS).map(|_| link.request(0, 50 * MIB))).await;
    sleep(100 * FAR).await;
    // Beyond the budget: the connection's burst window, and frame headers.
    let limit = STREAMS * WINDOW_BYTES as usize + budget as usize + 2 * MIB + 100 * KIB;
    let buffered = link.down.lock().len();
    assert!(buffered <= limit, "{buffered} bytes are buffered");
    assert_eq!(link.client_memory.window_budget(0), 0);
    assert_eq!(link.count_round_trips(0, KIB).await, 1);
    assert!(link.count_round_trips(0, 256 * KIB).await > 1, "only its own window");
    drop(unread);
    sleep(2 * FAR).await;
    assert_eq!(link.client_memory.window_budget(0), budget);
    assert_eq!(link.count_round_trips(0, MIB).await, 1);
}

#[test]
fn senders_take_turns_at_a_full_connection() {
    struct Sender(usize, Arc<Mutex<Vec<usize>>>);
    impl Wake for Sender {
        fn wake(self: Arc<Self>) {
            self.1.lock().push(self.0);
        }
    }
    let (budget, woken) = (
        MemoryBudget::default().mux_send_budget(),
        Arc::new(Mutex::new(vec![0, 1, 2])),
    );
    let wakers = [0, 1, 2].map(|at| Waker::from(Arc::new(Sender(at, Arc::clone(&woken)))));
    let mut turns = Vec::new();
    for _ in 0..6 {
        let runnable = std::mem::take(&mut *woken.lock());
        for at in runnable {
            while budget.poll_capacity(&mut Context::from_waker(&wakers[at])).is_ready() {
                budget.charge(MIB);
                turns.push(at);
            }
        }
        budget.release_all();
    }
    assert_eq!(turns, [0, 1, 2, 0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn canceled_downloads_return_what_they_borrowed() {
    let link = Link::open(MuxVersion::V2, FAR).await;
    let budget = link.client_memory.window_budget(0);
    for _ in 0..20 {
        drop(link.request(0, 50 * MIB).await);
    }
    sleep(2 * FAR).await;
    assert_eq!(link.client_memory.window_budget(0), budget);
    assert_eq!(link.count_round_trips(0, MIB).await, 1);
}

#[tokio::test(start_paused = true)]
async fn connection_carries_bulk_only_while_a_large_transfer_moves() {
    let link = Link::open(MuxVersion::V2, FAR).await;
    let status = &link.client.link;
    let mut small = link.request(0, 40 * KIB).await;
    read_body(&mut small, usize::MAX).await;
    assert!(!status.carries_bulk());
    let upload = link.request(MIB, 0).await;
    assert!(status.carries_bulk());
    drop(upload);
    assert!(!status.carries_bulk());
    let mut download = link.request(0, 50 * MIB).await;
    read_body(&mut download, MIB).await;
    assert!(status.carries_bulk());
    sleep(Duration::from_secs(5)).await;
    assert!(!status.carries_bulk(), "nobody reads it");
    read_body(&mut download, 8 * MIB).await;
    assert!(status.carries_bulk());
}

#[test]
fn burst_frames_beyond_their_limits_close_the_connection() {
    let feed = |version, round_trip, bytes: usize| {
        let (path, memory) = (FlowControlWindows::for_round_trip(round_trip), MemoryBudget::default());
        let budget = memory.window_budget(0);
        let mut state = MuxConnectionState::new(version, None, path, &memory);
        let (head, ()) = http::Request::new(()).into_parts();
        let stream = state.open_stream(&head, None, true).unwrap();
        let mut frames = Vec::new();
        for chunk in vec![0; bytes].chunks(64 * KIB) {
            write_mux_frame(&mut frames, MuxFrameType::Burst, false, stream, |out| out.extend(chunk));
        }
        let fed = state.feed(&frames, &mut Vec::new());
        drop(state);
        assert_eq!(memory.window_budget(0), budget);
        fed
    };
    let (limit, error) = (BURST_BYTES_MAX as usize, |text| Err(MuxError::Protocol(text)));
    assert_eq!(feed(MuxVersion::V2, FAR, limit), Ok(()));
    assert_eq!(
        feed(MuxVersion::V2, FAR, limit + 1),
        error("burst limit of the stream exceeded")
    );
    assert_eq!(feed(MuxVersion::V2, NEAR, 1), error("burst window exceeded"));
    assert_eq!(feed(MuxVersion::V1, FAR, 1), error("unknown frame type"));
}

/// Returns the state of a client with one open stream, whose ID is 1.
fn build_client_state(version: MuxVersion) -> MuxConnectionState {
    let mut state = MuxConnectionState::new(version, None, FlowControlWindows::default(), &MemoryBudget::default());
    let (head, ()) = http::Request::new(()).into_parts();
    state.open_stream(&head, None, true).unwrap();
    state
}

#[test]
fn malformed_response_closes_the_connection_when_it_is_read() {
    let (mut state, mut frames) = (build_client_state(MuxVersion::V2), Vec::new());
    let (head, ()) = http::Request::new(()).into_parts();
    let other = state.open_stream(&head, None, true).unwrap();
    write_mux_frame(&mut frames, MuxFrameType::Response, true, 1, |out| {
        out.extend([0, 200, 0, 1, b' ', 0, 0]);
    });
    state.feed(&frames, &mut Vec::new()).unwrap();
    let (cx, error) = (
        Context::from_waker(Waker::noop()),
        MuxError::Protocol("malformed header"),
    );
    for stream in [1, other] {
        assert_eq!(state.poll_response(stream, &cx).map_ok(drop), Poll::Ready(Err(error)));
    }
    assert_eq!(state.open_stream(&head, None, true), Err(error));
}

#[test]
fn reset_has_a_code_only_in_version_2() {
    for (version, payload) in [(MuxVersion::V1, &[1][..]), (MuxVersion::V2, &[1, 0, 0, 0, 8])] {
        let mut state = build_client_state(version);
        state.set_reset_code(1, ResetCode::from_peer(Reason::CANCEL));
        state.release_handle(1);
        state.release_handle(1);
        let mut reset = Vec::new();
        write_mux_frame(&mut reset, MuxFrameType::Reset, true, 1, |out| out.extend(payload));
        assert!(state.out.bytes().ends_with(&reset), "{version:?}");
    }
}

#[test]
fn reset_never_makes_a_processed_request_look_refused() {
    let coded = |reason| MuxError::ResetByApplication(ResetCode::from_peer(reason));
    for (version, has_response, payload, expected) in [
        (MuxVersion::V2, false, &[2][..], MuxError::Refused),
        (MuxVersion::V2, true, &[2], MuxError::Reset),
        (MuxVersion::V2, false, &[1, 0, 0, 0, 7], MuxError::Reset),
        (MuxVersion::V2, true, &[1, 0, 0, 0, 7], coded(Reason::INTERNAL_ERROR)),
        (MuxVersion::V2, true, &[1, 0, 0, 0, 8], coded(Reason::CANCEL)),
        (MuxVersion::V2, true, &[1, 0, 8], MuxError::Reset),
        (MuxVersion::V2, true, &[], MuxError::Reset),
        (MuxVersion::V1, true, &[1, 0, 0, 0, 8], MuxError::Reset),
    ] {
        let (mut state, mut frames) = (build_client_state(version), Vec::new());
        if has_response {
            write_mux_frame(&mut frames, MuxFrameType::Response, false, 1, |out| {
                out.extend([0, 200])
            });
        }
        write_mux_frame(&mut frames, MuxFrameType::Reset, true, 1, |out| out.extend(payload));
        state.feed(&frames, &mut Vec::new()).unwrap();
        let ended = state.poll_frame(1, &Context::from_waker(Waker::noop()));
        assert_eq!(
            ended.map_ok(drop),
            Poll::Ready(Err(expected)),
            "{version:?} {payload:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn canceling_the_driver_fails_its_streams() {
    let version = MuxVersion::from_alpn(Some(mesh::identity::ALPN_MUX[0])).unwrap();
    let link = Link::open(version, NEAR).await;
    let mut body = link.request(0, 64 * MIB).await;
    drop(link);
    let failed = async { while poll_fn(|cx| body.poll_frame(cx)).await.is_ok() {} };
    timeout(HOUR, failed).await.unwrap();
}
