//! Protocol errors of HTTP/1 and of the multiplexing protocol between two proxies.

use http::StatusCode;
use thiserror::Error;

/// Why an HTTP/1 message was rejected.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum Http1ParseError {
    #[error("malformed HTTP/1 message: {0}")]
    Syntax(httparse::Error),
    #[error("header section is longer than 64 KiB")]
    HeadTooLong,
    #[error("more than 1,000 headers")]
    TooManyHeaders,
    #[error("malformed request target")]
    Target,
    #[error("Content-Length and Transfer-Encoding in one message")]
    AmbiguousFraming,
    /// `Content-Length` is not a plain number, or has different values.
    #[error("malformed Content-Length")]
    Length,
    #[error("Transfer-Encoding other than chunked")]
    Coding,
    #[error("malformed chunk")]
    Chunk,
    #[error("connection closed in the middle of the header section")]
    Truncated,
}

impl Http1ParseError {
    /// The status to return to the client.
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::Syntax(httparse::Error::Version) => StatusCode::HTTP_VERSION_NOT_SUPPORTED,
            Self::HeadTooLong | Self::TooManyHeaders => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            _ => StatusCode::BAD_REQUEST,
        }
    }
}

impl From<httparse::Error> for Http1ParseError {
    fn from(error: httparse::Error) -> Self {
        match error {
            httparse::Error::TooManyHeaders => Self::TooManyHeaders,
            error => Self::Syntax(error),
        }
    }
}

/// Why a mux stream or connection ended.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum MuxError {
    /// The peer reset the stream.
    #[error("the peer canceled the request")]
    Reset,
    /// The peer did not process the request, so it is safe to retry.
    #[error("the peer refused the request")]
    Refused,
    #[error("connection lost")]
    Closed,
    /// The message was not sent. The stream and the connection remain usable.
    #[error("header section is too large for the other proxy")]
    HeadTooLarge,
    /// The request was not sent. The connection remains usable.
    #[error("its proxy can only upgrade GET requests; update that proxy")]
    UpgradeNeedsGet,
    #[error("protocol error: {0}")]
    Protocol(&'static str),
}
