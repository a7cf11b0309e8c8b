//! The style sheets, scripts and icon, which are embedded in the binary.

use std::sync::Arc;

use axum::{
    http::header::CONTENT_TYPE,
    routing::{MethodRouter, get},
};

use super::DashboardState;

const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Relative path, content type and content.
const ASSETS: [(&str, &str, &str); 7] = [
    ("style.css", CSS, include_str!("assets/style.css")),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("live.js", SCRIPT, include_str!("assets/live.js")),
    ("patch.js", SCRIPT, include_str!("assets/patch.js")),
    ("charts.js", SCRIPT, include_str!("assets/charts.js")),
    (
        "vendor/uPlot.min.css",
        CSS,
        include_str!("assets/vendor/uplot/uPlot.min.css"),
    ),
    (
        "vendor/uPlot.iife.min.js",
        SCRIPT,
        include_str!("assets/vendor/uplot/uPlot.iife.min.js"),
    ),
];

pub(super) fn build_routes() -> [(&'static str, MethodRouter<Arc<DashboardState>>); ASSETS.len()] {
    ASSETS.map(|(path, kind, text)| (path, get(move || async move { ([(CONTENT_TYPE, kind)], text) })))
}
