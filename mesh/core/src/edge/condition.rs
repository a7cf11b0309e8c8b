//! Status conditions, as the Gateway API names them. Deterministic, no I/O.

pub(super) const ACCEPTED: &str = "Accepted";
pub(super) const PROGRAMMED: &str = "Programmed";
pub(super) const RESOLVED_REFS: &str = "ResolvedRefs";

/// A Kubernetes condition without its generation and time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusCondition {
    /// The condition's `type`, such as `Accepted`.
    pub kind: &'static str,
    pub is_true: bool,
    pub reason: &'static str,
    pub message: String,
}

impl StatusCondition {
    /// Returns a condition that is true unless there is a problem.
    pub(super) fn unless(kind: &'static str, problem: Option<&Problem>) -> Self {
        Self {
            kind,
            is_true: problem.is_none(),
            reason: problem.map_or(kind, |problem| problem.reason),
            message: problem.map(|problem| problem.message.clone()).unwrap_or_default(),
        }
    }

    /// Returns a condition that is true and reports a problem.
    pub(super) fn raised(kind: &'static str, problem: &Problem) -> Self {
        Self {
            is_true: true,
            ..Self::unless(kind, Some(problem))
        }
    }
}

/// The reason and message of a condition that reports a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Problem {
    pub(super) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { reason, message }
    }
}
