//! Prints what each region made of a change, and chooses the exit code.

use mesh::input::one_line;
use proto::admin::v1::{ApplyChangeReply, ObjectOutcome};
use serde::Serialize;

use super::{ApplyReport, ObjectFromFile, build_report, compare, format_object_name, regions::RegionRun, send};
use crate::{
    cmd::CommandContext,
    failure::{CliError, CliExitCode, CliResult},
    render::{join_items, non_empty_or, print_stderr},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResultFormat {
    Outcomes,
    Diff,
}

#[derive(Serialize)]
#[serde(untagged)]
enum RegionOutput {
    Outcomes(Box<ApplyReport>),
    Diff(Vec<ObjectOutcome>),
}

#[derive(Default, Serialize)]
struct RegionResult {
    region: String,
    result: Option<RegionOutput>,
    error: Option<String>,
    #[serde(skip)]
    text: String,
    #[serde(skip)]
    warnings: Vec<String>,
}

impl RegionResult {
    fn add_diff(&mut self, reply: ApplyChangeReply, sources: &[ObjectFromFile]) -> CliResult {
        let result = reply.result.unwrap_or_default();
        self.warnings = reply.risks;
        self.warn_about_denials(&build_report(result.clone(), sources, true));
        let outcomes = send::insert_skipped_outcomes(result, sources).outcomes;
        for outcome in &outcomes {
            let name = format_object_name(outcome.name.as_ref());
            self.text += &compare::render_unified_diff(&name, &outcome.before, &outcome.after)?;
        }
        self.text = non_empty_or(&self.text, "no differences").to_owned();
        self.result = Some(RegionOutput::Diff(outcomes));
        Ok(())
    }

    fn warn_about_denials(&mut self, report: &ApplyReport) {
        if !report.cut_off.is_empty() {
            self.warnings
                .extend(report.render_denied_traffic().lines().map(str::to_owned));
        }
    }

    /// Fails if the region refused the change.
    fn add_outcomes(&mut self, reply: ApplyChangeReply, sources: &[ObjectFromFile], dry_run: bool) -> CliResult {
        let mut report = build_report(reply.result.unwrap_or_default(), sources, dry_run);
        report.generation = (reply.generation > 0).then_some(reply.generation);
        self.warnings = reply.risks;
        // Scripts read the standard output of an apply, so callers that it cuts off go to standard error.
        if !dry_run {
            self.warn_about_denials(&report);
            (report.cut_off, report.counted_ms, report.unanswered) = (Vec::new(), 0, Vec::new());
        }
        self.text = non_empty_or(&report.render_text(), "no changes").to_owned();
        let accepted = report.ensure_accepted();
        self.result = Some(RegionOutput::Outcomes(Box::new(report)));
        if reply.check_failed {
            let hint = "correct the files, or omit --check if this effect is intended";
            return Err(CliError::refused("--check failed; nothing was changed").with_hint(hint));
        }
        accepted
    }
}

pub(super) fn print_results(
    context: &CommandContext,
    runs: Vec<RegionRun>,
    sources: &[ObjectFromFile],
    format: ResultFormat,
) -> CliResult {
    let is_single = runs.len() == 1;
    let (mut results, mut errors, mut applied) = (Vec::new(), Vec::new(), Vec::new());
    for run in runs {
        let is_diff = format == ResultFormat::Diff && !run.has_refused();
        let mut result = RegionResult::default();
        let accepted = match run.reply {
            Ok(reply) if is_diff => result.add_diff(reply, sources),
            Ok(reply) => result.add_outcomes(reply, sources, run.is_dry_run),
            Err(error) => Err(error),
        };
        if !is_single {
            result.text = run.context.printer.hints.add_to_hints(&result.text);
        }
        result.region = run.name.trim_start_matches("region ").to_owned();
        result.error = accepted.as_ref().err().map(ToString::to_string);
        let prefix = if is_single {
            String::new()
        } else {
            format!("{}: ", run.name)
        };
        for warning in &result.warnings {
            print_stderr(&one_line(&format!("warning: {prefix}{warning}")));
        }
        match accepted {
            Err(error) => errors.push((prefix, error)),
            Ok(()) if run.is_dry_run => {}
            Ok(()) => applied.push(result.region.clone()),
        }
        results.push(result);
    }
    if let [only] = results.as_slice() {
        if let Some(output) = &only.result {
            context.print_output(output, |_| only.text.clone())?;
        }
        return errors.pop().map_or(Ok(()), |(_, error)| Err(error));
    }
    let section = |it: &RegionResult| format!("# {}\n{}\n", it.region, non_empty_or(it.text.trim_end(), "failed"));
    context.print_output(&results, |all| join_items(all.iter().map(section), "\n"))?;
    // A refusal outranks an unreachable region, because another run does not help.
    let exits = errors.iter().map(|(_, error)| error.exit);
    let Some(exit) = exits.min_by_key(|it| *it == CliExitCode::Unreachable) else {
        return Ok(());
    };
    let causes = join_items(errors.iter().map(|(prefix, error)| format!("{prefix}{error}")), "\n");
    let applied = applied.join(", ");
    Err(CliError::msg(
        exit,
        format!("{causes}\napplied in {}", non_empty_or(&applied, "no region")),
    ))
}
