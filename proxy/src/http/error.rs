//! Protocol errors of HTTP/1 and of the multiplexing protocol between two proxies.

use h2::Reason;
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

/// The HTTP/2 error code of an aborted response. It never says that the response is complete, as `NO_ERROR` does, or
/// that the request can be repeated, as `REFUSED_STREAM` and `HTTP_1_1_REQUIRED` do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResetCode(Reason);

impl ResetCode {
    pub(crate) const INTERNAL_ERROR: Self = Self(Reason::INTERNAL_ERROR);

    /// Keeps the codes that have a gRPC status of their own and are safe to pass on.
    pub(crate) fn from_peer(reason: Reason) -> Self {
        match reason {
            Reason::CANCEL | Reason::ENHANCE_YOUR_CALM | Reason::INADEQUATE_SECURITY => Self(reason),
            _ => Self::INTERNAL_ERROR,
        }
    }

    pub(crate) fn reason(self) -> Reason {
        self.0
    }
}

/// Whether a read failed because the server did not accept the client's certificate. In TLS 1.3, a client learns that only
/// after its own handshake, when it may already have sent data.
pub(crate) fn is_certificate_rejection(error: &std::io::Error) -> bool {
    use rustls::AlertDescription::{
        BadCertificate, CertificateExpired, CertificateRevoked, CertificateUnknown, UnknownCA,
    };
    matches!(
        error.get_ref().and_then(|inner| inner.downcast_ref()),
        Some(rustls::Error::AlertReceived(
            BadCertificate | CertificateExpired | CertificateRevoked | CertificateUnknown | UnknownCA
        ))
    )
}

/// Why a mux stream or connection ended.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum MuxError {
    /// The peer reset the stream.
    #[error("the peer canceled the request")]
    Reset,
    /// The peer's application reset its HTTP/2 stream during the response.
    #[error("the application reset the stream")]
    ResetByApplication(ResetCode),
    /// The peer did not process the request, so it is safe to retry.
    #[error("the peer refused the request")]
    Refused,
    /// The peer has read no request, so all are safe to retry.
    #[error("it rejected this proxy's certificate; its log has the reason, such as a wrong clock")]
    CertificateRejected,
    #[error("connection lost")]
    Closed,
    /// The message was not sent. The stream and the connection remain usable.
    #[error("header section is too large for the other proxy")]
    HeadTooLarge,
    #[error("protocol error: {0}")]
    Protocol(&'static str),
}
