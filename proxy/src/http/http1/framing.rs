//! Decodes HTTP/1 bodies delimited by length, chunked encoding or connection close. Chunk parsing is strict.
//! Deterministic, no I/O.

use bytes::{Buf, Bytes, BytesMut};

use super::{
    Http1ParseError,
    fields::{self, MessageKind},
};
use crate::http::body::{BodyFrame, Trailers};

/// Maximum length of a chunk size line, including extensions.
const SIZE_LINE_BYTES_MAX: usize = 16 * 1024;
/// Larger sizes overflow in some parsers.
const CHUNK_BYTES_MAX: u64 = (1 << 60) - 1;

/// How a body is delimited, and the decoder's progress through it.
#[derive(Clone, Debug)]
pub(crate) enum BodyFraming {
    /// `Content-Length`, with the number of bytes left.
    Length(u64),
    Chunked(ChunkedState, MessageKind),
    /// The body ends when the connection closes.
    Close,
}

/// Position within a chunked body.
#[derive(Clone, Debug)]
pub(crate) enum ChunkedState {
    /// Expecting a chunk size line.
    Size,
    /// Inside a chunk, with this many bytes left.
    Data(u64),
    /// Expecting the CRLF after a chunk.
    DataEnd,
    /// After the last chunk, at the trailers.
    End,
    /// Trailers that were parsed but not yet returned.
    Trailers(Box<Trailers>),
    Done,
}

/// The result of one decoding step.
#[derive(Debug)]
pub(crate) enum DecodeStep {
    Frame(BodyFrame),
    NeedMore,
    Done,
}

impl BodyFraming {
    pub(crate) fn chunked(side: MessageKind) -> Self {
        Self::Chunked(ChunkedState::Size, side)
    }

    /// Whether the body is complete. Always `false` for a close-delimited body.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self, Self::Length(0) | Self::Chunked(ChunkedState::Done, _))
    }

    /// Decodes and consumes the next frame from `bytes`.
    pub(crate) fn decode(&mut self, bytes: &mut BytesMut) -> Result<DecodeStep, Http1ParseError> {
        let frame = match self {
            Self::Length(0) => return Ok(DecodeStep::Done),
            Self::Length(left) => take_body_data(bytes, left),
            Self::Close => {
                let mut endless = u64::MAX;
                take_body_data(bytes, &mut endless)
            }
            Self::Chunked(chunk, side) => {
                chunk.advance(bytes, *side)?;
                match chunk {
                    ChunkedState::Data(left) => {
                        let frame = take_body_data(bytes, left);
                        // Parse ahead, so that the caller can tell whether this is the last frame.
                        chunk.advance(bytes, *side)?;
                        frame
                    }
                    ChunkedState::Trailers(trailers) => {
                        let trailers = std::mem::take(&mut **trailers);
                        *chunk = ChunkedState::Done;
                        return Ok(DecodeStep::Frame(BodyFrame::Trailers(trailers)));
                    }
                    ChunkedState::Done => return Ok(DecodeStep::Done),
                    _ => None,
                }
            }
        };
        Ok(frame.map_or(DecodeStep::NeedMore, |data| DecodeStep::Frame(BodyFrame::Data(data))))
    }
}

/// Splits off up to `left` bytes and decrements `left`. Returns `None` if `bytes` is empty.
fn take_body_data(bytes: &mut BytesMut, left: &mut u64) -> Option<Bytes> {
    if bytes.is_empty() {
        return None;
    }
    let count = usize::try_from(*left).unwrap_or(usize::MAX).min(bytes.len());
    *left -= count as u64;
    Some(bytes.split_to(count).freeze())
}

impl ChunkedState {
    /// Consumes all available framing, up to the next chunk data.
    fn advance(&mut self, bytes: &mut BytesMut, side: MessageKind) -> Result<(), Http1ParseError> {
        loop {
            *self = match self {
                Self::Data(0) => Self::DataEnd,
                Self::DataEnd => match bytes.first_chunk::<2>() {
                    Some(b"\r\n") => {
                        bytes.advance(2);
                        Self::Size
                    }
                    Some(_) => return Err(Http1ParseError::Chunk),
                    None => return Ok(()),
                },
                Self::Size => match find_line_end(bytes, SIZE_LINE_BYTES_MAX)? {
                    Some(end) => {
                        let size = parse_chunk_size(&bytes[..end])?;
                        bytes.advance(end + 2);
                        if size == 0 { Self::End } else { Self::Data(size) }
                    }
                    None => return Ok(()),
                },
                Self::End if bytes.len() < 2 => return Ok(()),
                Self::End if bytes.starts_with(b"\r\n") => {
                    bytes.advance(2);
                    Self::Done
                }
                Self::End => match fields::parse_trailers(bytes, side)? {
                    Some(trailers) if trailers.is_empty() => Self::Done,
                    Some(trailers) => Self::Trailers(Box::new(trailers)),
                    None => return Ok(()),
                },
                Self::Data(_) | Self::Trailers(_) | Self::Done => return Ok(()),
            }
        }
    }
}

/// Returns the length of the first line without its CRLF, or `None` if it is incomplete.
fn find_line_end(bytes: &[u8], bytes_max: usize) -> Result<Option<usize>, Http1ParseError> {
    match bytes.iter().take(bytes_max).position(|byte| *byte == b'\n') {
        Some(end) if end > 0 && bytes[end - 1] == b'\r' && !bytes[..end - 1].contains(&b'\r') => Ok(Some(end - 1)),
        None if bytes.len() < bytes_max => Ok(None),
        _ => Err(Http1ParseError::Chunk),
    }
}

/// Parses a chunk size line, ignoring extensions.
fn parse_chunk_size(line: &[u8]) -> Result<u64, Http1ParseError> {
    let digits = line.split(|byte| *byte == b';').next().unwrap_or_default();
    let digits = digits.trim_ascii_end();
    if digits.is_empty() || line.contains(&0) {
        return Err(Http1ParseError::Chunk);
    }
    digits.iter().try_fold(0, |size, digit| {
        let digit = char::from(*digit).to_digit(16).ok_or(Http1ParseError::Chunk)?;
        let size = size * 16 + u64::from(digit);
        (size <= CHUNK_BYTES_MAX).then_some(size).ok_or(Http1ParseError::Chunk)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes `text` split at `cut`. Returns the data, the trailer count, whether the body is complete and the number
    /// of bytes left over.
    fn decode_split_body(
        mut framing: BodyFraming,
        text: &[u8],
        cut: usize,
    ) -> Result<(String, usize, bool, usize), Http1ParseError> {
        let (mut data, mut trailers, mut bytes) = (Vec::new(), 0, BytesMut::new());
        for part in [&text[..cut], &text[cut..]] {
            bytes.extend_from_slice(part);
            loop {
                match framing.decode(&mut bytes)? {
                    DecodeStep::Frame(BodyFrame::Data(frame)) => data.extend_from_slice(&frame),
                    DecodeStep::Frame(BodyFrame::Trailers(map)) => trailers += map.len(),
                    DecodeStep::NeedMore | DecodeStep::Done => break,
                }
            }
        }
        let text = String::from_utf8(data).expect("text");
        Ok((text, trailers, framing.is_complete(), bytes.len()))
    }

    #[test]
    fn bodies_decode_identically_at_every_split_point() {
        let long = "3\r\nabc\r\nA;x=y\r\n0123456789\r\n0\r\nx-sum: 1\r\nhost: evil\r\n\r\nNEXT";
        let cases = [
            (BodyFraming::Length(3), "abcNEXT", ("abc", 0, true, 4)),
            (BodyFraming::Length(9), "abc", ("abc", 0, false, 0)),
            (BodyFraming::Close, "abc", ("abc", 0, false, 0)),
            (
                BodyFraming::chunked(MessageKind::Request),
                "0\r\n\r\nNEXT",
                ("", 0, true, 4),
            ),
            (
                BodyFraming::chunked(MessageKind::Request),
                long,
                ("abc0123456789", 1, true, 4),
            ),
        ];
        for (framing, text, (data, trailers, over, rest)) in cases {
            for cut in 0..=text.len() {
                let found = decode_split_body(framing.clone(), text.as_bytes(), cut);
                assert_eq!(
                    found,
                    Ok((data.to_owned(), trailers, over, rest)),
                    "{text:?} cut at {cut}"
                );
            }
        }
    }

    #[test]
    fn body_is_complete_with_last_data_chunk() {
        let (mut framing, mut bytes) = (
            BodyFraming::chunked(MessageKind::Request),
            BytesMut::from("3\r\nabc\r\n0\r\n\r\n"),
        );
        assert!(matches!(
            framing.decode(&mut bytes),
            Ok(DecodeStep::Frame(BodyFrame::Data(_)))
        ));
        assert!(framing.is_complete());
    }

    #[test]
    fn malformed_chunks_are_rejected() {
        for text in [
            "\r\n",
            "3x\r\nabc\r\n",
            "-3\r\nabc\r\n",
            " 3\r\nabc\r\n",
            "0x3\r\nabc\r\n",
            "3\nabc\r\n",
            "3\r\nabcd\r\n",
            "3\r\nabc\n\n0\r\n\r\n",
            "3;\r x\r\nabc\r\n",
            "ffffffffffffffff\r\n",
            "0\r\nx : 1\r\n\r\n",
            "0\r\n\nGET /admin HTTP/1.1\r\n\r\n",
            "0\r\nx: 1\n\r\nGET /admin HTTP/1.1\r\n\r\n",
            "0\r\nx: 1\r\n\nGET /admin HTTP/1.1\r\n\r\n",
        ] {
            for cut in 0..=text.len() {
                assert!(
                    decode_split_body(BodyFraming::chunked(MessageKind::Request), text.as_bytes(), cut).is_err(),
                    "{text:?} cut at {cut}"
                );
            }
        }
        let endless = vec![b'1'; SIZE_LINE_BYTES_MAX];
        assert_eq!(
            decode_split_body(BodyFraming::chunked(MessageKind::Request), &endless, 0),
            Err(Http1ParseError::Chunk)
        );
    }
}
