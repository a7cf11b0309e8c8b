//! Encodes and decodes mux frames. Deterministic, no I/O.

mod head;

use self::head::HEAD_PAYLOAD_BYTES_MAX;
pub(super) use self::head::{
    check_request, check_response, check_trailers, read_request, read_response, read_status, read_trailers,
    write_request, write_response, write_trailers,
};
use super::{MuxError, PAYLOAD_BYTES_MAX};

pub(super) const FRAME_HEADER_BYTES: usize = 8;
/// Flag in the frame type byte that marks the end of the stream.
const END_STREAM: u8 = 0x80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MuxFrameType {
    Request = 1,
    Response = 2,
    Data = 3,
    Trailers = 4,
    Reset = 5,
    Credit = 6,
    Ping = 7,
    Pong = 8,
    Retire = 9,
    Burst = 10,
}

impl MuxFrameType {
    fn payload_bytes_max(self) -> usize {
        match self {
            Self::Request | Self::Response | Self::Trailers => HEAD_PAYLOAD_BYTES_MAX,
            _ => PAYLOAD_BYTES_MAX,
        }
    }
}

/// The fixed-size header that precedes a frame's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MuxFrameHeader {
    pub(super) kind: MuxFrameType,
    pub(super) is_last: bool,
    pub(super) payload_bytes: usize,
    pub(super) stream: u32,
}

impl MuxFrameHeader {
    pub(super) fn read(bytes: &[u8; FRAME_HEADER_BYTES]) -> Result<Self, MuxError> {
        use MuxFrameType::{Burst, Credit, Data, Ping, Pong, Request, Reset, Response, Retire, Trailers};
        let [kind, a, b, c, stream @ ..] = *bytes;
        let known = [
            Request, Response, Data, Trailers, Reset, Credit, Ping, Pong, Retire, Burst,
        ];
        let at = usize::from(kind & !END_STREAM).wrapping_sub(1);
        let payload_bytes = u32::from_be_bytes([0, a, b, c]) as usize;
        let frame_type = *known.get(at).ok_or(MuxError::Protocol("unknown frame type"))?;
        if payload_bytes > frame_type.payload_bytes_max() {
            return Err(MuxError::Protocol("payload is too long"));
        }
        Ok(Self {
            kind: frame_type,
            is_last: kind & END_STREAM != 0,
            payload_bytes,
            stream: u32::from_be_bytes(stream),
        })
    }
}

/// Appends a frame whose payload is written by `fill`. Returns `false` and writes nothing if the payload is too large.
pub(super) fn write_mux_frame(
    out: &mut Vec<u8>,
    kind: MuxFrameType,
    is_last: bool,
    stream: u32,
    fill: impl FnOnce(&mut Vec<u8>),
) -> bool {
    let begin = out.len();
    let flag = if is_last { END_STREAM } else { 0 };
    out.extend_from_slice(&[kind as u8 | flag, 0, 0, 0]);
    out.extend_from_slice(&stream.to_be_bytes());
    fill(out);
    let payload = out.len() - begin - FRAME_HEADER_BYTES;
    if payload > kind.payload_bytes_max() {
        out.truncate(begin);
        return false;
    }
    #[expect(clippy::cast_possible_truncation, reason = "checked above")]
    out[begin + 1..begin + 4].copy_from_slice(&(payload as u32).to_be_bytes()[1..]);
    true
}
