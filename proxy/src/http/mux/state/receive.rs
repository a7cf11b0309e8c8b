//! Decodes received frames and applies them to the connection's streams.

use std::borrow::Cow;

use bytes::Bytes;

use super::{
    AcceptedRequest, FrameDecodeState, MuxConnectionState,
    flow::{CONNECTION_STREAM_ID, add_credit, payload_length},
};
use crate::http::{
    body::BodyFrame,
    error::ResetCode,
    exchange::INFORMATIONAL_MAX,
    headers,
    mux::{
        MuxError, MuxVersion, ResetReason,
        frame::{self, FRAME_HEADER_BYTES, MuxFrameHeader, MuxFrameType},
        slot::{MuxStreamState, take_and_wake},
    },
};

/// Maximum net count of canceled requests (rapid reset defense). The connection is then retired and not closed, because
/// the requests of many clients share it.
const ABANDONED_MAX: u32 = 1_000;
/// With this much pending output, skip the pong: the data itself shows liveness.
const SKIP_PONG_BYTES: usize = 64 * 1024;

impl MuxConnectionState {
    /// Decodes bytes read from the connection. New requests are appended to `accepted`.
    pub(in crate::http::mux) fn feed(
        &mut self,
        mut bytes: &[u8],
        accepted: &mut Vec<AcceptedRequest>,
    ) -> Result<(), MuxError> {
        while !bytes.is_empty() {
            match self.reading {
                FrameDecodeState::Data { stream, left, is_last } => {
                    let (now, later) = bytes.split_at(left.min(bytes.len()));
                    self.on_data(stream, now, is_last && now.len() == left)?;
                    self.reading = match left - now.len() {
                        0 => FrameDecodeState::Header,
                        left => FrameDecodeState::Data { stream, left, is_last },
                    };
                    bytes = later;
                }
                FrameDecodeState::Header => {
                    let Some(prefix) = self.accumulate_bytes(&mut bytes, FRAME_HEADER_BYTES) else {
                        break;
                    };
                    let prefix = prefix.first_chunk().ok_or(MuxError::Protocol("frame is truncated"))?;
                    let mut prefix = MuxFrameHeader::read(prefix)?;
                    if prefix.kind == MuxFrameType::Burst {
                        self.on_burst(prefix)?;
                        prefix.kind = MuxFrameType::Data;
                    }
                    match (prefix.kind, prefix.payload_bytes) {
                        (MuxFrameType::Data, 0) => self.on_data(prefix.stream, &[], prefix.is_last)?,
                        (MuxFrameType::Data, left) => {
                            let (stream, is_last) = (prefix.stream, prefix.is_last);
                            self.reading = FrameDecodeState::Data { stream, left, is_last };
                        }
                        (_, 0) => self.on_frame(prefix, Bytes::new(), accepted)?,
                        _ => self.reading = FrameDecodeState::Payload(prefix),
                    }
                }
                FrameDecodeState::Payload(prefix) => {
                    let Some(payload) = self.accumulate_bytes(&mut bytes, prefix.payload_bytes) else {
                        break;
                    };
                    self.reading = FrameDecodeState::Header;
                    self.on_frame(prefix, payload.into_owned().into(), accepted)?;
                }
            }
        }
        Ok(())
    }

    /// Consumes input until `count` bytes have accumulated, and then returns them.
    fn accumulate_bytes<'a>(&mut self, bytes: &mut &'a [u8], count: usize) -> Option<Cow<'a, [u8]>> {
        let missing = count - self.partial.len();
        let (now, later) = bytes.split_at(missing.min(bytes.len()));
        *bytes = later;
        if self.partial.is_empty() && now.len() == count {
            return Some(Cow::Borrowed(now));
        }
        self.partial.extend_from_slice(now);
        (self.partial.len() == count).then(|| Cow::Owned(std::mem::take(&mut self.partial)))
    }

    fn on_data(&mut self, stream: u32, data: &[u8], is_last: bool) -> Result<(), MuxError> {
        if data.is_empty() && !is_last {
            return Err(MuxError::Protocol("empty data frame"));
        }
        // Data may still arrive for a stream that this side has reset.
        let Some(stream) = self.streams.get_mut(&stream) else {
            return Ok(());
        };
        if stream.is_recv_closed {
            return Err(MuxError::Protocol("data after the end of the stream"));
        }
        let length = payload_length(data.len());
        stream.recv_window.receive(length)?;
        if stream.traffic.record(length) {
            self.status.begin_bulk_stream();
        }
        if !data.is_empty() {
            stream.push_data(data);
        }
        stream.is_recv_closed = is_last;
        take_and_wake(&mut stream.reader);
        Ok(())
    }

    fn on_frame(
        &mut self,
        prefix: MuxFrameHeader,
        payload: Bytes,
        accepted: &mut Vec<AcceptedRequest>,
    ) -> Result<(), MuxError> {
        match prefix.kind {
            MuxFrameType::Request => return self.on_request(prefix, payload, accepted),
            MuxFrameType::Ping if self.out.len() > SKIP_PONG_BYTES => return Ok(()),
            MuxFrameType::Ping => return self.queue_frame(MuxFrameType::Pong, false, 0, |_| {}),
            MuxFrameType::Pong | MuxFrameType::Data | MuxFrameType::Burst => return Ok(()),
            MuxFrameType::Credit if prefix.stream == CONNECTION_STREAM_ID && self.version == MuxVersion::V2 => {
                return self.on_burst_credit(&payload);
            }
            MuxFrameType::Retire => {
                self.is_retired = true;
                return Ok(());
            }
            MuxFrameType::Response | MuxFrameType::Trailers | MuxFrameType::Reset | MuxFrameType::Credit => {}
        }
        let Some(stream) = self.streams.get_mut(&prefix.stream) else {
            return Ok(());
        };
        if matches!(prefix.kind, MuxFrameType::Response | MuxFrameType::Trailers) && stream.is_recv_closed {
            return Err(MuxError::Protocol("frame after end of stream"));
        }
        match prefix.kind {
            MuxFrameType::Response if self.streams_max.is_some() || stream.has_response => {
                return Err(MuxError::Protocol("unexpected response"));
            }
            MuxFrameType::Response => {
                if !headers::is_interim_status(frame::read_status(&payload)?) {
                    stream.response = Some(payload);
                    stream.has_response = true;
                    stream.is_recv_closed = prefix.is_last;
                } else if prefix.is_last {
                    return Err(MuxError::Protocol("stream ended with an informational response"));
                } else if stream.interim.len() < INFORMATIONAL_MAX {
                    stream.interim.push(frame::read_response(payload)?);
                }
            }
            MuxFrameType::Trailers => {
                stream.push(BodyFrame::Trailers(frame::read_trailers(payload)?));
                stream.is_recv_closed = true;
            }
            MuxFrameType::Reset => {
                stream.fail_with(read_reset(self.version, &payload, stream.has_response));
                self.abandoned = self.abandoned.saturating_add(1);
                return Ok(());
            }
            _ => {
                add_credit(&mut stream.send_window, &payload)?;
                take_and_wake(&mut stream.writer);
                return Ok(());
            }
        }
        take_and_wake(&mut stream.reader);
        Ok(())
    }

    fn on_request(
        &mut self,
        prefix: MuxFrameHeader,
        payload: Bytes,
        accepted: &mut Vec<AcceptedRequest>,
    ) -> Result<(), MuxError> {
        let streams_max = self
            .streams_max
            .ok_or(MuxError::Protocol("request received from the server"))?;
        if prefix.stream <= self.last_stream_id {
            return Err(MuxError::Protocol("streams are out of order"));
        }
        self.last_stream_id = prefix.stream;
        if self.abandoned > ABANDONED_MAX && !self.is_retired {
            self.retire();
        }
        let can_accept = !self.is_retired && self.streams.len() < streams_max as usize;
        if !can_accept {
            return self.queue_reset(prefix.stream, ResetReason::Refused, None);
        }
        let (head, upgrade) = frame::read_request(payload)?;
        let head_bytes = prefix.payload_bytes + head.headers.len() * headers::HEADER_OVERHEAD_BYTES;
        let Some(reservation) = self.heads.try_reserve(head_bytes) else {
            return self.queue_reset(prefix.stream, ResetReason::Refused, None);
        };
        let mut stream = MuxStreamState::new();
        stream.is_recv_closed = prefix.is_last;
        stream.header_reservation = Some(reservation);
        self.streams.insert(prefix.stream, stream);
        accepted.push(AcceptedRequest {
            stream: prefix.stream,
            head,
            upgrade,
            is_bodiless: prefix.is_last,
        });
        Ok(())
    }
}

/// Decodes the payload of a reset. Only a request without a response can be refused, and only a response has a code.
fn read_reset(version: MuxVersion, payload: &[u8], has_response: bool) -> MuxError {
    match payload.split_first() {
        Some((&reason, _)) if !has_response && reason == ResetReason::Refused as u8 => MuxError::Refused,
        Some((_, rest)) if has_response && version == MuxVersion::V2 => {
            let code = rest.first_chunk().map(|code| u32::from_be_bytes(*code));
            code.map_or(MuxError::Reset, |code| {
                MuxError::ResetByApplication(ResetCode::from_peer(code.into()))
            })
        }
        _ => MuxError::Reset,
    }
}
