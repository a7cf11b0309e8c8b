//! The contents of a drill's report, which the text and the HTML share, and its text.

use std::cmp::Reverse;

use mesh::{
    codes::GuardState,
    route::what_if::list_pinned,
    rules::drill::describe_drill,
    runtime::clock,
    traffic::{FailureClass, count_failed, count_total, promotion::PromotionProgress, verdict::describe_pinned},
};
use proto::admin::v1 as pb;

use super::{RUNNING, SKIPPED};
use crate::render::{
    TextTable, format_failures, format_latency_ms, format_millis, format_serving_region, format_thousands, format_utc,
    join_items, pluralize,
    report::{
        ReportBlock::{self, Facts, Paragraph, Table, Warnings},
        render_report_text,
    },
};

/// Maximum services and guards in the text.
const ROWS_MAX: usize = 20;

pub(super) fn render_text(run: &pb::DrillRun) -> String {
    let (id, outcome, held) = (&run.id, &run.outcome, format_millis(measure_held_ms(run)));
    let head = match outcome.as_str() {
        RUNNING => format!("drill {id} {outcome} for {held}"),
        SKIPPED => format!("drill {id} {outcome}"),
        _ => format!("drill {id} {outcome} after {held}"),
    };
    let verdict = run.verdict.as_ref().map_or("", |verdict| &verdict.text);
    let head = format!("{head}\n{verdict}");
    let body = render_report_text(&build_blocks(run, ROWS_MAX));
    format!("{}\n\n{body}", head.trim_end())
}

/// `rows_max` limits the services and the guards.
pub(super) fn build_blocks(run: &pb::DrillRun, rows_max: usize) -> Vec<ReportBlock> {
    let mut blocks = vec![Facts(list_facts(run)), Warnings(list_gaps(run))];
    if let Some(measured) = &run.measurements {
        blocks.push(Table(
            "Lost requests",
            build_loss_table(measured),
            "no measured request was lost",
        ));
        for (title, mut table, if_empty) in [
            ("Services", build_service_table(measured), ""),
            (
                "Guards",
                build_guard_table(measured),
                "no guard but the default success rate",
            ),
        ] {
            let more = table.truncate(rows_max);
            blocks.push(Table(title, table, if_empty));
            if more > 0 {
                blocks.push(Paragraph(format!("and {more} more, in the JSON and HTML reports")));
            }
        }
    }
    blocks.push(Table("Timeline", build_timeline_table(run), ""));
    blocks
}

/// How long the drill was in effect, or has been so far.
pub(super) fn measure_held_ms(run: &pb::DrillRun) -> u64 {
    let end = match run.ended_at_ms {
        0 if run.outcome == RUNNING => clock::wall().0.min(run.ends_at_ms),
        ended => ended,
    };
    u64::try_from(end.saturating_sub(run.started_at_ms)).unwrap_or(0)
}

/// What was done and by whom, and the totals.
fn list_facts(run: &pb::DrillRun) -> Vec<(&'static str, String)> {
    let spec = run.spec.clone().unwrap_or_default();
    let mut facts = vec![
        ("drill", describe_drill(&spec)),
        ("reason", spec.reason),
        (
            "started",
            format!("{} UTC in {}", format_utc(run.started_at_ms), run.origin),
        ),
        ("operator", run.by.clone()),
        ("schedule", run.schedule.clone()),
        ("planned for", format_millis(spec.for_seconds.saturating_mul(1_000))),
    ];
    if spec.force {
        facts.push(("forced", "predicted problems were ignored".to_owned()));
    }
    if spec.guards.is_some_and(|guards| guards.disabled) {
        facts.push(("guards", "disabled".to_owned()));
    }
    if let Some(PromotionProgress { result, pause_ms }) = PromotionProgress::from_run(run) {
        let pause = pause_ms.map_or("unknown: the test was not seen to pass steadily".to_owned(), |ms| {
            format!("{} without service", format_millis(ms))
        });
        let promotion = match result {
            "succeeded" => "its command succeeded; nothing moves the primary back".to_owned(),
            _ => {
                format!("{result}; the database may be half switched, so check with `isthmus why` that it has a writer")
            }
        };
        facts.extend([("promotion", promotion), ("pause", pause)]);
    }
    if let Some(measured) = &run.measurements {
        if let Some(evacuation) = &spec.evacuate {
            facts.push(("moved", describe_moved(run, measured)));
            let shift = match (measured.shift_ms.map(format_millis), evacuation.steps.as_slice()) {
                (None, _) => "not reached".to_owned(),
                (Some(time), [_, .., last]) => {
                    format!("{time} from the start until the last step ({last}%) took effect")
                }
                (Some(time), _) => time,
            };
            facts.push(("time to shift", shift));
        }
        let outcomes = measured.outcomes.unwrap_or_default();
        facts.extend([
            ("requests", format_thousands(count_total(&outcomes))),
            ("lost", describe_failures(&outcomes)),
            ("p99", format_latency_ms(measured.p99_ms)),
            ("served by", describe_regions(run, measured)),
        ]);
    }
    let pinned = list_pinned(run.prediction.as_ref());
    if !pinned.is_empty() {
        facts.push(("stayed", format!("by policy: {}", describe_pinned(&pinned))));
    }
    facts.retain(|(_, value)| !value.is_empty());
    facts
}

/// What the report does not cover.
fn list_gaps(run: &pb::DrillRun) -> Vec<String> {
    let Some(measured) = &run.measurements else {
        return vec!["no requests were measured".to_owned()];
    };
    let mut gaps: Vec<_> = measured
        .missing
        .iter()
        .map(|text| format!("not measured: {text}"))
        .collect();
    if measured.services_omitted > 0 {
        let omitted = pluralize(measured.services_omitted.into(), "more service");
        gaps.push(format!(
            "not listed, but included in the totals and the verdict: {omitted}"
        ));
    }
    gaps
}

fn build_loss_table(measured: &pb::DrillMeasurements) -> TextTable {
    let mut reasons: Vec<_> = measured.failed.iter().collect();
    reasons.sort_by_key(|(_, count)| Reverse(**count));
    let mut table = TextTable::new("LOST | REASON | MEANING");
    for (reason, count) in reasons {
        let meaning = match FailureClass::from_reason(reason) {
            FailureClass::Error => "the application failed",
            FailureClass::Denied => "the mesh responded with 401 or 403",
            FailureClass::RateLimited => "the mesh responded with 429",
            FailureClass::Unavailable => "the mesh responded with 502, 503 or 504",
            FailureClass::Abandoned => "the client disconnected before the response",
        };
        table.add_row(&[&format_thousands(*count), reason, &meaning]);
    }
    let waiting = measured.outcomes.unwrap_or_default().waiting;
    if waiting > 0 {
        table.add_row(&[&format_thousands(waiting), &"waiting", &"still without a response"]);
    }
    table
}

fn build_service_table(measured: &pb::DrillMeasurements) -> TextTable {
    let mut table = TextTable::new("SERVICE | REQUESTS | LOST | P99 | MOVED | LOAD AND CAPACITY | PROBLEM");
    for service in &measured.services {
        let outcomes = service.outcomes.unwrap_or_default();
        table.add_row(&[
            &service.service,
            &format_thousands(count_total(&outcomes)),
            &format_thousands(count_failed(&outcomes)),
            &format_latency_ms(service.p99_ms),
            &service.moved_percent.map(format_share).unwrap_or_default(),
            &join_items(service.regions.iter().map(describe_load), ", "),
            &service.problem,
        ]);
    }
    table
}

fn describe_load(load: &pb::PredictedLoad) -> String {
    let (region, rate) = (format_serving_region(&load.region), load.requests_per_second);
    match load.capacity_rps {
        Some(capacity) => format!("{region} {rate:.1}/s of {capacity:.0}/s"),
        None if load.region.is_empty() => format!("{region} {rate:.1}/s"),
        None => format!("{region} {rate:.1}/s of unknown"),
    }
}

fn build_guard_table(measured: &pb::DrillMeasurements) -> TextTable {
    let mut guards: Vec<_> = measured.guards.iter().collect();
    guards.sort_by_key(|guard| guard.state != GuardState::Breached);
    let mut table = TextTable::new("GUARD | STATE | MEASURED");
    for guard in guards {
        table.add_row(&[&guard.name, &guard.state, &guard.text]);
    }
    table
}

/// The charts refer to the events by their numbers.
fn build_timeline_table(run: &pb::DrillRun) -> TextTable {
    let mut table = TextTable::new("# | TIME (UTC) | AFTER | EVENT");
    for (number, event) in (1..).zip(&run.timeline) {
        let after = u64::try_from(event.at_ms.saturating_sub(run.started_at_ms)).unwrap_or(0);
        table.add_row(&[&number, &format_utc(event.at_ms), &format_millis(after), &event.text]);
    }
    table
}

/// Formats the failed requests by class: `10 (errors 4, denied 6)`.
pub(super) fn describe_failures(outcomes: &pb::RequestOutcomes) -> String {
    let classes = format_failures(Some(outcomes));
    match count_failed(outcomes) {
        0 => "0".to_owned(),
        failed => format!("{} ({classes})", format_thousands(failed)),
    }
}

/// Formats each region's share of all requests, and says so where `moved` covers fewer.
pub(super) fn describe_regions(run: &pb::DrillRun, measured: &pb::DrillMeasurements) -> String {
    let regions = measured
        .regions
        .iter()
        .map(|(name, count)| (format_serving_region(name), *count));
    let mut regions: Vec<_> = regions.collect();
    regions.sort_by_key(|(name, count)| (Reverse(*count), *name));
    let total: u64 = regions.iter().map(|(_, count)| count).sum();
    let describe = |(name, count): &(&str, u64)| {
        // No region of several has all or none.
        let percent = (100.0 * *count as f64 / total.max(1) as f64).clamp(0.1, 99.9);
        format!("{name} {percent:.1}%")
    };
    let shares = match regions.as_slice() {
        [] => return "no region".to_owned(),
        [(only, _)] => (*only).to_owned(),
        several => join_items(several.iter().map(describe), ", "),
    };
    let evacuation = run.spec.as_ref().and_then(|spec| spec.evacuate.as_ref());
    let scope = evacuation.and_then(|it| it.scope.as_ref());
    let has_service = scope.is_some_and(|it| !it.service.is_empty());
    let label = match (has_service, evacuation.is_some_and(|it| it.steps.len() > 1)) {
        (true, true) => " (all services, all steps)",
        (true, false) => " (all services)",
        (false, true) => " (all steps)",
        (false, false) => "",
    };
    shares + label
}

/// Rounds down, so that `100%` means all.
pub(super) fn format_share(percent: f64) -> String {
    format!("{:.0}%", percent.floor())
}

pub(super) fn describe_moved(run: &pb::DrillRun, measured: &pb::DrillMeasurements) -> String {
    let moved = measured.moved_percent.map_or("unknown".to_owned(), format_share);
    format!("{moved} (target {}%)", run.percent)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{super::testing::build_failed_run, *};

    #[test]
    fn text_has_the_verdict_losses_capacity_guards_timeline_and_gaps() {
        let text = render_text(&build_failed_run());
        let words = join_items(text.split_whitespace(), " ");
        for part in [
            "drill d1 FAILED after 3.0s pay.shop violated the guard",
            "moved 80% (target 100%) time to shift 1.2s",
            "lost 15 (errors 4, denied 6, waiting 5)",
            "6 denied the mesh responded with 401 or 403",
            "pay.shop 105 15 46ms 80% us 48.0/s of 40/s",
            "--min-success 99 breached",
            "3.0s traffic returned",
            "! not measured: the clients of ap",
        ] {
            assert!(words.contains(part), "{part}\n{text}");
        }
    }

    #[test]
    fn figures_say_which_services_and_steps_they_cover() {
        let mut run = build_failed_run();
        let evacuation = run.spec.as_mut().unwrap().evacuate.as_mut().unwrap();
        evacuation.steps = vec![10, 50, 100];
        evacuation.scope.get_or_insert_default().service = "pay.shop".into();
        run.measurements.as_mut().unwrap().regions = [("us".into(), 9_924), ("eu".into(), 76)].into();
        let facts = BTreeMap::from_iter(list_facts(&run));
        assert_eq!(facts["served by"], "us 99.2%, eu 0.8% (all services, all steps)");
        assert!(facts["time to shift"].ends_with("until the last step (100%) took effect"));
    }

    #[test]
    fn text_stays_short_with_many_services() {
        let mut run = build_failed_run();
        let measured = run.measurements.as_mut().unwrap();
        measured.services = vec![measured.services[0].clone(); 200];
        measured.services_omitted = 1_800;
        let text = render_text(&run);
        assert!(
            text.contains("and 180 more") && text.contains("1,800 more services"),
            "{text}"
        );
    }
}
