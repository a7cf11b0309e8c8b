//! Builds the responses of the `catalog` and `health` routes from a view.

use std::{collections::BTreeMap, net::SocketAddr};

use mesh::{
    consul::{AddressMode, ConsulDirectory, InstanceMetadata, ServiceInstance},
    model::{EndpointState, ServiceName, View},
    route::rendezvous::stable_hash,
};
use serde_json::{Value, json};

use super::{
    error::{ApiError, ApiResult},
    eureka::listing::list_applications,
    query::{CatalogQuery, QueryScope, ResponseShape},
};

/// The services that exist in `scope`.
pub(super) fn list_services<'a>(scope: &QueryScope, view: &'a View) -> Vec<&'a ServiceName> {
    let all = view
        .services()
        .filter_map(|(name, entry)| entry.service.is_some().then_some(name));
    match scope {
        QueryScope::Nothing => Vec::new(),
        QueryScope::Service(name) => Vec::from_iter(view.service(name).map(|(service, _)| &service.name)),
        QueryScope::Namespace(namespace) => all.filter(|name| name.namespace() == namespace).collect(),
        QueryScope::Everything => all.collect(),
    }
}

/// A service as the `health` and `agent` routes show it.
pub(super) fn format_service(name: &str, metadata: &InstanceMetadata, address: SocketAddr) -> Value {
    let (passing, warning) = metadata.weights.unwrap_or((1, 1));
    json!({
        "Kind": "", "ID": metadata.id, "Service": name, "Tags": metadata.tags, "Meta": metadata.meta,
        "Address": address.ip(), "Port": address.port(),
        "Weights": {"Passing": passing, "Warning": warning}, "EnableTagOverride": false,
    })
}

/// Builds the response to `query` from `services`, whose endpoints must be loaded.
pub(super) fn build_response(
    query: &CatalogQuery,
    directory: &ConsulDirectory,
    view: &View,
    services: &[&ServiceName],
) -> ApiResult<Value> {
    let mut directory = directory.clone();
    if query.is_remote {
        directory.addresses = AddressMode::Instance;
    }
    if query.is_eureka {
        return list_applications(directory, view, services);
    }
    let builder = ResponseBuilder { query, directory, view };
    let mut rows = Vec::new();
    for name in services {
        rows.extend(builder.build_rows(name)?);
    }
    Ok(combine_rows(&query.shape, &rows))
}

fn combine_rows(shape: &ResponseShape, rows: &[(ServiceInstance, Value)]) -> Value {
    match shape {
        ResponseShape::ServiceNames => {
            let mut names: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
            for (instance, row) in rows {
                let tags = names
                    .entry(row["ServiceName"].as_str().unwrap_or_default())
                    .or_default();
                for tag in &instance.metadata.tags {
                    if !tags.contains(&tag) {
                        tags.push(tag);
                    }
                }
            }
            json!(names)
        }
        ResponseShape::Nodes => {
            let nodes: BTreeMap<_, _> = rows.iter().map(|(it, row)| (&it.metadata.node, row)).collect();
            nodes.into_values().cloned().collect()
        }
        ResponseShape::NodeServices => {
            let services: BTreeMap<_, _> = rows.iter().map(|(it, row)| (&it.metadata.id, row)).collect();
            rows.first().map_or(
                Value::Null,
                |(first, _)| json!({"Node": format_node(first), "Services": services}),
            )
        }
        ResponseShape::CatalogEntries | ResponseShape::HealthEntries | ResponseShape::Checks => {
            rows.iter().map(|(_, row)| row.clone()).collect()
        }
    }
}

struct ResponseBuilder<'a> {
    query: &'a CatalogQuery,
    directory: ConsulDirectory,
    view: &'a View,
}

impl ResponseBuilder<'_> {
    fn build_rows(&self, name: &ServiceName) -> ApiResult<Vec<(ServiceInstance, Value)>> {
        let (query, directory) = (self.query, &self.directory);
        let instances = directory.list_instances(self.view, name, query.region.as_ref());
        let selects_all =
            query.tags.is_empty() && query.node_meta.is_empty() && query.filter.is_none() && query.node.is_none();
        let is_shared = selects_all && directory.are_interchangeable(&instances, query.region.as_ref());
        let mut rows = Vec::new();
        for mut instance in instances {
            self.complete_meta(&mut instance);
            // A filter sees the application's own address, so that no port is opened for an instance that it drops.
            let own = instance.application_address(self.view, instance.port);
            let row = self.format_row(
                &instance,
                own.unwrap_or(SocketAddr::new(instance.endpoint.address, instance.port)),
            );
            if self.is_selected(&instance, &row)? && query.status.is_none_or(|status| status == instance.status()) {
                rows.push((instance, row));
            }
        }
        if matches!(
            query.shape,
            ResponseShape::ServiceNames | ResponseShape::Checks | ResponseShape::Nodes
        ) {
            return Ok(rows);
        }
        let mut reachable = Vec::new();
        for (instance, _) in rows {
            let addresses = directory.find_addresses(self.view, &instance, is_shared);
            let addresses =
                addresses.map_err(|error| ApiError::Unavailable(format!("cannot open a port for {name}: {error}")))?;
            if let Some(address) = addresses.first() {
                let row = self.format_row(&instance, *address);
                reachable.push((instance, row));
            }
        }
        Ok(reachable)
    }

    fn is_selected(&self, instance: &ServiceInstance, row: &Value) -> ApiResult<bool> {
        let query = self.query;
        let node_meta = instance.node_meta().map(|(key, value)| format!("{key}:{value}"));
        Ok(query.filter.as_ref().map_or(Ok(true), |filter| filter.matches(row))?
            && query.node.as_ref().is_none_or(|node| *node == instance.metadata.node)
            && query.tags.iter().all(|tag| instance.has_tag(tag))
            && query.node_meta.iter().all(|pair| node_meta.contains(pair)))
    }

    /// Adds the workload's labels and, for scrapers, the application's other ports.
    fn complete_meta(&self, instance: &mut ServiceInstance) {
        let mut meta = BTreeMap::<String, String>::from(&instance.endpoint.labels);
        meta.retain(|key, _| !key.starts_with("isthmus.dev/"));
        for port in instance
            .service
            .ports
            .iter()
            .filter(|port| port.number != instance.port)
        {
            if self.directory.addresses == AddressMode::Instance
                && let Some(address) = instance.application_address(self.view, port.number)
            {
                meta.insert(format!("port_{}", port.name), address.port().to_string());
            }
        }
        meta.append(&mut instance.metadata.meta);
        instance.metadata.meta = meta;
    }

    fn format_row(&self, instance: &ServiceInstance, address: SocketAddr) -> Value {
        let service = &instance.service.name;
        let name = match self.query.namespace.as_ref() == Some(service.namespace()) {
            true => service.name().to_owned(),
            false => service.to_string(),
        };
        let (node, service) = (
            format_node(instance),
            format_service(&name, &instance.metadata, address),
        );
        match self.query.shape {
            ResponseShape::Nodes => node,
            ResponseShape::NodeServices => service,
            ResponseShape::Checks => format_check(instance, &name),
            ResponseShape::HealthEntries => {
                json!({"Node": node, "Service": service, "Checks": [format_check(instance, &name)]})
            }
            ResponseShape::ServiceNames | ResponseShape::CatalogEntries => {
                let mut row = json!({"ServiceName": name, "NodeMeta": node["Meta"]});
                for key in ["ID", "Node", "Address", "Datacenter", "TaggedAddresses"] {
                    row[key] = node[key].clone();
                }
                for key in [
                    "Kind",
                    "ID",
                    "Tags",
                    "Meta",
                    "Address",
                    "Port",
                    "Weights",
                    "EnableTagOverride",
                ] {
                    row[format!("Service{key}")] = service[key].clone();
                }
                row
            }
        }
    }
}

fn format_node(instance: &ServiceInstance) -> Value {
    let (endpoint, node) = (&instance.endpoint, &instance.metadata.node);
    let (region, address) = (
        &endpoint.locality.region,
        endpoint.fronted_address().unwrap_or(endpoint.address),
    );
    // Traefik keeps statuses by node ID and service ID, and replicas usually have the same service ID.
    let hash = stable_hash(format!("{region}/{node}").as_bytes());
    let id = format!("{:08x}-0000-8000-8000-{:012x}", hash >> 32, hash & 0xffff_ffff);
    json!({
        "ID": id, "Node": node, "Address": address, "Datacenter": region,
        "TaggedAddresses": {"lan": address, "wan": address}, "Meta": BTreeMap::from(instance.node_meta()),
    })
}

/// One check stands for all: the catalog has only the endpoint's state.
fn format_check(instance: &ServiceInstance, name: &str) -> Value {
    let (metadata, state) = (&instance.metadata, instance.endpoint.state);
    let kind = if state == EndpointState::Maintenance {
        "_service_maintenance"
    } else {
        "service"
    };
    json!({
        "Node": metadata.node, "CheckID": format!("{kind}:{}", metadata.id), "Name": "Endpoint state",
        "Status": instance.status(), "Notes": "", "Output": state.as_str(),
        "ServiceID": metadata.id, "ServiceName": name, "ServiceTags": metadata.tags,
    })
}
