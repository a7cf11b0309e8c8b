//! Translates gRPC-Web to gRPC. Browsers cannot read trailers, so gRPC-Web has them as the last frame of the body, and
//! its text form has the whole body in base64.

use std::task::{Context, Poll, ready};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue,
    header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, TE},
};

use crate::http::{
    body::{BodyError, BodyFrame, ReadBody},
    headers::get_header_str,
};

const GRPC: &str = "application/grpc";
const BINARY: &str = "application/grpc-web";
const TEXT: &str = "application/grpc-web-text";
const TRAILERS_FLAG: u8 = 0x80;

/// Splits the content type before a format such as `+proto`, or its parameters.
fn split_content_type(headers: &HeaderMap) -> Option<(&str, &str)> {
    let value = get_header_str(headers, CONTENT_TYPE)?;
    Some(value.split_at(value.find(['+', ';']).unwrap_or(value.len())))
}

/// Changes the content type if it is `from`, and returns whether it was.
fn replace_content_type(headers: &mut HeaderMap, from: &str, to: &str) -> bool {
    let format = split_content_type(headers).filter(|(base, _)| *base == from);
    let Some(Ok(value)) = format.map(|(_, format)| HeaderValue::try_from([to, format].concat())) else {
        return false;
    };
    headers.insert(CONTENT_TYPE, value);
    headers.remove(CONTENT_LENGTH);
    true
}

/// The form in which a gRPC-Web client wants its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GrpcWebEncoding {
    Binary,
    Text,
}

impl GrpcWebEncoding {
    /// Returns `None` unless the request is gRPC-Web.
    pub(super) fn for_request(headers: &HeaderMap) -> Option<Self> {
        match split_content_type(headers)?.0 {
            BINARY if !get_header_str(headers, ACCEPT).is_some_and(|it| it.starts_with(TEXT)) => Some(Self::Binary),
            BINARY | TEXT => Some(Self::Text),
            _ => None,
        }
    }

    /// Translates the headers of a gRPC response. Returns `false` for any other, which must pass unchanged.
    pub(super) fn translate_response(self, headers: &mut HeaderMap) -> bool {
        replace_content_type(headers, GRPC, if self == Self::Text { TEXT } else { BINARY })
    }

    pub(super) fn encode(self, frame: BodyFrame) -> BodyFrame {
        let data = match frame {
            BodyFrame::Data(data) => data,
            BodyFrame::Trailers(trailers) => {
                let lines = trailers
                    .iter()
                    .flat_map(|(name, value)| [name.as_ref(), &b":"[..], value.as_bytes(), b"\r\n"]);
                let lines = lines.collect::<Vec<_>>().concat();
                [&[TRAILERS_FLAG][..], &(lines.len() as u32).to_be_bytes(), &lines]
                    .concat()
                    .into()
            }
        };
        // Each part is padded, or a stream's last bytes would wait for the next message.
        BodyFrame::Data(if self == Self::Text {
            STANDARD.encode(data).into()
        } else {
            data
        })
    }
}

/// A request body that is decoded if it is gRPC-Web text.
pub(crate) struct GrpcWebBody<B> {
    body: B,
    /// The characters of an incomplete group. `None` if the body passes unchanged.
    text: Option<Vec<u8>>,
}

impl<B> GrpcWebBody<B> {
    pub(super) fn unchanged(body: B) -> Self {
        Self { body, text: None }
    }

    /// Makes a gRPC request of a gRPC-Web request.
    pub(crate) fn translate_request(headers: &mut HeaderMap, body: B) -> Self {
        let is_text = replace_content_type(headers, TEXT, GRPC);
        replace_content_type(headers, BINARY, GRPC);
        headers.insert(TE, HeaderValue::from_static("trailers"));
        Self {
            body,
            text: is_text.then(Vec::new),
        }
    }
}

/// Takes the complete groups out of `text`. Padding can follow any message.
fn decode_groups(text: &mut Vec<u8>) -> Result<Bytes, BodyError> {
    let mut data = Vec::new();
    for run in text.as_chunks::<4>().0.split_inclusive(|group| group[3] == b'=') {
        STANDARD
            .decode_vec(run.as_flattened(), &mut data)
            .map_err(std::io::Error::other)?;
    }
    text.drain(..text.len() / 4 * 4);
    Ok(data.into())
}

impl<B: ReadBody> ReadBody for GrpcWebBody<B> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        let Some(text) = &mut self.text else {
            return self.body.poll_frame(cx);
        };
        while text.len() < 4 {
            match ready!(self.body.poll_frame(cx))? {
                Some(BodyFrame::Data(part)) => text.extend(part.iter().filter(|byte| !byte.is_ascii_whitespace())),
                end if text.is_empty() => return Poll::Ready(Ok(end)),
                _ => return Poll::Ready(Err(BodyError::Length)),
            }
        }
        Poll::Ready(Ok(Some(BodyFrame::Data(decode_groups(text)?))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream() && self.text.as_ref().is_none_or(Vec::is_empty)
    }

    fn is_cheap_to_discard(&self) -> bool {
        self.body.is_cheap_to_discard()
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.body.poll_disconnected(cx)
    }

    fn on_write_error(&mut self, error: &BodyError) {
        self.body.on_write_error(error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_decoded_wherever_it_is_split_or_padded() {
        let whole = ["a", "bc", "defg"].map(|it| STANDARD.encode(it)).concat().into_bytes();
        for at in 0..whole.len() {
            let mut text = whole[..at].to_vec();
            let first = decode_groups(&mut text).unwrap();
            text.extend(&whole[at..]);
            assert_eq!([first, decode_groups(&mut text).unwrap()].concat(), b"abcdefg");
        }
        assert!(decode_groups(&mut b"a*cd".to_vec()).is_err());
    }

    #[test]
    fn only_grpc_responses_are_translated() {
        for (sent, expected) in [
            ("application/grpc+json", "application/grpc-web-text+json"),
            (BINARY, BINARY),
            ("text/html", "text/html"),
        ] {
            let mut headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(sent))]);
            assert_eq!(GrpcWebEncoding::Text.translate_response(&mut headers), sent != expected);
            assert_eq!(headers[CONTENT_TYPE], expected);
        }
    }
}
