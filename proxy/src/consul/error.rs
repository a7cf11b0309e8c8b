//! The errors of Consul's API, which are a status and plain text.

use http::StatusCode;
use thiserror::Error;

pub(super) type ApiResult<T> = Result<T, ApiError>;

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(super) enum ApiError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("unknown {0} ID {1:?}; register it with this proxy first")]
    NotFound(&'static str, String),
    #[error("this route needs the method {0}")]
    Method(&'static str),
    #[error("{0}")]
    Conflict(String),
    #[error("too many blocking queries; raise consul.blocked_max")]
    TooManyQueries,
    /// Not 404, which clients would read as a missing key.
    #[error(
        "this route is not implemented: Isthmus serves only Consul's service discovery; use Consul or etcd for the rest"
    )]
    NotImplemented,
    #[error("this route of Eureka's API is not implemented; see docs/guides/eureka.md for those that are")]
    UnknownEurekaRoute,
    #[error("{0}")]
    Unavailable(String),
}

impl ApiError {
    pub(super) fn invalid(field: &str, problem: impl std::fmt::Display) -> Self {
        Self::Invalid(format!("{field}: {problem}"))
    }

    pub(super) fn refused(reason: &str) -> Self {
        Self::Forbidden(format!("the registry refused the registration: {reason}"))
    }

    pub(super) fn registry_unreachable() -> Self {
        Self::Unavailable(
            "the registry is unreachable or refuses this proxy's certificate; see the proxy's log".to_owned(),
        )
    }

    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::NotFound(..) => StatusCode::NOT_FOUND,
            Self::Method(_) => StatusCode::METHOD_NOT_ALLOWED,
            Self::Conflict(_) => StatusCode::CONFLICT,
            Self::TooManyQueries => StatusCode::TOO_MANY_REQUESTS,
            Self::NotImplemented | Self::UnknownEurekaRoute => StatusCode::NOT_IMPLEMENTED,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}
