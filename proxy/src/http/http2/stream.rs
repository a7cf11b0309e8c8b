//! Adapts HTTP/2 streams to bodies. Sending is limited by flow control and by the memory budget.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::{RecvStream, SendStream};

use super::window::BodyProgress;
use crate::http::{
    body::{BodyError, BodyFrame, ReadBody, WriteBody},
    headers,
    memory::{BudgetedBytes, SendBudget},
};

#[derive(Debug)]
pub(crate) struct Http2RecvBody {
    stream: RecvStream,
    is_read: bool,
    pub(super) progress: Option<BodyProgress>,
}

impl Http2RecvBody {
    pub(crate) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            is_read: false,
            progress: None,
        }
    }
}

impl ReadBody for Http2RecvBody {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        while !self.is_read {
            match ready!(self.stream.poll_data(cx)) {
                Some(data) => {
                    let data = data?;
                    self.progress.iter_mut().for_each(|it| it.record(data.len()));
                    // The caller polls only when it can take more data, so release the window right away.
                    self.stream.flow_control().release_capacity(data.len())?;
                    if !data.is_empty() {
                        return Poll::Ready(Ok(Some(BodyFrame::Data(data))));
                    }
                }
                None => self.is_read = true,
            }
        }
        let trailers = ready!(self.stream.poll_trailers(cx))?;
        let trailers = trailers.map(|trailers| headers::sanitize_trailers(trailers).into());
        Poll::Ready(Ok(trailers.map(BodyFrame::Trailers)))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

pub(crate) struct Http2SendBody {
    pub(super) stream: SendStream<BudgetedBytes>,
    account: Arc<SendBudget>,
    /// Data waiting for flow control window, and whether it ends the stream.
    pending: Option<(Bytes, bool)>,
}

impl Http2SendBody {
    pub(super) fn new(stream: SendStream<BudgetedBytes>, account: Arc<SendBudget>) -> Self {
        Self {
            stream,
            account,
            pending: None,
        }
    }

    fn send(&mut self, data: Bytes, last: bool) -> Result<(), BodyError> {
        Ok(self.stream.send_data(BudgetedBytes::new(data, &self.account), last)?)
    }

    /// Sends pending data as the flow control window opens.
    fn poll_send_pending(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        while let Some((mut data, last)) = self.pending.take() {
            let capacity = self.stream.capacity();
            if capacity == 0 {
                self.pending = Some((data, last));
                ready!(self.stream.poll_capacity(cx)).ok_or(BodyError::Closed)??;
                continue;
            }
            let now = data.split_to(capacity.min(data.len()));
            self.send(now, last && data.is_empty())?;
            if !data.is_empty() {
                self.pending = Some((data, last));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl WriteBody for Http2SendBody {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        ready!(self.poll_send_pending(cx))?;
        self.account.poll_capacity(cx).map(Ok)
    }

    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        match frame {
            BodyFrame::Data(data) => {
                self.stream.reserve_capacity(data.len());
                if self.stream.capacity() >= data.len() {
                    return self.send(data, last);
                }
                self.pending = Some((data, last));
                Ok(())
            }
            BodyFrame::Trailers(trailers) => Ok(self.stream.send_trailers(trailers.headers)?),
        }
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        Ok(self.stream.send_data(BudgetedBytes::default(), true)?)
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.poll_send_pending(cx)
    }
}
