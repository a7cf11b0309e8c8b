//! The result of one installation check. Deterministic, no I/O.

use serde::Serialize;

use crate::cluster::KubeClusterError;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckSeverity {
    Ok,
    /// The check could not be performed.
    Unknown,
    /// The installation works, but not as intended.
    Warning,
    /// The installation does not work.
    Fault,
}

/// The result of one installation check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InstallFinding {
    pub level: CheckSeverity,
    pub check: &'static str,
    /// What was observed.
    pub seen: String,
    /// The command to run next; empty if there is nothing to do.
    pub next: String,
}

/// The findings of one check, or the error that prevented it.
pub(super) type CheckResult = Result<Vec<InstallFinding>, KubeClusterError>;

impl InstallFinding {
    pub(super) fn new(
        level: CheckSeverity,
        check: &'static str,
        seen: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        Self {
            level,
            check,
            seen: seen.into(),
            next: next.into(),
        }
    }

    pub(super) fn ok(check: &'static str, seen: impl Into<String>) -> Self {
        Self::new(CheckSeverity::Ok, check, seen, "")
    }

    /// A check that the API server did not permit or complete, which does not count as a failure.
    pub(super) fn unknown(check: &'static str, error: &KubeClusterError) -> Self {
        let seen = match error {
            KubeClusterError::Api(kube::Error::Api(status)) => status.message.clone(),
            error => error.to_string(),
        };
        Self::new(CheckSeverity::Unknown, check, seen, "")
    }
}

#[cfg(test)]
pub(super) mod testing {
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use super::*;

    pub(crate) fn parse_test_object<T: DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    #[track_caller]
    pub(crate) fn assert_finding(found: &InstallFinding, level: CheckSeverity, seen: &str, next: &str) {
        assert_eq!((found.level, found.seen.as_str()), (level, seen));
        assert!(
            found.next.contains(next) && found.next.is_empty() == next.is_empty(),
            "{found:?}"
        );
    }
}
