//! The dashboard's shared layout, and HTML rendering of CLI tables. Deterministic, no I/O.

use std::time::Duration;

use maud::{DOCTYPE, Markup, PreEscaped, html};

use crate::{
    failure::CliError,
    render::{TextTable, pluralize},
};

/// Navigation links: relative path and title.
const NAV_LINKS: [(&str, &str); 8] = [
    (".", "Now"),
    ("graph", "Graph"),
    ("services", "Services"),
    ("region", "Region"),
    ("what-if", "What if"),
    ("drills", "Drills"),
    ("tenants", "Tenants"),
    ("certificates", "Certificates"),
];
/// Maximum rows of any table.
pub(super) const ROWS_MAX: usize = 100;
/// How late an update may be before the page counts as stale.
const UPDATE_DELAY_MAX: Duration = Duration::from_secs(8);

/// The pause between two updates of a page.
#[derive(Clone, Copy)]
pub(super) struct RefreshInterval(pub(super) Duration);

/// The part of a page that needs no query.
#[derive(Clone)]
pub(super) struct PageShell {
    /// The path of a navigation link, or else the title.
    pub(super) name: String,
    pub(super) refresh: Option<RefreshInterval>,
    /// Stays above the live part.
    pub(super) notice: Markup,
}

impl PageShell {
    pub(super) fn new(name: &str) -> Self {
        Self::with_refresh(name, Duration::from_secs(2))
    }

    /// For a page whose queries are expensive.
    pub(super) fn with_refresh(name: &str, interval: Duration) -> Self {
        Self {
            name: name.to_owned(),
            refresh: Some(RefreshInterval(interval)),
            notice: html! {},
        }
    }

    /// The page's HTML before and after the live part.
    pub(super) fn render(&self, base: &str, region: &str) -> (String, String) {
        const LIVE: &str = "<!-- live -->";
        let link = NAV_LINKS.iter().find(|(path, _)| *path == self.name);
        let title = link.map_or(self.name.as_str(), |(_, title)| title);
        let body = html! {
            header {
                strong { img src="icon.svg" alt="" width="22" height="22"; (region) }
                nav {
                    @for (path, title) in NAV_LINKS {
                        a href=(path) aria-current=[(path == self.name).then_some("page")] { (title) }
                    }
                }
                form action="services" role="search" {
                    input name="q" type="search" placeholder="Find a service" aria-label="Find a service";
                }
                span #status {}
            }
            main {
                (self.notice)
                div #live data-refresh-ms=(self.refresh.map_or(0, |interval| interval.0.as_millis())) { (PreEscaped(LIVE)) }
            }
            link rel="stylesheet" href="vendor/uPlot.min.css";
            script defer src="vendor/uPlot.iife.min.js" {}
            script type="module" src="live.js" {}
        };
        let whole = render_document(base, &format!("{title} – {region}"), &body).into_string();
        let (before, after) = whole.split_once(LIVE).expect("the body has the marker");
        (before.to_owned(), after.to_owned())
    }

    /// Wraps content with the time at which its queries began. The script shows each section's age from it.
    pub(super) fn render_snapshot(&self, at_ms: i64, content: &Markup) -> Markup {
        let stale_ms = self.refresh.map(|interval| (interval.0 + UPDATE_DELAY_MAX).as_millis());
        html! { div.snapshot data-at-ms=(at_ms) data-stale-ms=[stale_ms] { (content) } }
    }
}

pub(super) fn render_error(failure: &CliError) -> Markup {
    html! { pre.error role="alert" { (failure) } }
}

/// Explains why a part of a page is missing.
pub(super) fn render_unavailable(what: &str, failure: &CliError) -> Markup {
    html! { p.warning { "Cannot show " (what) ": " (failure) } }
}

/// A minimal page without navigation, for errors.
pub(super) fn render_plain_page(title: &str, text: &str) -> Markup {
    render_document("/", title, &html! { main { h1 { (title) } pre { (text) } } })
}

fn render_document(base: &str, title: &str, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) " · Isthmus" }
                base href=(base);
                link rel="stylesheet" href="style.css";
                link rel="icon" href="icon.svg";
            }
            body { (body) }
        }
    }
}

pub(super) fn render_section(title: &str, content: &Markup) -> Markup {
    html! { section data-key=(title) { header { h2 { (title) } span.age {} } (content) } }
}

pub(super) fn render_table_section(title: &str, table: &TextTable, none: &str) -> Markup {
    render_section(title, &render_table(table, none))
}

/// Says how many items a list of at most `shown` leaves out, if any.
pub(super) fn render_omitted(all: usize, shown: usize, noun: &str) -> Markup {
    html! { @if all > shown { p.weak { "and " (pluralize((all - shown) as u64, &format!("more {noun}"))) } } }
}

/// Builds a relative URL, leaving out empty parameters.
pub(super) fn build_url(path: &str, parameters: &[(&str, &str)]) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    let mut url = path.to_owned();
    for (at, (name, value)) in parameters.iter().filter(|(_, value)| !value.is_empty()).enumerate() {
        url.extend([if at == 0 { "?" } else { "&" }, name, "="]);
        url.extend(value.bytes().map(encode));
    }
    url
}

/// Renders a table, linking services and request IDs to their pages. Shows the placeholder text `none` if the table is
/// empty.
pub(super) fn render_table(table: &TextTable, none: &str) -> Markup {
    if table.rows().is_empty() {
        return html! { p.weak { (none) } };
    }
    html! {
        div.wide {
            table {
                thead { tr { @for title in table.headings() { th { (to_sentence_case(title)) } } } }
                tbody {
                    @for row in table.rows().iter().take(ROWS_MAX) {
                        tr {
                            @for (cell, title) in row.iter().zip(table.headings()) {
                                td { (render_cell(title, cell)) }
                            }
                        }
                    }
                }
            }
        }
        (render_omitted(table.rows().len(), ROWS_MAX, "row"))
    }
}

fn render_cell(title: &str, cell: &str) -> Markup {
    // Request IDs are client-supplied, so link only safe ones.
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_plain = !cell.is_empty() && cell.bytes().all(is_safe);
    match title {
        "SERVICE" if cell.contains('.') => render_service_link(cell),
        "REQUEST ID" if is_plain => html! { a href={ "request/" (cell) } { (cell) } },
        _ => html! { (cell) },
    }
}

pub(super) fn render_service_link(name: &str) -> Markup {
    html! { a href={ "service/" (name) } { (name) } }
}

/// Converts a column heading to sentence case: `EXPORTED TO` becomes `Exported to`. Text in parentheses is unchanged.
fn to_sentence_case(title: &str) -> String {
    if ["API", "RTT"].contains(&title) {
        return title.to_owned();
    }
    let (words, rest) = title.split_at(title.find('(').unwrap_or(title.len()));
    let mut letters = words.chars();
    let first = letters.next().into_iter().collect::<String>();
    first + &letters.as_str().to_lowercase() + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_table_is_cut_and_says_so() {
        let mut table = TextTable::new("NAME");
        (0..2_000).for_each(|row| table.add_row(&[&row]));
        let shown = render_table(&table, "").into_string();
        assert_eq!(shown.matches("<td>").count(), ROWS_MAX);
        assert!(shown.contains("and 1,900 more rows"), "{shown}");
    }

    #[test]
    fn url_parameters_are_encoded() {
        let url = build_url("services", &[("view", ""), ("q", "a&b é"), ("page", "2")]);
        assert_eq!(url, "services?q=a%26b%20%C3%A9&page=2");
    }

    #[test]
    fn table_cells_are_html_escaped() {
        let mut rows = TextTable::new("SERVICE | TIME (UTC)");
        rows.add_row(&[&"<b>\"x", &"<script>"]);
        let shown = render_table(&rows, "").into_string();
        assert!(
            shown.contains("&lt;script&gt;") && !shown.contains("<script>") && !shown.contains("<b>"),
            "{shown}"
        );
        assert!(shown.contains("Time (UTC)"), "{shown}");
    }
}
