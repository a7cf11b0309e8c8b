//! The results of stories, and their JUnit report. Deterministic, no I/O.

use std::{fmt, time::Duration};

use mesh::input::escape_chars;

/// The outcome of a check. A story has the greatest of its checks' outcomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Passed,
    Skipped,
    /// It missed a limit on time while the machine was short of CPU, which says nothing about Isthmus.
    TooSlow,
    Failed,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Skipped => "skipped",
            Self::Passed => "ok",
            Self::TooSlow => "SLOW",
            Self::Failed => "FAILED",
        })
    }
}

pub(super) struct StoryResult {
    pub(super) name: &'static str,
    pub(super) checks: Vec<(Outcome, String)>,
    pub(super) duration: Duration,
}

impl StoryResult {
    pub(super) fn pending(name: &'static str) -> Self {
        Self {
            name,
            checks: Vec::new(),
            duration: Duration::ZERO,
        }
    }

    /// The first check with the story's outcome.
    pub(super) fn deciding_check(&self) -> (Outcome, &str) {
        let worst = self.checks.iter().rev().max_by_key(|(outcome, _)| *outcome);
        worst.map_or((Outcome::Failed, "the story has no result"), |(outcome, text)| {
            (*outcome, text)
        })
    }

    pub(super) fn outcome(&self) -> Outcome {
        self.deciding_check().0
    }

    fn render_test_case(&self) -> String {
        let (outcome, message) = self.deciding_check();
        let element = |name: &str| format!("<{name} message=\"{}\"/>", escape_xml(message));
        let status = match outcome {
            Outcome::Passed => String::new(),
            Outcome::Skipped => element("skipped"),
            Outcome::TooSlow => element("error"),
            Outcome::Failed => element("failure"),
        };
        let lines: Vec<_> = self
            .checks
            .iter()
            .map(|(outcome, text)| format!("{outcome}: {text}"))
            .collect();
        format!(
            "  <testcase classname=\"kind\" name=\"{}\" time=\"{:.1}\">{status}<system-out>{}</system-out></testcase>\n",
            self.name,
            self.duration.as_secs_f64(),
            escape_xml(&lines.join("\n")),
        )
    }
}

/// `version` is what `isthmus --version` prints in the clusters, which includes the commit.
pub(super) fn render_junit(version: &str, results: &[StoryResult]) -> String {
    let count = |outcome| results.iter().filter(|result| result.outcome() == outcome).count();
    let [failures, errors, skipped] = [Outcome::Failed, Outcome::TooSlow, Outcome::Skipped].map(count);
    let (tests, version) = (results.len(), escape_xml(version));
    let cases: String = results.iter().map(StoryResult::render_test_case).collect();
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<testsuite name="isthmus kind" tests="{tests}" failures="{failures}" errors="{errors}" skipped="{skipped}">
  <properties><property name="version" value="{version}"/></properties>
{cases}</testsuite>
"#
    )
}

/// XML 1.0 cannot represent most control characters, and logs have them as colors.
fn escape_xml(text: &str) -> String {
    let text = escape_chars(text, |it| it.is_control() && it != '\n');
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::{Outcome::*, *};

    fn build_result(outcomes: &[Outcome]) -> StoryResult {
        StoryResult {
            name: "local",
            checks: outcomes.iter().map(|it| (*it, "<\"a\" & \x1b>".to_owned())).collect(),
            duration: Duration::ZERO,
        }
    }

    #[test]
    fn worst_check_decides_and_no_check_is_a_failure() {
        let results = [
            &[Passed][..],
            &[Passed, Skipped],
            &[TooSlow, Passed],
            &[Failed, TooSlow],
            &[],
        ]
        .map(build_result);
        assert_eq!(
            results.each_ref().map(StoryResult::outcome),
            [Passed, Skipped, TooSlow, Failed, Failed]
        );
        assert!(render_junit("", &results).contains(r#"tests="5" failures="2" errors="1" skipped="1""#));
    }

    #[test]
    fn messages_stay_text() {
        let xml = render_junit("", &[build_result(&[Failed])]);
        assert!(
            xml.contains("<failure message=\"&lt;&quot;a&quot; &amp; ") && !xml.contains('\x1b'),
            "{xml}"
        );
    }
}
