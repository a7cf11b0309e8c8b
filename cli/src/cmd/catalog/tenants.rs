//! `isthmus tenants`: manages tenants, their namespaces and their quotas.

use proto::{
    admin::v1::{PutTenantRequest, RemoveTenantRequest, TenantList, TenantRow, TenantUse},
    registry::v1::{Quota, Tenant},
};

use crate::{
    args::{TenantArgs, TenantsCommand},
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::CliResult,
    render::{TextTable, format_limit, format_named_counts},
};

pub(crate) async fn run(context: &CommandContext, command: Option<TenantsCommand>) -> CliResult {
    let client = context.connect_client().await?;
    match command {
        None => context.print_output(&fetch_tenants(&client).await?, render_tenant_list),
        Some(TenantsCommand::Set(args)) => {
            let (text, tenant) = (format!("tenant {} is set", args.name), Some(tenant_from_args(args)));
            context.print_output(&rpc!(client.put_tenant(PutTenantRequest { tenant })).await?, |_| text)
        }
        Some(TenantsCommand::Remove { name }) => {
            let done = rpc!(client.remove_tenant(RemoveTenantRequest { id: name.clone() })).await?;
            context.print_output(&done, |_| format!("tenant {name} is removed"))
        }
    }
}

pub(crate) async fn fetch_tenants(client: &RegistryAdminClient) -> CliResult<TenantList> {
    let read = client.read_options().unwrap_or_default();
    rpc!(client.list_tenants(read)).await
}

fn tenant_from_args(args: TenantArgs) -> Tenant {
    Tenant {
        id: args.name,
        namespaces: args.namespaces,
        quota: Some(Quota {
            requests_per_second: args.requests_per_second,
            burst: args.burst.unwrap_or(args.requests_per_second),
            services: args.services,
            endpoints: args.endpoints,
        }),
        // The registry that receives the request becomes the tenant's home region.
        region: String::new(),
    }
}

fn render_tenant_list(list: &TenantList) -> String {
    build_tenant_table(list)
        .render_or("no tenants; add one with `isthmus tenants set NAME --namespaces a,b --requests-per-second N`")
}

pub(crate) fn build_tenant_table(list: &TenantList) -> TextTable {
    let mut table = TextTable::new(
        "TENANT | NAMESPACES | HOME | REQUESTS/S | BURST | SERVICES | ENDPOINTS | PROXIES | SENT/S | REJECTED/S | LIMITED TO",
    );
    for row in &list.tenants {
        let Some(tenant) = &row.tenant else { continue };
        let quota = tenant.quota.unwrap_or_default();
        let cap = (row.cap > 0.0).then(|| format!("{} per proxy", format_rate(row.cap)));
        table.add_row(&[
            &tenant.id,
            &tenant.namespaces.join(","),
            &tenant.region,
            &format_limit(quota.requests_per_second),
            &format_limit(quota.burst),
            &format_limit(quota.services.into()),
            &format_limit(quota.endpoints.into()),
            &row.proxies,
            &format_rates_by_region(row, |one| one.used),
            &format_rates_by_region(row, |one| one.refused),
            &cap.unwrap_or_default(),
        ]);
    }
    table
}

/// Formats a rate per region, such as `eu 12.5, us 3`. Omits regions whose rate is zero.
fn format_rates_by_region(row: &TenantRow, rate: impl Fn(&TenantUse) -> f64) -> String {
    let rates = row.uses.iter().map(|one| (&one.region, format_rate(rate(one))));
    format_named_counts(rates.filter(|(_, rate)| rate != "0"))
}

fn format_rate(rate: f64) -> String {
    let text = format!("{rate:.1}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_defaults_to_one_second_of_the_rate() {
        let args = |burst| TenantArgs {
            name: "acme".into(),
            namespaces: vec!["shop".into()],
            requests_per_second: 20.0,
            burst,
            services: 0,
            endpoints: 0,
        };
        assert_eq!(tenant_from_args(args(None)).quota.unwrap().burst, 20.0);
        assert_eq!(tenant_from_args(args(Some(5.0))).quota.unwrap().burst, 5.0);
    }

    #[test]
    fn tenant_over_quota_shows_regional_rates_and_proxy_cap() {
        let uses = [("eu", 60.04, 200.0), ("us", 40.0, 0.0)];
        let uses = uses.map(|(region, used, refused)| TenantUse {
            region: region.into(),
            used,
            refused,
        });
        let row = TenantRow {
            tenant: Some(tenant_from_args(TenantArgs {
                name: "acme".into(),
                namespaces: vec!["shop".into()],
                requests_per_second: 100.0,
                burst: None,
                services: 0,
                endpoints: 0,
            })),
            proxies: 3,
            cap: 20.0,
            uses: uses.into(),
            ..TenantRow::default()
        };
        let text = render_tenant_list(&TenantList {
            tenants: vec![row],
            position: None,
        });
        assert!(text.contains("eu 60, us 40"), "{text}");
        assert!(text.contains("eu 200  "), "{text}");
        assert!(text.trim_end().ends_with("20 per proxy"), "{text}");
    }
}
