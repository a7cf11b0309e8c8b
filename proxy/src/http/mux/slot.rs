//! Per-stream state of a mux connection: received frames, flow control windows and wakers.

use std::{
    collections::VecDeque,
    task::{Context, Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use http::response;

use super::{BURST_BYTES_MAX, MuxError, WINDOW_BYTES, bulk::StreamTraffic, window::ReceiveWindow};
use crate::http::{body::BodyFrame, error::ResetCode, memory::HeaderReservation};

/// Queued data frames are coalesced up to this size.
const COALESCE_BYTES_MAX: usize = 4096;

/// The state of one request/response stream.
#[derive(Default)]
pub(super) struct MuxStreamState {
    /// Number of live handles to this stream. The stream is removed when it reaches zero.
    pub(super) handles: u8,
    pub(super) interim: Vec<response::Parts>,
    /// The payload of the final response. Its reader decodes it, so that the headers are still in the cache when they are used.
    pub(super) response: Option<Bytes>,
    /// Whether the final response has arrived, even if it was already taken.
    pub(super) has_response: bool,
    /// Memory reserved for the request headers, on the server side.
    pub(super) header_reservation: Option<HeaderReservation>,
    /// Received frames that are not yet consumed. The first is stored inline to avoid allocating the queue.
    pub(super) first_frame: Option<BodyFrame>,
    pub(super) queued_frames: VecDeque<BodyFrame>,
    /// The peer has ended its side of the stream.
    pub(super) is_recv_closed: bool,
    /// This side has ended its side of the stream.
    pub(super) is_send_closed: bool,
    pub(super) ended: Option<MuxError>,
    /// The application's code, to be sent if this side resets the stream.
    pub(super) reset_code: Option<ResetCode>,
    pub(super) reader: Option<Waker>,
    pub(super) recv_window: ReceiveWindow,
    /// Remaining send window.
    pub(super) send_window: u32,
    /// Bytes that this side may still send in burst frames.
    pub(super) burst_left: u32,
    pub(super) traffic: StreamTraffic,
    pub(super) writer: Option<Waker>,
}

pub(super) fn take_and_wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

pub(super) fn register_waker<T>(waker: &mut Option<Waker>, cx: &Context<'_>) -> Poll<T> {
    if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
        *waker = Some(cx.waker().clone());
    }
    Poll::Pending
}

impl MuxStreamState {
    /// Creates a stream with two handles, one for each direction.
    pub(super) fn new() -> Box<Self> {
        Box::new(Self {
            handles: 2,
            send_window: WINDOW_BYTES,
            burst_left: BURST_BYTES_MAX,
            ..Self::default()
        })
    }

    pub(super) fn push(&mut self, frame: BodyFrame) {
        if self.first_frame.is_none() && self.queued_frames.is_empty() {
            self.first_frame = Some(frame);
        } else {
            self.queued_frames.push_back(frame);
        }
    }

    /// Queues data, coalescing small frames to limit per-frame overhead.
    pub(super) fn push_data(&mut self, data: &[u8]) {
        if let Some(BodyFrame::Data(last)) = self.queued_frames.back_mut()
            && last.len() + data.len() <= COALESCE_BYTES_MAX
        {
            let mut joined = BytesMut::from(std::mem::take(last));
            joined.extend_from_slice(data);
            *last = joined.freeze();
        } else {
            self.push(BodyFrame::Data(Bytes::copy_from_slice(data)));
        }
    }

    pub(super) fn fail_with(&mut self, error: MuxError) {
        self.ended.get_or_insert(error);
        take_and_wake(&mut self.reader);
        take_and_wake(&mut self.writer);
    }

    /// Whether the peer has ended the stream and all frames were consumed.
    pub(super) fn is_end_stream(&self) -> bool {
        self.is_recv_closed && self.first_frame.is_none() && self.queued_frames.is_empty()
    }
}
