//! Lists services as Eureka applications. Clients cache the list for about a minute, so one instance at the service's
//! address stands for all endpoints, and the proxy chooses among them.

use std::{collections::BTreeMap, net::SocketAddr};

use mesh::{
    consul::{AddressMode, ConsulDirectory, ServiceInstance},
    model::{EndpointState, ServiceName, View},
};
use serde_json::{Value, json};

use super::request::{DOWN, OUT_OF_SERVICE, UNKNOWN, UP, normalize_name};
use crate::consul::{
    error::{ApiError, ApiResult},
    registration::{EUREKA_APP_KEY, EUREKA_VIP_KEY},
};

/// Returns an array with the applications that have instances.
pub(in crate::consul) fn list_applications(
    mut directory: ConsulDirectory,
    view: &View,
    services: &[&ServiceName],
) -> ApiResult<Value> {
    // Eureka's clients cannot ask for a peer.
    directory.failover = true;
    let mut applications = Vec::new();
    for name in services {
        let instances = list_instances(&directory, view, name)?;
        if let Some(first) = instances.first() {
            applications.push(json!({"name": first["app"], "instance": instances}));
        }
    }
    Ok(Value::Array(applications))
}

fn list_instances(directory: &ConsulDirectory, view: &View, name: &ServiceName) -> ApiResult<Vec<Value>> {
    let instances = directory.list_instances(view, name, None);
    let is_shared = directory.addresses != AddressMode::Instance && !instances.iter().any(|it| it.service.headless);
    let mut groups: BTreeMap<String, Vec<ServiceInstance>> = BTreeMap::new();
    for instance in instances {
        let id = match is_shared {
            true => format!("{name}:{}", instance.port),
            false => instance.endpoint.id.to_string(),
        };
        groups.entry(id).or_default().push(instance);
    }
    let mut rows = Vec::new();
    for (id, group) in groups {
        let addresses = directory.find_addresses(view, &group[0], is_shared);
        let addresses =
            addresses.map_err(|error| ApiError::Unavailable(format!("cannot open a port for {name}: {error}")))?;
        let status = if group.iter().any(ServiceInstance::is_usable) {
            UP
        } else if group.iter().all(|it| it.endpoint.state == EndpointState::Maintenance) {
            OUT_OF_SERVICE
        } else {
            DOWN
        };
        let mut meta = find_common_meta(&group);
        if directory.addresses != AddressMode::Instance {
            // The listed address does not have this port.
            meta.remove("management.port");
        }
        if let Some(address) = addresses.first() {
            rows.push(format_instance(name, &id, *address, status, meta));
        }
    }
    Ok(rows)
}

/// The entries that hold whichever instance gets a request, and the spelling of the names if any instance has one.
fn find_common_meta(group: &[ServiceInstance]) -> BTreeMap<String, String> {
    let mut meta: BTreeMap<_, _> = group.iter().flat_map(|it| it.metadata.meta.clone()).collect();
    meta.retain(|key, value| {
        [EUREKA_APP_KEY, EUREKA_VIP_KEY].contains(&key.as_str())
            || group.iter().all(|it| it.metadata.meta.get(key) == Some(&*value))
    });
    meta
}

pub(super) fn format_instance(
    name: &ServiceName,
    id: &str,
    address: SocketAddr,
    status: &str,
    mut meta: BTreeMap<String, String>,
) -> Value {
    // With any other name, a workload could attract the calls of a service that it may not serve.
    let [app, vip] = [EUREKA_APP_KEY, EUREKA_VIP_KEY].map(|key| {
        let spelling = meta.remove(key).filter(|it| normalize_name(it) == name.name());
        spelling.unwrap_or_else(|| name.name().to_owned())
    });
    // Clients paste it into URLs.
    let host = match address {
        SocketAddr::V4(_) => address.ip().to_string(),
        SocketAddr::V6(_) => format!("[{}]", address.ip()),
    };
    json!({
        "instanceId": id, "app": app.to_ascii_uppercase(), "vipAddress": vip, "metadata": meta,
        "hostName": host, "ipAddr": address.ip(), "homePageUrl": format!("http://{address}/"),
        "port": {"$": address.port(), "@enabled": "true"}, "securePort": {"$": 443, "@enabled": "false"},
        "status": status, "overriddenStatus": UNKNOWN, "actionType": "MODIFIED",
        "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
    })
}

pub(super) fn instances_of(applications: &[Value]) -> impl Iterator<Item = &Value> {
    applications.iter().filter_map(|it| it["instance"].as_array()).flatten()
}

/// A delta has all applications too, so it needs no history. After a removal, the client counts more instances than the
/// hash does, and fetches the full list.
pub(super) fn format_applications(version: u64, applications: &[Value]) -> Value {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for status in instances_of(applications).filter_map(|it| it["status"].as_str()) {
        *counts.entry(status).or_default() += 1;
    }
    let hash: Vec<_> = counts
        .iter()
        .map(|(status, count)| format!("{status}_{count}_"))
        .collect();
    json!({"versions__delta": version.to_string(), "apps__hashcode": hash.concat(), "application": applications})
}
