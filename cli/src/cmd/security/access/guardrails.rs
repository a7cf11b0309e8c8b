//! The guardrails of the access report, with their exceptions and the objects that they override. Deterministic, no I/O.

use mesh::{model::View, route::list_overridden_objects};
use serde::Serialize;

use crate::render::{TextTable, format_utc};

#[derive(Debug, Serialize)]
pub(super) struct GuardrailReport {
    name: String,
    exceptions: Vec<ExceptionReport>,
    /// The objects that would loosen the guardrail, and have no exception.
    overrides: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ExceptionReport {
    name: String,
    namespace: String,
    reason: String,
    expires_at_ms: i64,
    expired: bool,
}

pub(super) fn list_guardrails(view: &View) -> Vec<GuardrailReport> {
    let reports = view.guardrails().filter_map(|parsed| {
        let exceptions = parsed.guardrail()?.exceptions.iter().map(|it| ExceptionReport {
            name: it.name.clone(),
            namespace: it.namespace.to_string(),
            reason: it.reason.clone(),
            expires_at_ms: it.expires_at.0,
            expired: !view.is_exception_active(it),
        });
        Some(GuardrailReport {
            name: parsed.object.id.to_string(),
            exceptions: exceptions.collect(),
            overrides: list_overridden_objects(view, &parsed.object.id),
        })
    });
    reports.collect()
}

/// Returns the table of guardrails and that of their exceptions.
pub(super) fn build_tables(guardrails: &[GuardrailReport]) -> [TextTable; 2] {
    let mut table = TextTable::new("GUARDRAIL | OVERRIDES");
    let mut exceptions = TextTable::new("GUARDRAIL | EXCEPTION | NAMESPACE | UNTIL | STATE | REASON");
    for guardrail in guardrails {
        table.add_row(&[&guardrail.name, &guardrail.overrides.join(", ")]);
        for it in &guardrail.exceptions {
            let (until, state) = (
                format_utc(it.expires_at_ms),
                if it.expired { "expired" } else { "active" },
            );
            exceptions.add_row(&[&guardrail.name, &it.name, &it.namespace, &until, &state, &it.reason]);
        }
    }
    [table, exceptions]
}
