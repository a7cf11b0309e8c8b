//! The metadata with which a registry explains a failed call, so that clients need not read its message.

use tonic::{Status, metadata::MetadataValue};

/// Metadata key of the retry hint.
pub const RETRY_HEADER: &str = "isthmus-retry";
const REASON_HEADER: &str = "isthmus-reason";

/// The causes of a failed call that clients act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RefusalReason {
    /// The caller's own certificate is revoked.
    Revoked,
    RateLimited,
    Other,
}

impl RefusalReason {
    #[must_use]
    pub fn add_to(self, mut status: Status) -> Status {
        let value = MetadataValue::from_static(match self {
            Self::Revoked => "revoked",
            Self::RateLimited => "rate-limited",
            Self::Other => "other",
        });
        status.metadata_mut().insert(REASON_HEADER, value);
        status
    }

    #[must_use]
    pub fn of(status: &Status) -> Self {
        match status.metadata().get(REASON_HEADER) {
            Some(value) if value == "revoked" => Self::Revoked,
            Some(value) if value == "rate-limited" => Self::RateLimited,
            // Registries before feature level 13 send no reason.
            None if status.message().ends_with("is revoked") => Self::Revoked,
            None if status.message().contains("per second") => Self::RateLimited,
            _ => Self::Other,
        }
    }
}

/// Whether the retry hint in `status` allows retrying the same call.
#[must_use]
pub fn is_retryable_status(status: &Status) -> bool {
    status.metadata().get(RETRY_HEADER).is_some_and(|hint| hint == "later")
}

#[cfg(test)]
mod tests {
    use super::{RefusalReason::*, *};

    #[test]
    fn message_counts_only_without_a_reason() {
        for (text, reason) in [("pay-1 is revoked", Revoked), ("5 calls per second", RateLimited)] {
            assert_eq!(RefusalReason::of(&Status::unknown(text)), reason);
            assert_eq!(RefusalReason::of(&Other.add_to(Status::unknown(text))), Other);
            assert_eq!(RefusalReason::of(&reason.add_to(Status::unknown("reworded"))), reason);
        }
    }
}
