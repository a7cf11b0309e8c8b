//! The Prometheus text format, for metrics that are rendered at each scrape.

/// Appends the lines that precede a metric's series. `kind` is `counter`, `gauge` or `histogram`.
pub fn write_metric_header(text: &mut String, name: &str, kind: &str, help: &str) {
    text.extend(["# HELP ", name, " ", help, "\n# TYPE ", name, " ", kind, "\n"]);
}
