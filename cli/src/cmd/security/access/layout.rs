//! Lays out the access report for a terminal and for HTML. Deterministic, no I/O.

use std::collections::BTreeMap;

use maud::html;

use super::{compare::MultiRegionReport, guardrails, personal_data, report::AccessReport, trust_domains};
use crate::render::{
    TextTable, format_missing_node, format_thousands, format_utc,
    report::{
        ReportBlock::{self, Paragraph, Table, Title, Warnings},
        render_report_page,
    },
};

pub(super) fn build_blocks(report: &AccessReport) -> Vec<ReportBlock> {
    let [guardrails, waivers] = guardrails::build_tables(&report.guardrails);
    // The exceptions of guardrails follow in their own table.
    let no_exceptions = match report.guardrails.is_empty() {
        true => "no exceptions",
        false => "no overly permissive policies",
    };
    let unused = report.without_effect.iter().map(|object| {
        format!(
            "{object} selects no running workload that serves a service in this region; unless it is for an ingress, \
             compare its selector with `isthmus endpoints`"
        )
    });
    let unenforced = report.not_enforced.iter().map(|gap| format!("not enforced: {gap}"));
    let since = format_utc(report.counted_since_ms);
    vec![
        Title(format!("Access report of region {}", report.region)),
        Table("Rules", build_rule_table(report), "no services"),
        Table("Callers", build_caller_table(report), "no calls recorded"),
        Paragraph(format!("requests are counted since {since}")),
        Warnings(report.unanswered.iter().map(|node| format_missing_node(node)).collect()),
        Table("Exceptions", build_exception_table(report), no_exceptions),
        Warnings(unused.collect()),
        Table("Trust domains", trust_domains::build_table(&report.services), ""),
        Table("Guardrails", guardrails, ""),
        Table("Guardrail exceptions", waivers, ""),
        Warnings(unenforced.collect()),
        Table("Personal data", personal_data::build_table(&report.personal_data), ""),
    ]
}

pub(super) fn build_comparison_blocks(report: &MultiRegionReport) -> Vec<ReportBlock> {
    let table = report.build_difference_table();
    let differences = Table("Differences between the regions", table, "no differences");
    let regions = report.regions.iter().flat_map(build_blocks);
    [differences].into_iter().chain(regions).collect()
}

pub(super) fn render_html(blocks: &[ReportBlock]) -> String {
    render_report_page("Access report", &html! { @for block in blocks { (block) } })
}

fn build_rule_table(report: &AccessReport) -> TextTable {
    let mut table = TextTable::new("SERVICE | MTLS | ACTION | WHO | NEVER CALLED | WHAT | BY | EXPORTED TO");
    for service in &report.services {
        for (at, callers) in service.callers.iter().enumerate() {
            let once = |text: &str| if at == 0 { text.to_owned() } else { String::new() };
            table.add_row(&[
                &once(&service.name),
                &once(service.mtls.as_deref().unwrap_or_default()),
                &callers.action,
                &callers.who,
                &callers.never_called.join(", "),
                &callers.what,
                &callers.by,
                &once(&service.exported_to),
            ]);
        }
        if let Some(ask) = &service.ask {
            table.add_row(&[&service.name, &"", &"", ask]);
        }
    }
    table
}

fn build_caller_table(report: &AccessReport) -> TextTable {
    let mut table = TextTable::new("SERVICE | CALLED BY | REQUESTS");
    for service in &report.services {
        for called in &service.called {
            let caller = match called.caller.as_str() {
                "none" => "callers without mutual TLS",
                caller => caller,
            };
            table.add_row(&[&service.name, &caller, &format_thousands(called.requests)]);
        }
        for port in &service.uncounted {
            table.add_row(&[&service.name, &format!("port {port} is opaque TCP"), &"not counted"]);
        }
    }
    table
}

fn build_exception_table(report: &AccessReport) -> TextTable {
    // One object can cover every service of a namespace.
    let mut services = BTreeMap::<_, Vec<&str>>::new();
    for service in &report.services {
        for it in &service.exceptions {
            services
                .entry((&it.by, &it.what, it.changed_at_ms))
                .or_default()
                .push(&service.name);
        }
    }
    let mut table = TextTable::new("EXCEPTION | BY | OBJECT CHANGED | SERVICES");
    for ((by, what, changed_at_ms), names) in services {
        table.add_row(&[what, by, &format_utc(changed_at_ms), &names.join(", ")]);
    }
    table
}
