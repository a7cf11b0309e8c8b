//! Output formatting for all commands: aligned tables, JSON or YAML. A closed pipe ends the output without an error.

pub(crate) mod chart;
mod figures;
pub(crate) mod report;

use std::{collections::BTreeMap, fmt::Display, io::Write as _, time::Duration};

use mesh::input::{escape_chars, is_unprintable};
use serde::{Serialize, Serializer};

use crate::{
    args::OutputFormat,
    failure::{CliResult, OrFail},
    hint::HintConnectionFlags,
    yaml,
};

pub(crate) use self::figures::{
    FAILURE_COLUMNS, format_failures, format_latency_ms, format_missing_node, format_missing_nodes, format_percent,
    format_success, format_utc,
};

/// Terminal escape sequence that moves the cursor to the top left and clears the screen.
pub(crate) const CLEAR: &str = "\x1b[H\x1b[2J";

/// Prints command results in the format that `--output` selects.
#[derive(Clone, Debug)]
pub(crate) struct OutputPrinter {
    pub(crate) output: OutputFormat,
    /// Adds the connection options to `next:` hints. JSON and YAML output does not get them.
    pub(crate) hints: HintConnectionFlags,
}

impl OutputPrinter {
    pub(crate) fn new(output: OutputFormat) -> Self {
        Self {
            output,
            hints: HintConnectionFlags::default(),
        }
    }

    /// Prints a value as JSON or YAML, or as the text that `render` returns.
    pub(crate) fn show<T: Serialize>(&self, value: &T, render: impl FnOnce(&T) -> String) -> CliResult {
        // This function is compiled for each caller, so the work is in functions that are not generic.
        match self.output {
            OutputFormat::Table => self.print_text(&render(value)),
            OutputFormat::Json => print_json(serde_json::to_string_pretty(value)),
            OutputFormat::Yaml => print_yaml(serde_json::to_value(value)),
        }
    }

    pub(crate) fn print_text(&self, text: &str) -> CliResult {
        print_stdout(&sanitize_text(&self.hints.add_to_hints(text)))
    }

    /// Whether the output is machine-readable: JSON or YAML.
    pub(crate) fn is_json(&self) -> bool {
        self.output != OutputFormat::Table
    }
}

fn print_json(text: serde_json::Result<String>) -> CliResult {
    print_stdout(&text.or_fail()?)
}

fn print_yaml(value: serde_json::Result<serde_json::Value>) -> CliResult {
    print_stdout(&yaml::to_yaml_string(&value.or_fail()?)?)
}

/// Writes text and a newline to standard output. Control characters are escaped in a way that keeps JSON and quoted
/// YAML valid. A closed pipe (`| head`) is not an error.
pub(crate) fn print_stdout(text: &str) -> CliResult {
    write_stdout(&escape_control_chars(text))
}

/// Escapes all control characters except tabs and line ends.
fn escape_control_chars(text: &str) -> String {
    let lines = text.split("\r\n");
    let lines = lines.map(|line| escape_chars(line, |char| char.is_control() && !matches!(char, '\n' | '\t')));
    lines.collect::<Vec<_>>().join("\r\n")
}

fn write_stdout(text: &str) -> CliResult {
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{}", text.trim_end_matches('\n')).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        done => Ok(done?),
    }
}

/// Clears the terminal and prints `text`.
pub(crate) fn redraw_terminal(text: &str) -> CliResult {
    write_stdout(&format!("{CLEAR}{}", sanitize_text(text)))
}

/// Writes a diagnostic line to standard error.
pub(crate) fn print_stderr(text: &str) {
    // There is nowhere to report a failed write to standard error.
    let _ = writeln!(std::io::stderr().lock(), "{}", escape_control_chars(text));
}

/// Rows under headings, each column as wide as its widest cell. Columns of numbers only are aligned to the right.
#[derive(Debug)]
pub(crate) struct TextTable {
    head: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl TextTable {
    /// Creates a table from a header row such as `"NAME | READY"`.
    pub(crate) fn new(head: &'static str) -> Self {
        Self {
            head: head.split(" | ").collect(),
            rows: Vec::new(),
        }
    }

    /// Inserts a column at index `at`, with one cell for each row.
    pub(crate) fn insert_column(&mut self, at: usize, heading: &'static str, cells: impl Iterator<Item = u64>) {
        self.head.insert(at, heading);
        for (row, cell) in self.rows.iter_mut().zip(cells) {
            row.insert(at, cell.to_string());
        }
    }

    /// Adds a row; a missing or empty cell is shown as `-`.
    pub(crate) fn add_row(&mut self, cells: &[&dyn Display]) {
        // A newline in a cell must not start a new row.
        let cells = cells
            .iter()
            .map(|cell| sanitize_text(&cell.to_string()).replace('\n', " "));
        self.rows.push(cells.collect());
    }

    pub(crate) fn headings(&self) -> &[&'static str] {
        &self.head
    }

    pub(crate) fn rows(&self) -> &[Vec<String>] {
        &self.rows
    }

    /// Keeps the first `most` rows, and returns how many it removed.
    pub(crate) fn truncate(&mut self, most: usize) -> usize {
        self.rows.drain(most.min(self.rows.len())..).len()
    }

    /// Renders the table, or returns the placeholder text `none` if it has no rows.
    pub(crate) fn render_or(&self, none: &str) -> String {
        if self.rows.is_empty() {
            return none.to_owned();
        }
        let columns: Vec<ColumnLayout> = (0..self.head.len()).map(|at| self.column_layout(at)).collect();
        let mut text = String::new();
        let head: Vec<String> = self.head.iter().map(|&title| title.to_owned()).collect();
        for row in std::iter::once(&head).chain(&self.rows) {
            let mut line = String::new();
            for (at, &ColumnLayout { width, right }) in columns.iter().enumerate() {
                let cell = cell_or_dash(row.get(at));
                let gap = " ".repeat(width - cell.chars().count());
                let (before, after) = if right { (gap.as_str(), "") } else { ("", gap.as_str()) };
                line.extend([before, cell, after, "  "]);
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }

    fn column_layout(&self, at: usize) -> ColumnLayout {
        let cells = || self.rows.iter().map(|row| cell_or_dash(row.get(at)));
        let widest = cells().map(|cell| cell.chars().count()).max().unwrap_or(0);
        let number = |cell: &str| {
            cell == "-" || cell.starts_with(|c: char| c.is_ascii_digit()) && !cell.contains([':', '/', ' '])
        };
        ColumnLayout {
            width: widest.max(self.head[at].len()),
            right: cells().all(number) && cells().any(|cell| cell != "-"),
        }
    }
}

struct ColumnLayout {
    width: usize,
    right: bool,
}

fn cell_or_dash(cell: Option<&String>) -> &str {
    cell.map(String::as_str).filter(|cell| !cell.is_empty()).unwrap_or("-")
}

/// Replaces terminal control characters, since names and versions are untrusted input.
pub(crate) fn sanitize_text(text: &str) -> String {
    text.replace(|char: char| char != '\n' && is_unprintable(char), "\u{fffd}")
}

/// Returns `text`, or `fallback` if `text` is empty.
pub(crate) fn non_empty_or<'a>(text: &'a str, fallback: &'a str) -> &'a str {
    if text.is_empty() { fallback } else { text }
}

/// Ends a diagnostic command's output with the command to run next, unless it already suggests one.
pub(crate) fn suggest_next(text: String, command: &str) -> String {
    if text.lines().any(|line| line.trim_start().starts_with("next: ")) {
        return text;
    }
    format!("{}\n\nnext: isthmus {command}", text.trim_end())
}

/// Formats the items with `separator` between them.
pub(crate) fn join_items(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(separator)
}

/// Keeps the first `most` items. If there are others, `describe_rest` turns their number into a last item.
pub(crate) fn abbreviate(
    mut items: impl Iterator<Item = String>,
    most: usize,
    describe_rest: impl FnOnce(usize) -> String,
) -> Vec<String> {
    let mut shown: Vec<_> = items.by_ref().take(most).collect();
    shown.extend(Some(items.count()).filter(|rest| *rest > 0).map(describe_rest));
    shown
}

/// Formats a count with its noun: "12,400 requests", "1 service".
pub(crate) fn pluralize(n: u64, noun: &str) -> String {
    let plural = if n == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", format_thousands(n))
}

/// Formats names with their counts or rates: `503 40, timed-out 2`.
pub(crate) fn format_named_counts(failed: impl IntoIterator<Item = (impl Display, impl Display)>) -> String {
    let failed = failed.into_iter().map(|(reason, count)| format!("{reason} {count}"));
    join_items(failed, ", ")
}

/// Formats a number with thousands separators.
pub(crate) fn format_thousands(n: u64) -> String {
    let digits = n.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Converts a duration to milliseconds, saturating at `u64::MAX`.
pub(crate) fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a duration in a human-readable unit.
pub(crate) fn format_duration(duration: Duration) -> String {
    format_millis(saturating_millis(duration))
}

/// Formats milliseconds in a human-readable unit.
pub(crate) fn format_millis(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms}ms"),
        1_000..10_000 => format!("{:.1}s", ms as f64 / 1e3),
        10_000..120_000 => format!("{}s", ms / 1_000),
        120_000..7_200_000 => format!("{}min", ms / 60_000),
        _ => format!("{}h", ms / 3_600_000),
    }
}

/// Formats a quota value, without decimals if it is whole; 0 is "unlimited".
pub(crate) fn format_limit(value: f64) -> String {
    if value == 0.0 {
        "unlimited".to_owned()
    } else if value.fract() == 0.0 {
        format!("{value:.0}")
    } else {
        format!("{value:.2}")
    }
}

/// The empty region stands for requests that found no endpoint.
pub(crate) fn format_serving_region(region: &str) -> &str {
    non_empty_or(region, "no endpoint")
}

/// Serializes counts by serving region. Scripts know the empty region as `nobody`.
pub(crate) fn serialize_regions<S: Serializer>(regions: &BTreeMap<String, u64>, to: S) -> Result<S::Ok, S::Error> {
    let named = regions
        .iter()
        .map(|(name, count)| (non_empty_or(name, "nobody"), count));
    BTreeMap::from_iter(named).serialize(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_aligns_names_left_and_numbers_right() {
        let mut table = TextTable::new("NAME | READY");
        table.add_row(&[&"pay.shop", &"2"]);
        table.add_row(&[&"a.b", &"120"]);
        assert_eq!(
            table.render_or("none"),
            "NAME      READY\npay.shop      2\na.b         120\n"
        );
    }

    #[test]
    fn table_cells_cannot_inject_newlines_or_escapes() {
        let mut table = TextTable::new("A");
        table.add_row(&[&"x\u{1b}[2J\nFAKE"]);
        assert_eq!(table.render_or(""), "A\nx\u{fffd}[2J FAKE\n");
    }

    #[test]
    fn empty_cell_shows_dash_and_empty_table_shows_placeholder() {
        let mut table = TextTable::new("A | B");
        assert_eq!(table.render_or("no peers"), "no peers");
        table.add_row(&[&"", &"é"]);
        assert_eq!(table.render_or("no peers"), "A  B\n-  é\n");
    }

    #[test]
    fn durations_use_human_readable_units() {
        let cases = [
            (0, "0ms"),
            (999, "999ms"),
            (1_500, "1.5s"),
            (65_000, "65s"),
            (180_000, "3min"),
            (9_000_000, "2h"),
        ];
        for (ms, text) in cases {
            assert_eq!(format_millis(ms), text);
        }
    }

    #[test]
    fn zero_means_unlimited() {
        assert_eq!(format_limit(0.0), "unlimited");
        assert_eq!(format_limit(20.0), "20");
        assert_eq!(format_limit(33.333), "33.33");
    }

    #[test]
    fn control_characters_are_escaped_and_json_keeps_its_meaning() {
        assert_eq!(
            escape_control_chars("a\u{1b}[2J\rb\r\n\tc\n"),
            "a\\u001b[2J\\u000db\r\n\tc\n"
        );
        let value = serde_json::json!(["\u{9b}2J\u{7f}"]);
        let printed = escape_control_chars(&value.to_string());
        assert!(printed.is_ascii() && !printed.contains('\u{7f}'), "{printed:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&printed).unwrap(), value);
    }

    #[test]
    fn specific_next_step_replaces_the_general_one() {
        assert_eq!(suggest_next("ok\n".into(), "top"), "ok\n\nnext: isthmus top");
        let specific = "fault\n  next: start it\n";
        assert_eq!(suggest_next(specific.into(), "top"), specific);
    }
}
