//! The list of services, with a filter and paging: their health, worst first, or their entries in the catalog.

use std::ops::Range;

use maud::{Markup, html};
use proto::admin::v1::ServiceHealthList;
use serde::Deserialize;

use crate::{
    cmd::{catalog::services, monitor::health::fetch_health},
    dashboard::{
        frame::PageContext,
        page,
        widgets::health::{self, RegionColors, list_data_gaps},
    },
    failure::CliResult,
    render::format_thousands,
};

const PAGE_SIZE: usize = 50;
const CATALOG_VIEW: &str = "catalog";

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ServiceListQuery {
    q: String,
    /// The first page is 1.
    page: usize,
    view: String,
}

impl ServiceListQuery {
    fn matches(&self, text: &str) -> bool {
        text.contains(self.q.trim())
    }

    /// The rows of the requested page, or of the last one if the list has become shorter.
    fn select_rows(&self, matching: usize, size: usize) -> Range<usize> {
        let start = (self.page.clamp(1, matching.div_ceil(size).max(1)) - 1) * size;
        start..matching.min(start + size)
    }

    fn render_pager(&self, rows: &Range<usize>, matching: usize, size: usize) -> Markup {
        let url = |page: usize| {
            page::build_url(
                "services",
                &[("q", &self.q), ("view", &self.view), ("page", &page.to_string())],
            )
        };
        html! {
            nav aria-label="Pages" {
                span.weak { (rows.len()) " of " (format_thousands(matching as u64)) " shown" }
                @if size < PAGE_SIZE {
                    a href="services" { "All services →" }
                } @else {
                    @let current = rows.start / size + 1;
                    @if current > 1 { a href=(url(current - 1)) { "← Previous" } }
                    @if matching > size { span.weak { " · page " (current) " of " (matching.div_ceil(size)) } }
                    @if rows.end < matching { a href=(url(current + 1)) { "Next →" } }
                }
            }
        }
    }
}

pub(super) async fn render_page(context: PageContext, query: ServiceListQuery) -> CliResult<Markup> {
    let is_catalog = query.view == CATALOG_VIEW;
    let (title, list) = match is_catalog {
        true => ("Catalog", render_catalog_page(&context, &query).await?),
        false => match fetch_health(&context.client, "").await {
            Ok(health) => {
                let list = render_health_page(&health, &query, PAGE_SIZE, &context.colors);
                (
                    "Worst first",
                    html! { @for gap in list_data_gaps(&health) { p.warning { (gap) } } (list) },
                )
            }
            Err(failure) => {
                let list = render_catalog_page(&context, &query).await?;
                (
                    "Catalog",
                    html! { (page::render_unavailable("the health of services", &failure)) (list) },
                )
            }
        },
    };
    Ok(html! {
        h1 { "Services" }
        form.fields action="services" data-key="filter" data-keep {
            label { "Name, state or cause" input name="q" type="search" value=(query.q); }
            label { "Show" select name="view" {
                option value="" { "Health" }
                option value=(CATALOG_VIEW) selected[is_catalog] { "Ports and exports" }
            } }
            button { "Filter" }
        }
        (page::render_section(title, &list))
    })
}

/// Renders one page of `size` services, in the registry's order.
pub(super) fn render_health_page(
    health: &ServiceHealthList,
    query: &ServiceListQuery,
    size: usize,
    colors: &RegionColors,
) -> Markup {
    let mut matching: Vec<_> = health.services.iter().collect();
    matching.retain(|service| {
        let has_cause = service.problems.iter().any(|problem| problem.cause == query.q.trim());
        query.matches(&service.service) || service.state == query.q.trim() || has_cause
    });
    let rows = query.select_rows(matching.len(), size);
    html! {
        @if matching.is_empty() { p.weak { "No services found." } }
        @else { (health::render_service_table(matching[rows.clone()].iter().copied(), colors)) }
        (query.render_pager(&rows, matching.len(), size))
    }
}

async fn render_catalog_page(context: &PageContext, query: &ServiceListQuery) -> CliResult<Markup> {
    let client = &context.client;
    let mut matching = services::fetch_services(client, client.read_options(), String::new())
        .await?
        .services;
    matching.retain(|row| {
        let service = row.service.as_ref();
        service.is_some_and(|service| query.matches(&format!("{}.{}", service.name, service.namespace)))
    });
    let rows = query.select_rows(matching.len(), PAGE_SIZE);
    Ok(html! {
        (page::render_table(&services::build_service_table(&matching[rows.clone()]), "No services found."))
        (query.render_pager(&rows, matching.len(), PAGE_SIZE))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::widgets::health::{HealthState, tests::build_service_health};

    #[test]
    fn list_of_2000_services_is_filtered_and_paged() {
        let state = |at| {
            if at < 60 {
                HealthState::Failing
            } else {
                HealthState::Healthy
            }
        };
        let health = ServiceHealthList {
            services: (0..2_000)
                .map(|at| build_service_health(&format!("s{at}.shop"), state(at)))
                .collect(),
            ..ServiceHealthList::default()
        };
        for (q, page, first, summary) in [
            ("", 0, "s0.shop", "50 of 2,000 shown"),
            ("", 2, "s50.shop", "page 2 of 40"),
            ("hanging", usize::MAX, "s50.shop", "10 of 60 shown"),
            ("s1999", 1, "s1999.shop", "1 of 1 shown"),
        ] {
            let query = ServiceListQuery {
                q: q.into(),
                page,
                view: String::new(),
            };
            let shown = render_health_page(&health, &query, PAGE_SIZE, &RegionColors::new("eu", &[])).into_string();
            let first = format!("<tbody><tr data-key=\"{first}\"");
            assert!(shown.contains(&first) && shown.contains(summary), "{q} {page}: {shown}");
        }
    }
}
