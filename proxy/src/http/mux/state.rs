//! The mux connection state machine: streams, received data and pending output. Does no I/O and spawns no tasks.

mod flow;
mod receive;

use std::{
    collections::HashMap,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use foldhash::fast::FixedState;
use http::{HeaderValue, request, response};

use super::{
    MuxError, MuxVersion, ResetReason,
    frame::{self, MuxFrameHeader, MuxFrameType},
    slot::{MuxStreamState, register_waker, take_and_wake},
    window::BurstWindow,
};
use crate::http::{
    body::BodyFrame,
    buffers::WriteBuffer,
    error::ResetCode,
    keepalive::ConnectionStatus,
    memory::{FlowControlWindows, HeaderBudget, MemoryBudget},
};

/// A request received from the client.
pub(super) struct AcceptedRequest {
    pub(super) stream: u32,
    pub(super) head: request::Parts,
    pub(super) upgrade: Option<HeaderValue>,
    pub(super) is_bodiless: bool,
}

/// What the decoder expects next.
enum FrameDecodeState {
    /// The fixed-size header of the next frame.
    Header,
    /// A payload that must be buffered in full.
    Payload(MuxFrameHeader),
    /// A data payload, which is streamed as it arrives.
    Data { stream: u32, left: usize, is_last: bool },
}

pub(super) struct MuxConnectionState {
    pub(super) version: MuxVersion,
    pub(super) out: WriteBuffer,
    /// Boxed, so that an idle connection keeps no room for streams.
    streams: HashMap<u32, Box<MuxStreamState>, FixedState>,
    /// The highest stream ID opened so far.
    last_stream_id: u32,
    /// Maximum concurrent streams on a server; `None` on a client.
    streams_max: Option<u32>,
    path: FlowControlWindows,
    /// What the peer may send in burst frames.
    burst_window: BurstWindow,
    /// What this side may send in burst frames.
    burst_credit: u32,
    /// Shared with the pool on a client.
    pub(super) status: Arc<ConnectionStatus>,
    memory: MemoryBudget,
    reading: FrameDecodeState,
    partial: Vec<u8>,
    task: Option<Waker>,
    /// The connection task is running or scheduled, so it needs no wakeup.
    pub(super) is_awake: bool,
    pub(super) closed: Option<MuxError>,
    /// The server accepts no new requests.
    pub(super) is_retired: bool,
    /// The client's connection handle was dropped, so no more requests will be sent.
    pub(super) is_orphan: bool,
    abandoned: u32,
    heads: Arc<HeaderBudget>,
}

impl MuxConnectionState {
    pub(super) fn new(
        version: MuxVersion,
        streams_max: Option<u32>,
        path: FlowControlWindows,
        memory: &MemoryBudget,
    ) -> Self {
        let burst_bytes = match version {
            MuxVersion::V1 => 0,
            MuxVersion::V2 => memory.reserve_burst_window(path.round_trip),
        };
        let mut state = Self {
            version,
            out: WriteBuffer::default(),
            streams: HashMap::default(),
            last_stream_id: 0,
            streams_max,
            path,
            burst_window: BurstWindow::new(burst_bytes),
            burst_credit: 0,
            status: Arc::default(),
            memory: memory.clone(),
            reading: FrameDecodeState::Header,
            partial: Vec::new(),
            task: None,
            is_awake: false,
            closed: None,
            is_retired: false,
            is_orphan: false,
            abandoned: 0,
            heads: memory.header_budget(),
        };
        state.refill_burst_window();
        state
    }

    /// Whether no streams are open.
    pub(super) fn is_idle(&self) -> bool {
        self.streams.is_empty()
    }

    /// Marks the connection task as running and registers its waker.
    pub(super) fn register_task(&mut self, cx: &Context<'_>) {
        self.is_awake = true;
        let _: Poll<()> = register_waker(&mut self.task, cx);
    }

    /// Wakes the connection task unless it is already awake.
    pub(super) fn wake_task(&mut self) {
        if !std::mem::replace(&mut self.is_awake, true)
            && let Some(task) = &self.task
        {
            task.wake_by_ref();
        }
    }

    /// Closes the connection and fails all its streams.
    pub(super) fn close(&mut self, error: MuxError) {
        self.closed.get_or_insert(error);
        self.streams.values_mut().for_each(|stream| stream.fail_with(error));
    }

    /// Wakes all readers so that they can recheck the connection's liveness.
    pub(super) fn wake_readers(&mut self) {
        self.streams
            .values_mut()
            .for_each(|stream| take_and_wake(&mut stream.reader));
    }

    fn queue_frame(
        &mut self,
        kind: MuxFrameType,
        is_last: bool,
        stream: u32,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), MuxError> {
        if !frame::write_mux_frame(self.out.bytes(), kind, is_last, stream, fill) {
            return Err(MuxError::HeadTooLarge);
        }
        self.wake_task();
        Ok(())
    }

    fn queue_reset(&mut self, stream: u32, reason: ResetReason, code: Option<ResetCode>) -> Result<(), MuxError> {
        self.queue_frame(MuxFrameType::Reset, true, stream, |out| {
            out.push(reason as u8);
            if let Some(code) = code {
                out.extend(u32::from(code.reason()).to_be_bytes());
            }
        })
    }

    pub(super) fn ping(&mut self) {
        // Cannot fail: the payload is empty.
        let _ = self.queue_frame(MuxFrameType::Ping, false, 0, |_| {});
    }

    /// Stops accepting new requests and notifies the client.
    pub(super) fn retire(&mut self) {
        self.is_retired = true;
        // Cannot fail: the payload is empty.
        let _ = self.queue_frame(MuxFrameType::Retire, false, 0, |_| {});
    }

    /// Opens a stream with a request.
    pub(super) fn open_stream(
        &mut self,
        head: &request::Parts,
        upgrade: Option<&HeaderValue>,
        is_last: bool,
    ) -> Result<u32, MuxError> {
        if let Some(error) = self.closed {
            return Err(error);
        }
        if self.is_retired {
            return Err(MuxError::Refused);
        }
        let version = self.version;
        frame::check_request(version, head, upgrade)?;
        let stream_id = self.last_stream_id.checked_add(1).ok_or(MuxError::Refused)?;
        self.queue_frame(MuxFrameType::Request, is_last, stream_id, |out| {
            frame::write_request(out, version, head, upgrade)
        })?;
        self.last_stream_id = stream_id;
        let mut stream = MuxStreamState::new();
        stream.is_send_closed = is_last;
        self.streams.insert(stream_id, stream);
        Ok(stream_id)
    }

    fn stream(&mut self, stream_id: u32) -> Result<&mut MuxStreamState, MuxError> {
        Ok(self.streams.get_mut(&stream_id).ok_or(MuxError::Closed)?)
    }

    /// Polls for the next informational or final response headers.
    pub(super) fn poll_response(
        &mut self,
        stream_id: u32,
        cx: &Context<'_>,
    ) -> Poll<Result<response::Parts, MuxError>> {
        let stream = self.stream(stream_id)?;
        if !stream.interim.is_empty() {
            return Poll::Ready(Ok(stream.interim.remove(0)));
        }
        match (stream.response.take(), stream.ended) {
            (Some(payload), _) => Poll::Ready(frame::read_response(payload).inspect_err(|error| {
                self.close(*error);
                self.wake_task();
            })),
            (None, Some(error)) => Poll::Ready(Err(error)),
            (None, None) => register_waker(&mut stream.reader, cx),
        }
    }

    /// Polls for the next body frame, and sends credit if it is due.
    pub(super) fn poll_frame(&mut self, stream_id: u32, cx: &Context<'_>) -> Poll<Result<Option<BodyFrame>, MuxError>> {
        let stream = self.streams.get_mut(&stream_id).ok_or(MuxError::Closed)?;
        let frame = stream.first_frame.take().or_else(|| stream.queued_frames.pop_front());
        let Some(frame) = frame else {
            return match (stream.is_recv_closed, stream.ended) {
                (true, _) => Poll::Ready(Ok(None)),
                (false, Some(error)) => Poll::Ready(Err(error)),
                (false, None) => register_waker(&mut stream.reader, cx),
            };
        };
        // The end of a short body needs no accounting.
        if !stream.is_recv_closed || stream.recv_window.reserved() > 0 {
            self.on_consumed(stream_id, frame.data_len());
        }
        Poll::Ready(Ok(Some(frame)))
    }

    /// Whether nothing more can be read from a stream.
    pub(super) fn is_end_stream(&self, stream_id: u32) -> bool {
        self.streams.get(&stream_id).is_none_or(|stream| stream.is_end_stream())
    }

    /// Ready when the stream has been reset or closed.
    pub(super) fn poll_reset(&mut self, stream_id: u32, cx: &Context<'_>) -> Poll<()> {
        match self.stream(stream_id) {
            // Share the writer's waker slot: only the sending side waits for a reset.
            Ok(stream) if stream.ended.is_none() => register_waker(&mut stream.writer, cx),
            _ => Poll::Ready(()),
        }
    }

    /// Sets the code that is sent if the stream is released unfinished.
    pub(super) fn set_reset_code(&mut self, stream_id: u32, code: ResetCode) {
        if self.version == MuxVersion::V2
            && let Ok(stream) = self.stream(stream_id)
        {
            stream.reset_code = Some(code);
        }
    }

    /// Sends response headers or trailers.
    pub(super) fn send_head(
        &mut self,
        stream_id: u32,
        kind: MuxFrameType,
        is_last: bool,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), MuxError> {
        let stream = self.stream(stream_id)?;
        if let Some(error) = stream.ended {
            return Err(error);
        }
        self.queue_frame(kind, is_last, stream_id, fill)?;
        self.stream(stream_id)?.is_send_closed = is_last;
        Ok(())
    }

    /// Releases one handle. The last one removes the stream, and resets it if it is unfinished.
    pub(super) fn release_handle(&mut self, stream_id: u32) {
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        stream.handles -= 1;
        if stream.handles > 0 {
            return;
        }
        let (was_abandoned, code) = (stream.ended.is_some(), stream.reset_code);
        let is_done = stream.is_recv_closed && stream.is_send_closed || was_abandoned;
        self.abandoned = self.abandoned.saturating_sub(u32::from(!was_abandoned));
        if let Some(stream) = self.streams.remove(&stream_id) {
            self.release_flow_control(&stream);
        }
        if !is_done && self.closed.is_none() {
            // Queuing the frame cannot fail: its payload is at most five bytes.
            let _ = self.queue_reset(stream_id, ResetReason::Cancelled, code);
        }
        if (self.is_orphan || self.is_retired) && self.streams.is_empty() {
            self.wake_task();
        }
    }
}
