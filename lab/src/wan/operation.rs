//! What an operator in `eu` runs during a scenario.

use std::{fmt, time::Duration};

use super::topology::Region;

/// A source of information during an incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tool {
    Top,
    Why,
    Doctor,
    Status,
    Events,
    /// The registry's metric that the alerts use.
    Metrics,
    Dashboard,
}

impl Tool {
    pub(super) const ALL: [Self; 7] = [
        Self::Top,
        Self::Why,
        Self::Doctor,
        Self::Status,
        Self::Events,
        Self::Metrics,
        Self::Dashboard,
    ];

    /// Whether the output names this cause in this region.
    pub(super) fn names(self, text: &str, cause: &str, region: Region) -> bool {
        if self != Self::Metrics {
            return text.contains("pay.shop") && text.contains(&format!("{cause} in {region}"));
        }
        let labels = [("service", "pay.shop"), ("region", region.name()), ("cause", cause)];
        let has_labels = |line: &&str| {
            labels
                .iter()
                .all(|(key, value)| line.contains(&format!("{key}=\"{value}\"")))
        };
        text.lines().filter(has_labels).any(|line| !line.ends_with(" 0"))
    }
}

impl fmt::Display for Tool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// Something that the operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Ask(Tool),
    /// Runs `isthmus` with these arguments, separated by spaces, and `--output=json`.
    Run(&'static str),
}

impl Operation {
    /// The delay after its second. Starting all tools at once would take the CPU from the proxies.
    pub(super) fn offset(self) -> Duration {
        match self {
            Self::Ask(tool) => Duration::from_millis(200) * tool as u32,
            Self::Run(_) => Duration::ZERO,
        }
    }
}

/// The result of an operation.
#[derive(Clone, Debug)]
pub(super) struct OperationOutput {
    pub(super) operation: Operation,
    /// When it returned.
    pub(super) ended: f64,
    pub(super) exit_code: Option<i32>,
    pub(super) text: String,
}
