//! Formats the result of `apply` and `lint`: one line per object, and one per finding with its file and line.

use mesh::{
    codes::CallVerdict,
    input::one_line,
    rules::{FieldFinding, FindingSeverity},
};
use proto::admin::v1::{CutOff, Effect, ObjectFinding, ObjectOutcome};
use serde::Serialize;

use super::{compare, files::ObjectFromFile, format_object_name};
use crate::{
    failure::{CliError, CliResult},
    render::{format_millis, format_missing_nodes, pluralize},
};

/// A validation error or warning with its source location.
#[derive(Debug, Serialize)]
pub(super) struct LocatedFinding {
    /// The source file; empty if the object was named on the command line.
    file: String,
    line: usize,
    /// The field's path, such as `spec.http[0].timeout`.
    field: String,
    text: String,
    refused: bool,
}

impl LocatedFinding {
    pub(super) fn new(finding: &ObjectFinding, source: Option<&ObjectFromFile>) -> Self {
        let location = source.map(|source| source.field_location(&finding.path));
        let (file, line) = location.unwrap_or_default();
        Self {
            file,
            line,
            field: finding.path.clone(),
            text: finding.text.clone(),
            refused: finding.refused,
        }
    }

    pub(super) fn locate_all(findings: Vec<FieldFinding>, source: &ObjectFromFile) -> Vec<Self> {
        let locate = |FieldFinding { path, text, verdict }| {
            let refused = verdict == FindingSeverity::Refused;
            Self::new(&ObjectFinding { path, text, refused }, Some(source))
        };
        findings.into_iter().map(locate).collect()
    }

    /// Formats the finding as one line: `canary.yaml:12: spec.http[0].timeout: "3" is not a duration; …`.
    fn render_line(&self) -> String {
        let mut text = String::new();
        if !self.file.is_empty() {
            text += &format!("{}:{}: ", self.file, self.line);
        }
        if !self.refused {
            text.push_str("warning: ");
        }
        if !self.field.is_empty() {
            text += &format!("{}: ", self.field);
        }
        one_line(&(text + &self.text)) + "\n"
    }
}

/// The result for one object.
#[derive(Debug, Serialize)]
pub(super) struct ObjectApplyResult {
    /// The object's kind and name, such as `VirtualService shop/pay`.
    pub(super) object: String,
    pub(super) change: String,
    pub(super) findings: Vec<LocatedFinding>,
}

impl ObjectApplyResult {
    pub(super) fn new(outcome: &ObjectOutcome, source: Option<&ObjectFromFile>) -> Self {
        let findings = outcome.findings.iter().map(|one| LocatedFinding::new(one, source));
        Self {
            object: format_object_name(outcome.name.as_ref()),
            change: outcome.change.clone(),
            findings: findings.collect(),
        }
    }

    pub(super) fn error_count(&self) -> usize {
        self.findings.iter().filter(|finding| finding.refused).count()
    }
}

/// The results for all objects of one command.
#[derive(Debug, Default, Serialize)]
pub(super) struct ApplyReport {
    pub(super) dry_run: bool,
    pub(super) objects: Vec<ObjectApplyResult>,
    pub(super) effects: Vec<Effect>,
    /// Traffic that is allowed now and that the change would deny.
    pub(super) cut_off: Vec<CutOff>,
    /// The time window over which the newly denied requests were counted; 0 if the change does not affect
    /// authorization.
    pub(super) counted_ms: u64,
    /// Registry nodes that did not respond, so their proxies' requests are not counted.
    pub(super) unanswered: Vec<String>,
    /// The number of the apply set's commits, including this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) generation: Option<u64>,
}

impl ApplyReport {
    pub(super) fn render_text(&self) -> String {
        let is_refused = self.error_count() > 0;
        let mut text = String::new();
        for line in &self.objects {
            let mut findings: Vec<_> = line.findings.iter().collect();
            findings.sort_by_key(|finding| finding.line);
            findings
                .iter()
                .for_each(|finding| text.push_str(&finding.render_line()));
            // If any object is rejected, none is applied, so only rejected ones are listed.
            if !is_refused || line.error_count() > 0 {
                let note = if self.dry_run { " (dry run)" } else { "" };
                text += &format!("{} {}{note}\n", line.object, line.change);
            }
        }
        for effect in &self.effects {
            let changes = compare::render_line_diff(&effect.before, &effect.after);
            text += &format!("\n{}\n{changes}", effect.about);
        }
        if self.counted_ms > 0 {
            text.push('\n');
            text.push_str(&self.render_denied_traffic());
        }
        text
    }

    /// Formats one line for each caller that would lose access.
    pub(super) fn render_denied_traffic(&self) -> String {
        let lately = format!("in the last {}", format_millis(self.counted_ms));
        let mut text = String::new();
        for denied in &self.cut_off {
            let (service, why) = (&denied.service, &denied.text);
            let verdict = CallVerdict::from_code(&denied.verdict);
            let caller = match denied.caller.as_str() {
                "" => "anybody",
                "none" => "callers without mutual TLS",
                caller => caller,
            };
            let requests = format!("{} {lately}", pluralize(denied.requests, "request"));
            let what = match verdict {
                CallVerdict::Refused => format!("{requests} would be refused: {why}"),
                CallVerdict::Partly => format!("{requests}, some of which would be refused: {why}"),
                _ if caller == "anybody" => format!("depends on {why}"),
                _ => format!("{requests}; whether they are refused depends on {why}"),
            };
            text += &format!("{caller} → {service}: {what}\n");
            // Suggest `isthmus tap --from` only for accounts of the local region, since it accepts no others.
            if verdict == CallVerdict::Depends && caller.split('/').count() == 2 {
                text += &format!("  see its requests: isthmus tap {service} --from {caller}\n");
            }
        }
        if self.cut_off.is_empty() {
            text += &format!("no currently allowed request {lately} would be refused\n");
        }
        text += &format_missing_nodes(&self.unanswered);
        text
    }

    pub(super) fn error_count(&self) -> usize {
        self.objects.iter().map(ObjectApplyResult::error_count).sum()
    }

    /// Returns an error if any object was rejected.
    pub(super) fn ensure_accepted(&self) -> CliResult {
        match self.error_count() {
            0 => Ok(()),
            faults => {
                let text = format!("{}; nothing was changed", pluralize(faults as u64, "fault"));
                Err(CliError::refused(text))
            }
        }
    }
}
