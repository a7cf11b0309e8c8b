//! Adapts mux streams to the body and response traits.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use http::response;
use parking_lot::{Mutex, MutexGuard};

use super::{
    MuxVersion,
    frame::{self, MuxFrameType},
    state::MuxConnectionState,
};
use crate::http::{
    body::{BodyError, BodyFrame, ReadBody, ResponseWriter, WriteBody},
    error::ResetCode,
    exchange::{PendingResponse, UpstreamResponseHead},
    headers,
    memory::{FlowControlWindows, MemoryBudget, SendBudget},
    original::OriginalHead,
};

/// State shared by a connection's task and its streams.
pub(super) struct SharedMuxConnection {
    /// The lock is never contended, because all tasks that take it run on one thread.
    state: Mutex<MuxConnectionState>,
    pub(super) account: Arc<SendBudget>,
}

impl SharedMuxConnection {
    /// `streams_max` is the stream limit of a server; `None` creates a client.
    pub(super) fn new(
        version: MuxVersion,
        streams_max: Option<u32>,
        path: FlowControlWindows,
        memory: &MemoryBudget,
    ) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(MuxConnectionState::new(version, streams_max, path, memory)),
            account: memory.mux_send_budget(),
        })
    }

    pub(super) fn lock_state(&self) -> MutexGuard<'_, MuxConnectionState> {
        self.state.lock()
    }
}

/// A counted reference to a stream. Released on drop.
pub(super) struct MuxStreamHandle {
    shared: Arc<SharedMuxConnection>,
    stream_id: u32,
}

impl MuxStreamHandle {
    /// Creates a stream handle without incrementing the stream's handle count, which must already include it.
    pub(super) fn new(shared: &Arc<SharedMuxConnection>, stream_id: u32) -> Self {
        Self {
            shared: Arc::clone(shared),
            stream_id,
        }
    }
}

impl Drop for MuxStreamHandle {
    fn drop(&mut self) {
        self.shared.lock_state().release_handle(self.stream_id);
    }
}

pub(crate) struct MuxResponseFuture(pub(super) Option<MuxStreamHandle>);

impl PendingResponse for MuxResponseFuture {
    type Body = MuxRecvBody;

    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<UpstreamResponseHead<MuxRecvBody>, BodyError>> {
        let handle = self.0.as_ref().ok_or(BodyError::Closed)?;
        let mut state = handle.shared.lock_state();
        let head = ready!(state.poll_response(handle.stream_id, cx))?;
        let has_ended = state.is_end_stream(handle.stream_id);
        drop(state);
        if headers::is_interim_status(head.status) {
            return Poll::Ready(Ok(UpstreamResponseHead::Informational(head)));
        }
        let handle = self.0.take().ok_or(BodyError::Closed)?;
        Poll::Ready(Ok(UpstreamResponseHead::Final(head, MuxRecvBody { handle, has_ended })))
    }
}

pub(crate) struct MuxRecvBody {
    pub(super) handle: MuxStreamHandle,
    /// The whole body has been read. Saves looking up the stream.
    pub(super) has_ended: bool,
}

impl ReadBody for MuxRecvBody {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        let mut state = self.handle.shared.lock_state();
        let frame = ready!(state.poll_frame(self.handle.stream_id, cx))?;
        self.has_ended = state.is_end_stream(self.handle.stream_id);
        Poll::Ready(Ok(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || self.handle.shared.lock_state().is_end_stream(self.handle.stream_id)
    }
}

/// The sending side of a stream: a request body on a client, a whole response on a server.
pub(crate) struct MuxSendBody {
    handle: MuxStreamHandle,
    /// Data waiting for flow control window, and whether it ends the stream.
    pending: Option<(Bytes, bool)>,
}

impl MuxSendBody {
    pub(super) fn new(handle: MuxStreamHandle) -> Self {
        Self { handle, pending: None }
    }

    fn send(&self, data: &[u8], is_last: bool) -> Result<(), BodyError> {
        let MuxStreamHandle { shared, stream_id } = &self.handle;
        shared.account.charge(data.len());
        Ok(shared.lock_state().send_data(*stream_id, data, is_last)?)
    }

    fn poll_send_pending(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        while self.pending.is_some() {
            let window = ready!(self.handle.shared.lock_state().poll_window(self.handle.stream_id, cx))?;
            if let Some((mut data, is_last)) = self.pending.take() {
                let length = window.min(data.len());
                self.send(&data[..length], is_last && length == data.len())?;
                data.advance(length);
                self.pending = (!data.is_empty()).then_some((data, is_last));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl WriteBody for MuxSendBody {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        ready!(self.poll_send_pending(cx))?;
        self.handle.shared.account.poll_capacity(cx).map(Ok)
    }

    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        match frame {
            BodyFrame::Data(data) => {
                self.pending = Some((data, last));
                // Whatever does not fit the window is sent by the next `poll_ready` or `poll_flush`.
                let mut cx = Context::from_waker(std::task::Waker::noop());
                match self.poll_send_pending(&mut cx) {
                    Poll::Ready(sent) => sent,
                    Poll::Pending => Ok(()),
                }
            }
            BodyFrame::Trailers(trailers) => {
                let mut state = self.handle.shared.lock_state();
                let version = state.version;
                frame::check_trailers(version, &trailers)?;
                let fill = |out: &mut Vec<u8>| frame::write_trailers(out, version, &trailers);
                Ok(state.send_head(self.handle.stream_id, MuxFrameType::Trailers, true, fill)?)
            }
        }
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        self.send(&[], true)
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.poll_send_pending(cx)
    }
}

impl ResponseWriter for MuxSendBody {
    fn send_informational(&mut self, head: response::Parts) -> Result<(), BodyError> {
        match self.send_head(head, false) {
            // The final response does not depend on this one.
            Err(error) if error.is_head_too_large() => Ok(()),
            queued => queued,
        }
    }

    fn send_head(&mut self, mut head: response::Parts, end_of_stream: bool) -> Result<(), BodyError> {
        let mut state = self.handle.shared.lock_state();
        let version = state.version;
        frame::check_response(version, &head)?;
        let fill = |out: &mut Vec<u8>| frame::write_response(out, version, &head);
        state.send_head(self.handle.stream_id, MuxFrameType::Response, end_of_stream, fill)?;
        OriginalHead::recycle(&mut head.extensions);
        Ok(())
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.handle.shared.lock_state().poll_reset(self.handle.stream_id, cx)
    }

    fn set_reset_code(&mut self, code: ResetCode) {
        let MuxStreamHandle { shared, stream_id } = &self.handle;
        shared.lock_state().set_reset_code(*stream_id, code);
    }
}
