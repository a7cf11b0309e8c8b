//! A report's contents, which are built once and rendered for a terminal or as one HTML file. Deterministic, no I/O.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::{TextTable, join_items};

pub(crate) enum ReportBlock {
    Title(String),
    Paragraph(String),
    /// Labels with their values.
    Facts(Vec<(&'static str, String)>),
    Warnings(Vec<String>),
    /// A heading, a table, and the text that replaces an empty table. A terminal shows only the column headings.
    Table(&'static str, TextTable, &'static str),
}

impl ReportBlock {
    fn to_text(&self) -> String {
        match self {
            Self::Title(text) | Self::Paragraph(text) => text.clone(),
            Self::Facts(facts) => join_items(facts.iter().map(|(label, value)| format!("{label:<15}{value}")), "\n"),
            Self::Warnings(lines) => join_items(lines.iter().map(|line| format!("! {line}")), "\n"),
            Self::Table(_, table, none) => table.render_or(none).trim_end().to_owned(),
        }
    }
}

impl maud::Render for ReportBlock {
    fn render(&self) -> Markup {
        match self {
            Self::Title(text) => html! { h1 { (text) } },
            Self::Paragraph(text) => html! { p { (text) } },
            Self::Facts(facts) => html! { dl { @for (label, value) in facts { dt { (label) } dd { (value) } } } },
            Self::Warnings(lines) => html! { @for line in lines { p.verdict.undecided { (line) } } },
            Self::Table(title, table, none) => html! {
                @if !table.rows().is_empty() {
                    h2 { (title) }
                    table {
                        thead { tr { @for heading in table.headings() { th { (heading) } } } }
                        tbody { @for row in table.rows() { tr { @for cell in row { td { (cell) } } } } }
                    }
                } @else if !none.is_empty() {
                    h2 { (title) }
                    p { (none) }
                }
            },
        }
    }
}

pub(crate) fn render_report_text(blocks: &[ReportBlock]) -> String {
    let texts = blocks.iter().map(ReportBlock::to_text);
    join_items(texts.filter(|text| !text.is_empty()), "\n\n")
}

/// The page has no scripts or external resources.
pub(crate) fn render_report_page(title: &str, body: &Markup) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
                title { (title) }
                style { (PreEscaped(include_str!("report.css"))) }
            }
            body { (body) }
        }
    };
    page.into_string()
}
