//! Why an inbound request got no response from the application, and the local reply for each reason.

use std::{convert::Infallible, future::poll_fn};

use http::StatusCode;
use mesh::{net::dial::DialError, traffic::Reason};

use super::{access::DenialResponse, capacity::OverloadError, liveness::FROZEN_MESSAGE};
use crate::http::{
    body::{BodyError, ReadBody, ResponseWriter, TransferError},
    exchange::ExchangeError,
    http2::Http2SendError,
};

/// Why a request got no complete response from the application.
pub(crate) enum DeliveryError {
    /// Denied by a policy or rate limit.
    Refused(Box<DenialResponse>),
    BadRequest(&'static str),
    /// The application closed its HTTP/2 connection over the size of the request's headers.
    HeadersTooLarge,
    /// The application did not process the request.
    Unprocessed(BodyError),
    /// The upgrade is unsupported or unexpected.
    NoUpgrade(StatusCode, &'static str),
    Overloaded(OverloadError),
    /// The connection to the application failed, so nothing was sent.
    ConnectFailed(DialError),
    /// The application does not react to a new connection, so nothing was sent.
    Frozen,
    /// The application failed before responding.
    NoResponse(BodyError),
    /// The application processed the request, but its response is malformed or too large.
    BadResponse(BodyError),
    /// A drill fails the request with this status.
    Injected(StatusCode),
    ResponseTruncated,
    ClientDisconnected,
}

impl DeliveryError {
    /// Converts a failure to send the application's response headers to the client.
    pub(crate) fn from_unsent_response(error: BodyError) -> Self {
        if error.is_head_too_large() {
            Self::BadResponse(error)
        } else {
            Self::ClientDisconnected
        }
    }

    /// Whether the request is returned unprocessed, so that its client's proxy can send it elsewhere.
    pub(super) fn is_unprocessed(&self) -> bool {
        matches!(
            self,
            Self::Unprocessed(_) | Self::Overloaded(_) | Self::ConnectFailed(_) | Self::Frozen
        )
    }

    /// The status, reason and message of the local reply, if this error has one.
    pub(crate) fn local_reply(&self) -> Option<(StatusCode, Reason, String)> {
        let unavailable = |code, text| (StatusCode::SERVICE_UNAVAILABLE, code, text);
        Some(match self {
            Self::BadRequest(text) => (StatusCode::BAD_REQUEST, Reason::BadRequest, (*text).to_owned()),
            Self::HeadersTooLarge => {
                let text = "request headers are too large for the application; send fewer or shorter headers";
                (
                    StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                    Reason::BadRequest,
                    text.to_owned(),
                )
            }
            Self::NoUpgrade(status, text) => (*status, Reason::NoUpgrade, (*text).to_owned()),
            Self::ConnectFailed(error) => {
                let text = format!("cannot connect to the application: {error}");
                unavailable(Reason::ApplicationDown, text)
            }
            Self::Frozen => unavailable(Reason::ApplicationFrozen, FROZEN_MESSAGE.to_owned()),
            Self::Overloaded(full) => unavailable(Reason::OverCapacity, full.to_string()),
            Self::Unprocessed(error) => {
                let text = format!("the application closed the connection before it read the request: {error}");
                unavailable(Reason::ApplicationClosing, text)
            }
            Self::NoResponse(error) => {
                let text = format!("the application did not respond: {error}");
                (StatusCode::BAD_GATEWAY, Reason::ApplicationBrokeOff, text)
            }
            Self::BadResponse(error) => {
                let text = format!("cannot forward the application's response: {error}");
                (StatusCode::BAD_GATEWAY, Reason::BadResponse, text)
            }
            Self::Refused(_) | Self::Injected(_) | Self::ResponseTruncated | Self::ClientDisconnected => return None,
        })
    }
}

/// Ends a wait when the client disconnects.
pub(super) async fn unless_disconnected<T>(
    wait: impl Future<Output = T>,
    body: &mut impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<T, DeliveryError> {
    tokio::select! {
        biased; // The application gets no request whose client has left.
        () = poll_fn(|cx| body.poll_disconnected(cx)) => Err(DeliveryError::ClientDisconnected),
        () = poll_fn(|cx| respond.poll_disconnected(cx)) => Err(DeliveryError::ClientDisconnected),
        result = wait => Ok(result),
    }
}

impl From<DialError> for DeliveryError {
    fn from(error: DialError) -> Self {
        Self::ConnectFailed(error)
    }
}

impl From<Http2SendError<Self>> for DeliveryError {
    fn from(unsent: Http2SendError<Self>) -> Self {
        match unsent {
            Http2SendError::Connect(error) => error,
            Http2SendError::Send(error) => Self::NoResponse(error.into()),
        }
    }
}

impl From<ExchangeError<Infallible>> for DeliveryError {
    fn from(failed: ExchangeError<Infallible>) -> Self {
        match failed {
            ExchangeError::Client(_) => Self::ClientDisconnected,
            ExchangeError::Upstream(error) if error.is_unprocessed() => Self::Unprocessed(error),
            ExchangeError::Upstream(error) if error.is_malformed() => Self::BadResponse(error),
            ExchangeError::Upstream(error) => Self::NoResponse(error),
            ExchangeError::Stopped(never) => match never {},
        }
    }
}

impl From<TransferError> for DeliveryError {
    fn from(cut: TransferError) -> Self {
        match cut {
            TransferError::Read(_) => Self::ResponseTruncated,
            TransferError::Write(_) => Self::ClientDisconnected,
        }
    }
}
