//! `isthmus services`, `endpoints` and `resolve`: list the service catalog and resolve names.

use mesh::input::format_host_port;
use proto::{
    admin::v1::{
        EndpointList, Export, ListEndpointsRequest, ListServicesRequest, ReadOptions, ReleaseUnverifiedRequest,
        RemoveServiceRequest, ResolveReply, ResolveRequest, ServiceList, ServiceRow, SetMaintenanceRequest,
    },
    registry::v1::{Endpoint, EndpointState, Service},
};

use crate::{
    args::{EndpointsArgs, EndpointsCommand, ResolveArgs, ServicesArgs, ServicesCommand},
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliResult},
    render::{TextTable, join_items},
};

pub(crate) async fn run(context: &CommandContext, args: ServicesArgs) -> CliResult {
    let client = context.connect_client().await?;
    if let Some(ServicesCommand::Remove { service }) = args.command {
        let text = format!("{service} is removed, with its export");
        let done = rpc!(client.remove_service(RemoveServiceRequest { service })).await?;
        return context.print_output(&done, |_| text);
    }
    let services = fetch_services(&client, client.read_options(), args.namespace).await?;
    context.print_output(&services, render_service_list)
}

/// Fetches the services of `namespace`, or of all namespaces if it is empty.
pub(crate) async fn fetch_services(
    client: &RegistryAdminClient,
    read: Option<ReadOptions>,
    namespace: String,
) -> CliResult<ServiceList> {
    rpc!(client.list_services(ListServicesRequest { read, namespace })).await
}

pub(crate) async fn fetch_endpoints(client: &RegistryAdminClient, service: &str) -> CliResult<EndpointList> {
    let (read, service) = (client.read_options(), service.to_owned());
    rpc!(client.list_endpoints(ListEndpointsRequest { read, service })).await
}

fn render_service_list(list: &ServiceList) -> String {
    let mut text =
        build_service_table(&list.services).render_or("no services; a proxy with a [[service]] section registers one");
    let conflicts = list.services.iter().filter_map(|row| row.service.as_ref());
    let mut conflicts = conflicts.filter(|service| !service.conflict.is_empty()).peekable();
    if conflicts.peek().is_some() {
        text.push_str("\nregions define these differently (the local definition wins, then the oldest export):");
    }
    for service in conflicts {
        text += &format!("\n{}: {}", format_service_name(service), service.conflict);
    }
    text
}

/// Formats a service's name as `<name>.<namespace>`.
pub(crate) fn format_service_name(service: &Service) -> String {
    format!("{}.{}", service.name, service.namespace)
}

pub(crate) fn build_service_table(services: &[ServiceRow]) -> TextTable {
    let mut table = TextTable::new("SERVICE | PORTS | READY | ENDPOINTS | REGIONS | EXPORTED TO | ADDRESS");
    for row in services {
        let Some(service) = &row.service else { continue };
        let ports = service.ports.iter();
        let ports = ports.map(|port| format!("{}/{}", port.number, port.protocol));
        table.add_row(&[
            &format_service_name(service),
            &join_items(ports, ","),
            &row.ready,
            &row.endpoints,
            &service.origins.join(","),
            &row.export.as_ref().map(format_export_targets).unwrap_or_default(),
            &service.virtual_ips.first().cloned().unwrap_or_default(),
        ]);
    }
    table
}

/// Formats the regions that a service is exported to.
pub(crate) fn format_export_targets(export: &Export) -> String {
    match export.to_all {
        true => "all".to_owned(),
        false => export.to.join(","),
    }
}

pub(crate) async fn run_endpoints_command(context: &CommandContext, args: EndpointsArgs) -> CliResult {
    let client = context.connect_client().await?;
    let (list, none) = match args.command {
        Some(EndpointsCommand::ReleaseUnverified) => {
            let done = rpc!(client.release_unverified(ReleaseUnverifiedRequest {})).await?;
            return context.print_output(&done, |_| "unverified endpoints are removed".to_owned());
        }
        Some(EndpointsCommand::Maintenance { id, end }) => {
            let none =
                format!("{id} has no endpoints now; the change applies when it returns, or to /healthz of an ingress");
            let request = SetMaintenanceRequest { id, end };
            (rpc!(client.set_maintenance(request)).await?, none)
        }
        None => {
            // clap requires either a subcommand or a service.
            let service = args.service.unwrap_or_default();
            let none = format!("{service} has no endpoints; check that its proxies are running");
            (fetch_endpoints(&client, &service).await?, none)
        }
    };
    context.print_output(&list, |list| build_endpoint_table(&list.endpoints).render_or(&none))
}

pub(crate) fn build_endpoint_table(endpoints: &[Endpoint]) -> TextTable {
    let mut table = TextTable::new("ENDPOINT | LOCALITY | CLUSTER | ADDRESS | STATE | WEIGHT | IDENTITY");
    for endpoint in endpoints {
        table.add_row(&[
            &endpoint.id,
            &format_locality(endpoint),
            &endpoint.cluster,
            &format_host_port(&endpoint.address, endpoint.inbound_port),
            &format_endpoint_state(endpoint),
            &endpoint.weight,
            &describe_direct_transport(endpoint).unwrap_or_else(|| endpoint.spiffe_id.clone()),
        ]);
    }
    table
}

/// Says how an endpoint without a proxy is called; `None` if it has a proxy.
pub(crate) fn describe_direct_transport(endpoint: &Endpoint) -> Option<String> {
    Some(match endpoint.direct.as_ref()?.tls_server_name.as_str() {
        "" => "no proxy, plain text".to_owned(),
        name => format!("no proxy, TLS to {name}"),
    })
}

pub(crate) fn format_locality(endpoint: &Endpoint) -> String {
    format!("{}/{}", endpoint.region, endpoint.zone)
}

pub(crate) fn format_state(state: EndpointState) -> String {
    state.as_str_name().trim_start_matches("ENDPOINT_STATE_").to_lowercase()
}

pub(crate) fn format_endpoint_state(endpoint: &Endpoint) -> String {
    let names = endpoint.labels.get(mesh::model::SINGLE_ACTIVE_LABEL);
    let is_single_active = names.is_some_and(|names| names.split('.').any(|name| name == endpoint.service));
    let suffix = if endpoint.unverified { " (unverified)" } else { "" };
    if is_single_active && endpoint.state() == proto::registry::v1::EndpointState::Unhealthy {
        return format!("standby{suffix}");
    }
    let name = format_state(endpoint.state());
    format!("{name}{suffix}")
}

/// Splits `REGION[/ZONE]`.
pub(crate) fn parse_locality(text: &str) -> (String, String) {
    let (region, zone) = text.split_once('/').unwrap_or((text, ""));
    (region.to_owned(), zone.to_owned())
}

pub(crate) async fn resolve_name(context: &CommandContext, args: ResolveArgs) -> CliResult {
    let client = context.connect_client().await?;
    let (from_region, from_zone) = parse_locality(&args.from);
    let request = ResolveRequest {
        read: client.read_options(),
        name: args.name.clone(),
        from_region,
        from_zone,
    };
    let reply = rpc!(client.resolve(request)).await?;
    context.print_output(&reply, render_resolve_reply)?;
    if reply.code == "NXDOMAIN" {
        let hint =
            "`isthmus services` lists the names that do; a peer's service must be exported there and accepted here";
        return Err(CliError::not_found(format!("{} does not resolve in this region", args.name)).with_hint(hint));
    }
    Ok(())
}

fn render_resolve_reply(reply: &ResolveReply) -> String {
    let mut text = join_items([&reply.code].into_iter().chain(&reply.records), "\n");
    if !reply.endpoints.is_empty() {
        text += &format!("\n\n{}", build_endpoint_table(&reply.endpoints).render_or(""));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locality_zone_is_optional() {
        assert_eq!(parse_locality("eu/b"), ("eu".to_owned(), "b".to_owned()));
        assert_eq!(parse_locality("eu"), ("eu".to_owned(), String::new()));
        assert_eq!(parse_locality(""), (String::new(), String::new()));
    }

    #[test]
    fn endpoint_without_a_proxy_shows_its_transport_instead_of_an_identity() {
        let endpoints = ["", "db.example.com"].map(|name| Endpoint {
            spiffe_id: "spiffe://eu/no-proxy".into(),
            direct: Some(proto::registry::v1::DirectTarget {
                tls_server_name: name.into(),
                ..Default::default()
            }),
            ..Endpoint::default()
        });
        let text = build_endpoint_table(&endpoints).render_or("none");
        assert!(text.contains("no proxy, plain text") && text.contains("no proxy, TLS to db.example.com"));
        assert!(!text.contains("spiffe"), "{text}");
    }

    #[test]
    fn endpoint_row_marks_unverified_and_brackets_ipv6() {
        let endpoint = Endpoint {
            address: "fd00::1".into(),
            inbound_port: 15006,
            state: EndpointState::Ready.into(),
            unverified: true,
            ..Endpoint::default()
        };
        let text = build_endpoint_table(&[endpoint]).render_or("none");
        assert!(
            text.contains("[fd00::1]:15006") && text.contains("ready (unverified)"),
            "{text}"
        );
    }
}
