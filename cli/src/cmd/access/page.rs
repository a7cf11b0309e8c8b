//! Renders the access report as a self-contained HTML page. Deterministic, no I/O.

use super::{compare::MultiRegionReport, report::AccessReport};
use crate::{cmd::events::format_utc, render::non_empty_or};

const HEAD: &str = "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>Who may call whom</title><style>\
body{font:14px/1.5 system-ui,sans-serif;margin:2rem;max-width:80rem}table{border-collapse:collapse;width:100%;margin-bottom:2rem}\
td,th{border-bottom:1px solid #ccc;padding:.3rem .6rem;text-align:left;vertical-align:top}h2{margin-top:2rem}\
@media(prefers-color-scheme:dark){body{background:#111;color:#ddd}td,th{border-color:#444}}</style>";

/// Escapes HTML. Names and rule texts are user-supplied.
fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

fn render_html_table<'a>(head: impl AsRef<[&'a str]>, rows: impl Iterator<Item: AsRef<[String]>>) -> String {
    let row = |cells: &[String], tag: &str| {
        let cells = cells.iter().map(|cell| format!("<{tag}>{}</{tag}>", escape_html(cell)));
        format!("<tr>{}</tr>\n", cells.collect::<String>())
    };
    let rows: String = rows.map(|cells| row(cells.as_ref(), "td")).collect();
    let head: Vec<_> = head.as_ref().iter().map(ToString::to_string).collect();
    format!("<table>{}{rows}</table>\n", row(&head, "th"))
}

pub(super) fn render_html(report: &AccessReport) -> String {
    format!("{HEAD}\n{}", render_region(report))
}

pub(super) fn render_regions(report: &MultiRegionReport) -> String {
    let table = report.build_difference_table();
    let differences = match table.rows() {
        [] => "<p>No differences.</p>\n".to_owned(),
        rows => render_html_table(table.headings(), rows.iter()),
    };
    let regions: String = report.regions.iter().map(render_region).collect();
    format!("{HEAD}\n<h1>Differences between the regions</h1>\n{differences}{regions}")
}

fn render_region(report: &AccessReport) -> String {
    let (region, counted) = (
        escape_html(&report.region),
        escape_html(&report.describe_counted_period()),
    );
    let mut page = format!("<h1>Who may call whom in {region}</h1>\n<p>{counted}</p>\n");
    for (title, table) in report.build_optional_tables() {
        page += &format!("<h2>{title}</h2>\n");
        page += &render_html_table(table.headings(), table.rows().iter());
    }
    for service in &report.services {
        let exported = non_empty_or(&service.exported_to, "no other region");
        page += &format!("<h2>{}</h2>\n", escape_html(&service.name));
        if let Some(ask) = &service.ask {
            page += &format!("<p>{}</p>\n", escape_html(ask));
        }
        if let Some(mtls) = &service.mtls {
            let (mtls, exported) = (escape_html(mtls), escape_html(exported));
            page += &format!("<p>Mutual TLS: {mtls}. Exported to: {exported}.</p>\n");
            let rows = service.callers.iter().map(|one| {
                let never = one.never_called.join(", ");
                [&one.action, &one.who, &never, &one.what, &one.by].map(Clone::clone)
            });
            page.push_str(&render_html_table(
                ["Action", "Who", "Never called", "What", "By"],
                rows,
            ));
        }
        let called = service.caller_rows().map(|(caller, requests)| [caller, requests]);
        page.push_str(&render_html_table(["Called by", "Requests"], called));
        if !service.exceptions.is_empty() {
            let rows = service.exceptions.iter();
            let rows = rows.map(|one| [one.what.clone(), one.by.clone(), format_utc(one.changed_at_ms)]);
            page.push_str(&render_html_table(["Exception", "By", "Object changed"], rows));
        }
    }
    if !report.without_effect.is_empty() {
        let rows = report.without_effect.iter().map(|object| [object.clone()]);
        page.push_str("<h2>Objects that select no running workload</h2>\n");
        page.push_str(&render_html_table(["Object"], rows));
    }
    page
}
