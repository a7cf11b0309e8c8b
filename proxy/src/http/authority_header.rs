//! Overwrites `:authority` in the bytes that an HTTP/2 client sends. On a Unix socket, gRPC's C core and Java send the
//! socket's path, and Envoy sends its cluster's name, such as `outbound|8081||limits`. `h2` resets such streams.
//!
//! The value becomes as many plain letters as it had bytes, so no length changes and nothing is buffered. A Huffman
//! coded value gets shorter. The server's HPACK table then keeps more old entries than the client's, which is harmless,
//! because indexes count from the newest. Invalid input is left for `h2` to reject.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, ReadBuf};

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
const AUTHORITY: &[u8] = b":authority";
/// The position of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: u8 = 1;
/// Marks a Huffman coded string, or an integer that continues.
const HIGH_BIT: u8 = 0x80;

pub(crate) struct AuthorityRewritingReader<R>(R, AuthorityRewriter);

impl<R> AuthorityRewritingReader<R> {
    pub(crate) fn new(reader: R) -> Self {
        Self(reader, AuthorityRewriter::default())
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for AuthorityRewritingReader<R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(cx, buf))?;
        self.1.rewrite(&mut buf.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

/// Follows the frames of one connection.
#[derive(Default)]
pub(crate) struct AuthorityRewriter {
    preface_read: usize,
    frame_header: [u8; FRAME_HEADER_BYTES],
    frame_read: usize,
    padding: usize,
    field: FieldState,
}

impl AuthorityRewriter {
    pub(crate) fn rewrite(&mut self, bytes: &mut [u8]) {
        let preface = bytes.len().min(PREFACE_BYTES - self.preface_read);
        self.preface_read += preface;
        for byte in &mut bytes[preface..] {
            match self.frame_read.checked_sub(FRAME_HEADER_BYTES) {
                None => self.frame_header[self.frame_read] = *byte,
                Some(offset) => self.rewrite_payload(offset, byte),
            }
            self.frame_read += 1;
            if self.frame_read == FRAME_HEADER_BYTES + self.payload_bytes() {
                (self.frame_read, self.padding) = (0, 0);
            }
        }
    }

    fn payload_bytes(&self) -> usize {
        let [high, middle, low, ..] = self.frame_header;
        u32::from_be_bytes([0, high, middle, low]) as usize
    }

    fn rewrite_payload(&mut self, offset: usize, byte: &mut u8) {
        let [_, _, _, kind, flags, ..] = self.frame_header;
        let has_flag = |flag: u8| kind == HEADERS && flags & flag != 0;
        if offset == 0 && has_flag(PADDED) {
            self.padding = usize::from(*byte);
        }
        let start = usize::from(has_flag(PADDED)) + PRIORITY_BYTES * usize::from(has_flag(PRIORITY));
        if matches!(kind, HEADERS | CONTINUATION) && offset >= start && offset + self.padding < self.payload_bytes() {
            self.field = self.field.advance(byte);
        }
    }
}

/// What the next byte of a header block is (RFC 7541, sections 5 and 6).
#[derive(Clone, Copy, Default)]
enum FieldState {
    #[default]
    Start,
    LongIndex {
        has_value: bool,
    },
    Length(FieldPart),
    LongLength {
        part: FieldPart,
        length: usize,
        scale: usize,
    },
    Text {
        part: FieldPart,
        left: usize,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldPart {
    /// A name that matches `:authority` so far.
    AuthorityName,
    AuthorityValue,
    OtherName,
    OtherValue,
}

impl FieldState {
    fn advance(self, byte: &mut u8) -> Self {
        use FieldPart::{AuthorityName, AuthorityValue, OtherName, OtherValue};
        let (has_high_bit, low_bits) = (*byte & HIGH_BIT != 0, usize::from(*byte & !HIGH_BIT));
        match self {
            Self::Start => Self::start_field(*byte),
            Self::LongIndex { .. } if has_high_bit => self,
            Self::LongIndex { has_value: true } => Self::Length(OtherValue),
            Self::LongIndex { has_value: false } => Self::Start,
            Self::Length(AuthorityName) if usize::from(*byte) != AUTHORITY.len() => {
                Self::Length(OtherName).advance(byte)
            }
            Self::Length(part) => {
                if part == AuthorityValue {
                    *byte &= !HIGH_BIT;
                }
                match low_bits {
                    length @ 0x7f => Self::LongLength { part, length, scale: 1 },
                    length => Self::expect_text(part, length),
                }
            }
            Self::LongLength { part, length, scale } => {
                let length = length.saturating_add(low_bits.saturating_mul(scale));
                let scale = scale.saturating_mul(128);
                match has_high_bit {
                    true => Self::LongLength { part, length, scale },
                    false => Self::expect_text(part, length),
                }
            }
            Self::Text { mut part, left } => {
                match part {
                    AuthorityName if *byte != AUTHORITY[AUTHORITY.len() - left] => part = OtherName,
                    AuthorityValue => *byte = b'a',
                    _ => {}
                }
                Self::expect_text(part, left - 1)
            }
        }
    }

    fn start_field(byte: u8) -> Self {
        let (mask, has_value) = match byte.leading_zeros() {
            0 => (0x7f, false), // indexed field
            1 => (0x3f, true),  // literal that enters the table
            2 => (0x1f, false), // table size update
            _ => (0x0f, true),  // other literals
        };
        match byte & mask {
            index if index == mask => Self::LongIndex { has_value },
            _ if !has_value => Self::Start,
            0 => Self::Length(FieldPart::AuthorityName),
            AUTHORITY_INDEX => Self::Length(FieldPart::AuthorityValue),
            _ => Self::Length(FieldPart::OtherValue),
        }
    }

    fn expect_text(part: FieldPart, left: usize) -> Self {
        match part {
            _ if left > 0 => Self::Text { part, left },
            FieldPart::AuthorityName => Self::Length(FieldPart::AuthorityValue),
            FieldPart::OtherName => Self::Length(FieldPart::OtherValue),
            FieldPart::AuthorityValue | FieldPart::OtherValue => Self::Start,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [
            &[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, 1][..],
            payload,
        ]
        .concat()
    }

    /// A header block that is split over two frames, after data and with padding that look like the header.
    fn build_connection(block: &[u8], split: usize) -> Vec<u8> {
        let first = [&b"\x03\x41\x01/\0\0"[..], &block[..split], b"\x41\x01/"].concat();
        [
            vec![1; PREFACE_BYTES],
            build_frame(4, 0, b""),
            build_frame(0, 0, b"\x41\x01/"),
            build_frame(HEADERS, PADDED | PRIORITY, &first),
            build_frame(CONTINUATION, 4, &block[split..]),
        ]
        .concat()
    }

    #[test]
    fn only_the_authority_changes_wherever_the_input_is_split() {
        let long = |letter: u8| [&b"\x01\x7f\x03"[..], &[letter; 130][..]].concat();
        let others = b"\x3f\xe1\x1f\x83\x44\x02/x\x0f\x10\x01/\x40\x0a:authoritx\x01/\0\x02te\0".as_slice();
        for (sent, expected) in [
            (
                b"\x40\x0a:authority\x05b%2Fc".to_vec(),
                b"\x40\x0a:authority\x05aaaaa".to_vec(),
            ),
            (b"\x41\x04/b/c".to_vec(), b"\x41\x04aaaa".to_vec()),
            (b"\x41\x82\x62\x3f".to_vec(), b"\x41\x02aa".to_vec()),
            (long(b'/'), long(b'a')),
        ] {
            let [sent, expected] = [sent, expected].map(|field| [others, field.as_slice(), others].concat());
            for split in 1..sent.len() {
                let (mut bytes, mut rewriter) = (build_connection(&sent, split), AuthorityRewriter::default());
                bytes.chunks_mut(split).for_each(|chunk| rewriter.rewrite(chunk));
                assert_eq!(bytes, build_connection(&expected, split), "split at {split}");
            }
        }
    }
}
