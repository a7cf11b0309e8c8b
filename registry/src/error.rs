//! Maps every registry error to a gRPC code, message and retry hint. Internal causes stay in the log. There is no
//! catch-all arm, so each new error must be classified here.

use std::time::Duration;

pub(crate) use mesh::net::grpc::is_retryable_status;
use mesh::{
    identity::SpiffeId,
    model::WireError,
    net::grpc::{RETRY_HEADER, RefusalReason},
    ops::format_error_chain,
};
use thiserror::Error;
use tonic::{Code, Status, metadata::MetadataValue};
use tracing::warn;

use self::RetryHint::{Later, Never, ReadFirst};
use crate::{
    federation::PeerJoinError,
    identity::{
        authority::{AuthorityError, attest::AttestationError, oidc::OidcError, pods::PodAuthError},
        authz::MethodAuthzError,
    },
    registration::RegistrationError,
    store::{
        catalog::CommandRejection,
        raft::{membership::MembershipError, propose::ProposeError},
    },
};

/// The limits that are rates, for which a client waits on the same connection.
pub(crate) const CALL_RATE: &str = "calls per second";
pub(crate) const ATTACH_RATE: &str = "attachments per second";

/// Why a registry API call failed.
#[derive(Debug, Error)]
pub(crate) enum RegistryApiError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Refused(#[from] CommandRejection),
    #[error(transparent)]
    Field(#[from] WireError),
    /// An agent tried to register something that it does not own.
    #[error(transparent)]
    RegistrationDenied(#[from] RegistrationError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// Peering failed. Includes the cause, usually a wrong address or certificate.
    #[error("{}", format_error_chain(.0))]
    Peering(Box<PeerJoinError>),
    /// The caller's certificate is not of the kind that the call needs.
    #[error("{} is not allowed to do this; it needs {needs}", caller.as_ref().map_or("a caller without a certificate", SpiffeId::as_str))]
    NotAllowed {
        caller: Option<SpiffeId>,
        needs: &'static str,
    },
    /// The caller's role may not call this method.
    #[error(transparent)]
    MethodDenied(#[from] MethodAuthzError),
    /// A tenant's operator asked for something beyond its tenant.
    #[error("{0}")]
    OutsideTenant(String),
    /// The caller exceeded a per-caller limit.
    #[error("{bound} {what} is the maximum for one caller ({setting}); try again in {wait:?}")]
    Limited {
        what: &'static str,
        bound: u32,
        /// The configuration key for the limit.
        setting: &'static str,
        wait: Duration,
    },
    #[error("{0} is revoked; use another name, or see `isthmus revoke list`")]
    Revoked(String),
    /// A token is malformed or of the wrong kind.
    #[error("token: {0}")]
    Token(String),
    /// An OpenID Connect token is refused or required.
    #[error(transparent)]
    Oidc(#[from] OidcError),
    /// Kubernetes did not authenticate the pod's token.
    #[error("pod token: {0}")]
    Pods(#[from] PodAuthError),
    /// Holds "no region is" or "region eu is not".
    #[error("{0} evacuated, so there is nothing to undo; isthmus drill list shows what is running")]
    NotEvacuated(String),
    #[error("{what} {id:?} not found; {hint}")]
    NotFound {
        what: &'static str,
        id: String,
        /// A hint on how to list the valid names.
        hint: &'static str,
    },
    /// No such record, but one has a similar name.
    #[error("{what} {id:?} not found; did you mean {nearest:?}?")]
    Mistyped {
        what: &'static str,
        id: String,
        nearest: String,
    },
    /// A failover drill could not move the traffic of these services, each listed with the reason.
    #[error(
        "CAPACITY_CHECK_FAILED: traffic cannot leave region {region} for {}; fix the cause, or use --force",
        services.join(", ")
    )]
    Capacity { region: String, services: Vec<String> },
    /// The node is at one of its concurrency limits.
    #[error("this node has its maximum of {bound} {what}; use another node or try again in {wait:?}")]
    Busy {
        what: &'static str,
        bound: usize,
        wait: Duration,
    },
    /// The stream's lease expired or was taken over by another stream.
    #[error("lease of {0} expired, or another process took it; attach again")]
    LeaseGone(String),
    #[error("no heartbeat for {0:?}; attach again")]
    HeartbeatTimeout(Duration),
    #[error("this node is stopping; use another one")]
    Stopping,
    #[error("this node cannot reach a majority of the registry's nodes; use another one")]
    CutOff,
    #[error("the restore has not reached the peers yet; try again in a minute")]
    Restoring,
    /// This node's copy of the Kubernetes pods is stale, and another node's is not.
    #[error("this node cannot watch the cluster's pods; use another one")]
    StalePods,
    /// A joining node is too old for the region's feature level.
    #[error(
        "this binary supports feature level {level}, but the region is at {region}; use the version that the \
         region's nodes run"
    )]
    OutdatedNode { level: u32, region: u32 },
    /// The region's feature level is too low for a method. Clients fall back as they do with an older registry.
    #[error(
        "{method} needs feature level {needs}, but the region is at {level}; upgrade all of its registry nodes first"
    )]
    Unsupported {
        method: &'static str,
        needs: u32,
        level: u32,
    },
    /// The catalog is not initialized yet, because the node is still catching up.
    #[error("this node has no catalog yet; use another one or try again later")]
    Empty,
    /// The caller may not obtain this identity.
    #[error(transparent)]
    Denied(#[from] AttestationError),
    /// Signing a certificate failed; the cause is in the log.
    #[error("cannot issue the certificate: {0}")]
    Authority(String),
    /// The catalog returned an unexpected reply, probably because the leader runs a newer version.
    #[error("unexpected result from the catalog; run the same version on all nodes")]
    Unexpected,
}

/// Tells the client whether to retry.
#[derive(Clone, Copy)]
enum RetryHint {
    /// The same call may succeed soon, here or on another node.
    Later,
    /// The outcome is unknown: read before trying again.
    ReadFirst,
    /// Retrying will not help until something changes.
    Never,
}

impl RegistryApiError {
    fn reason(&self) -> RefusalReason {
        match self {
            Self::Limited { what, .. } | Self::Busy { what, .. } if [CALL_RATE, ATTACH_RATE].contains(what) => {
                RefusalReason::RateLimited
            }
            _ => RefusalReason::Other,
        }
    }

    fn classify(&self) -> (Code, RetryHint) {
        match self {
            Self::Propose(error) => classify_propose_error(error),
            Self::Refused(refusal) => classify_rejection(refusal),
            Self::Field(_) | Self::Token(_) => (Code::InvalidArgument, Never),
            Self::Pods(PodAuthError::Refused(_)) => (Code::Unauthenticated, Never),
            Self::Pods(PodAuthError::Away(_)) => (Code::Unavailable, Later),
            Self::RegistrationDenied(turned) => match turned {
                RegistrationError::Anonymous => (Code::Unauthenticated, Never),
                RegistrationError::NotAllowed { .. } => (Code::PermissionDenied, Never),
                RegistrationError::Field(_) => (Code::InvalidArgument, Never),
            },
            Self::Membership(error) => classify_membership_error(error),
            Self::Peering(error) => classify_peering_error(error),
            Self::Capacity { .. } | Self::OutdatedNode { .. } => (Code::FailedPrecondition, Never),
            Self::NotAllowed { caller: None, .. } => (Code::Unauthenticated, Never),
            Self::NotAllowed { caller: Some(_), .. } | Self::Denied(_) => (Code::PermissionDenied, Never),
            Self::MethodDenied(MethodAuthzError::Unknown(_)) | Self::Unsupported { .. } => (Code::Unimplemented, Never),
            Self::MethodDenied(MethodAuthzError::NotYours { caller: None, .. }) => (Code::Unauthenticated, Never),
            Self::MethodDenied(MethodAuthzError::NotYours { caller: Some(_), .. }) => (Code::PermissionDenied, Never),

            Self::NotFound { .. } | Self::Mistyped { .. } | Self::NotEvacuated(_) => (Code::NotFound, Never),
            Self::Limited { .. } | Self::Busy { .. } => (Code::ResourceExhausted, Later),
            Self::MethodDenied(MethodAuthzError::Tenant { .. }) | Self::OutsideTenant(_) => {
                (Code::PermissionDenied, Never)
            }
            Self::Oidc(error) if error.is_temporary() => (Code::Unavailable, Later),
            Self::Oidc(_) | Self::Revoked(_) => (Code::PermissionDenied, Never),
            Self::LeaseGone(_) => (Code::Aborted, Later),
            Self::HeartbeatTimeout(_) => (Code::DeadlineExceeded, Later),
            Self::Stopping | Self::CutOff | Self::Restoring | Self::StalePods | Self::Empty => {
                (Code::Unavailable, Later)
            }
            Self::Authority(_) | Self::Unexpected => (Code::Internal, Never),
        }
    }
}

fn classify_propose_error(error: &ProposeError) -> (Code, RetryHint) {
    match error {
        ProposeError::NoLeader { .. } | ProposeError::Stopped => (Code::Unavailable, Later),
        ProposeError::Level { .. } => (Code::FailedPrecondition, Never),
        ProposeError::Full { .. } => (Code::ResourceExhausted, Later),
        ProposeError::TooLarge { .. } => (Code::InvalidArgument, Never),
        ProposeError::DiskFull { .. } => (Code::ResourceExhausted, Never),
        ProposeError::Unknown { .. } => (Code::DeadlineExceeded, ReadFirst),
        ProposeError::Removed => (Code::Unavailable, Never),
    }
}

fn classify_membership_error(error: &MembershipError) -> (Code, RetryHint) {
    match error {
        MembershipError::NotFound { .. } => (Code::NotFound, Never),
        MembershipError::Initialised { .. }
        | MembershipError::InUse { .. }
        | MembershipError::LastVoter { .. }
        | MembershipError::QuorumLost { .. }
        | MembershipError::NotCaughtUp { .. } => (Code::FailedPrecondition, Never),
        MembershipError::Busy => (Code::Aborted, Later),
        MembershipError::Unknown { .. } => (Code::DeadlineExceeded, ReadFirst),
        MembershipError::Unavailable(error) => classify_propose_error(error),
    }
}

fn classify_peering_error(error: &PeerJoinError) -> (Code, RetryHint) {
    match error {
        PeerJoinError::Token(_) | PeerJoinError::Anchors(_) => (Code::InvalidArgument, Never),
        PeerJoinError::Refused(_) | PeerJoinError::Impostor { .. } | PeerJoinError::Denied { retry: false, .. } => {
            (Code::FailedPrecondition, Never)
        }
        PeerJoinError::Unreachable { .. } | PeerJoinError::Denied { retry: true, .. } => (Code::Unavailable, Later),
        // The token is used up, so the next attempt needs a new token.
        PeerJoinError::Commit { .. } => (Code::Aborted, Never),
    }
}

fn classify_rejection(refusal: &CommandRejection) -> (Code, RetryHint) {
    match refusal {
        CommandRejection::StaleLease(_) => (Code::Aborted, Later),
        CommandRejection::NotFound { .. } => (Code::NotFound, Never),
        CommandRejection::Token(_) => (Code::Unauthenticated, Never),
        CommandRejection::Conflict(_) | CommandRejection::Initialised => (Code::FailedPrecondition, Never),
        CommandRejection::Quota { .. } => (Code::ResourceExhausted, Never),
        CommandRejection::NotOwner { .. } => (Code::FailedPrecondition, Never),
    }
}

impl From<AuthorityError> for RegistryApiError {
    fn from(error: AuthorityError) -> Self {
        Self::Authority(error.to_string())
    }
}

impl From<RegistryApiError> for Status {
    fn from(error: RegistryApiError) -> Self {
        let (code, retry) = error.classify();
        let mut status = Self::new(code, error.to_string());
        if code == Code::Internal {
            warn!(error = &error as &dyn std::error::Error, "call failed");
        }
        let retry = match retry {
            Later => "later",
            ReadFirst => "read-first",
            Never => "never",
        };
        let hint = MetadataValue::from_static(retry);
        status.metadata_mut().insert(RETRY_HEADER, hint);
        error.reason().add_to(status)
    }
}

/// Converts a parse error into an API error that names the field.
pub(crate) fn check_parsed_field<T, E: ToString>(
    name: &'static str,
    parsed: Result<T, E>,
) -> Result<T, RegistryApiError> {
    parsed.map_err(|error| WireError::new(name, error).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_have_a_reason_and_the_texts_that_released_proxies_match() {
        for (what, is_rate) in [(CALL_RATE, true), (ATTACH_RATE, true), ("agent streams", false)] {
            let (bound, setting, wait) = (1, "limits.agents", Duration::ZERO);
            let limited = RegistryApiError::Limited {
                what,
                bound,
                setting,
                wait,
            };
            for status in [limited, RegistryApiError::Busy { what, bound: 1, wait }].map(Status::from) {
                assert!(is_retryable_status(&status) && status.message().contains("try again"));
                assert_eq!(status.message().contains("per second"), is_rate);
                assert_eq!(RefusalReason::of(&status) == RefusalReason::RateLimited, is_rate);
            }
        }
        assert!(ProposeError::Full { bound: 1 }.to_string().contains("try again"));
    }

    #[test]
    fn status_carries_retry_hint() {
        let no_leader = ProposeError::NoLeader {
            waited: Duration::from_secs(5),
            majority: 2,
        };
        let status = Status::from(RegistryApiError::from(no_leader));
        assert_eq!(status.code(), Code::Unavailable);
        assert!(is_retryable_status(&status));
        let unknown = ProposeError::Unknown {
            waited: Duration::from_secs(5),
        };
        let status = Status::from(RegistryApiError::from(unknown));
        assert!(!is_retryable_status(&status), "it may have been committed");
        let status = Status::from(RegistryApiError::Refused(CommandRejection::Token("expired".into())));
        assert_eq!(
            (status.code(), is_retryable_status(&status)),
            (Code::Unauthenticated, false)
        );
    }

    #[test]
    fn permission_error_names_required_credentials() {
        let status = Status::from(RegistryApiError::NotAllowed {
            caller: SpiffeId::parse("spiffe://eu/ns/shop/sa/pay").ok(),
            needs: "the operator's certificate",
        });
        assert_eq!(status.code(), Code::PermissionDenied);
        assert!(status.message().contains("spiffe://eu/ns/shop/sa/pay") && status.message().contains("operator"));
    }
}
