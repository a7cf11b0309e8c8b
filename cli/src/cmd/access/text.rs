//! Renders the access report as tables for a terminal.

use std::collections::BTreeSet;

use super::{compare::MultiRegionReport, report::AccessReport};
use crate::{cmd::events::format_utc, render::TextTable};

pub(super) fn render_access_report(report: &AccessReport) -> String {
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
    let mut text = table.render_or("no services");
    let mut called = TextTable::new("SERVICE | CALLED BY | REQUESTS");
    for service in &report.services {
        for (caller, requests) in service.caller_rows() {
            called.add_row(&[&service.name, &caller, &requests]);
        }
    }
    let calls = called.render_or("no calls recorded");
    text += &format!("\n{calls}\n{}", report.describe_counted_period());
    let mut exceptions = TextTable::new("EXCEPTION | BY | OBJECT CHANGED");
    let mut seen = BTreeSet::new();
    for exception in report.services.iter().flat_map(|service| &service.exceptions) {
        if seen.insert((&exception.what, &exception.by)) {
            exceptions.add_row(&[&exception.what, &exception.by, &format_utc(exception.changed_at_ms)]);
        }
    }
    // The exceptions of guardrails follow in their own table.
    let none = if report.guardrails.is_empty() {
        "no exceptions"
    } else {
        "no overly permissive policies"
    };
    text += &format!("\n\n{}", exceptions.render_or(none));
    for object in &report.without_effect {
        text += &format!(
            "\n{object} selects no running workload that serves a service in this region; unless it is for an ingress, \
             compare its selector with `isthmus endpoints`"
        );
    }
    for (_, table) in report.build_optional_tables() {
        text = format!("{}\n\n{}", text.trim_end(), table.render_or(""));
    }
    text
}

pub(super) fn render_regions(report: &MultiRegionReport) -> String {
    let mut text = String::new();
    for region in &report.regions {
        text += &format!(
            "region {}\n\n{}\n\n",
            region.region,
            render_access_report(region).trim_end()
        );
    }
    text + &report.build_difference_table().render_or("no differences")
}
