//! The events that `isthmus drill --promote` adds to a drill's timeline. They are the only record of a promotion, so the
//! registry's guards and the reports read them back. Deterministic, no I/O.

use std::time::Duration;

use proto::admin::v1 as pb;

pub const STARTED: &str = "promotion started";
pub const SUCCEEDED: &str = "promotion succeeded";
/// The beginning of the verdict if the promotion fails.
pub const FAILED: &str = "promotion failed";
const RESUMED: &str = "service is stable after a pause of ";

/// How far a drill's promotion has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PromotionProgress {
    /// `succeeded`, `failed` or `unfinished`.
    pub result: &'static str,
    /// How long the operator's test failed or waited. `None` until it passes steadily again.
    pub pause_ms: Option<u64>,
}

impl PromotionProgress {
    /// Returns `None` for a drill without a promotion.
    #[must_use]
    pub fn from_run(run: &pb::DrillRun) -> Option<Self> {
        let events = || run.timeline.iter().map(|event| event.text.as_str());
        events().find(|text| *text == STARTED)?;
        let result = match &run.verdict {
            _ if events().any(|text| text == SUCCEEDED) => "succeeded",
            Some(verdict) if verdict.text.starts_with(FAILED) => "failed",
            _ => "unfinished",
        };
        let pause_ms = events().find_map(|text| text.strip_prefix(RESUMED)?.strip_suffix(" ms")?.parse().ok());
        Some(Self { result, pause_ms })
    }
}

/// The event that ends the pause.
#[must_use]
pub fn describe_resumption(pause: Duration) -> String {
    format!("{RESUMED}{} ms", pause.as_millis())
}

#[must_use]
pub fn is_promotion_event(text: &str) -> bool {
    [STARTED, SUCCEEDED].contains(&text) || text.starts_with(RESUMED)
}
