//! Lists services as Eureka applications. Clients cache the list for about a minute, so one instance at the service's
//! address stands for all endpoints, and the proxy chooses among them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
};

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

/// Metadata from which clients take another port to call on the listed host.
const PORT_KEYS: [&str; 4] = ["management.port", "jmx.port", "gRPC_port", "gRPC.port"];

/// Returns the response to `GET apps`, with the applications that have instances.
pub(in crate::consul) fn list_applications(
    mut directory: ConsulDirectory,
    view: &View,
    services: &[&ServiceName],
) -> ApiResult<Value> {
    // Eureka's clients cannot ask for a peer.
    directory.failover = true;
    // A headless service takes a loopback port for each endpoint, so the others get theirs first.
    let mut services = services.to_vec();
    services.sort_by_key(|name| view.service(name).is_some_and(|(service, _)| service.headless));
    let mut instances = Vec::new();
    for name in services {
        match list_instances(&directory, view, name) {
            Ok(rows) => instances.extend(rows),
            // Unlike other errors, this one would fail every poll. The forwarder has logged it.
            Err(error) if error.kind() == io::ErrorKind::QuotaExceeded => {}
            Err(error) => return Err(ApiError::Unavailable(format!("cannot open a port for {name}: {error}"))),
        }
    }
    Ok(format_applications(&instances))
}

fn list_instances(directory: &ConsulDirectory, view: &View, name: &ServiceName) -> io::Result<Vec<Value>> {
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
        let addresses = directory.find_addresses(view, &group[0], is_shared)?;
        let Some(address) = addresses.first() else { continue };
        let status = if group.iter().any(ServiceInstance::is_usable) {
            UP
        } else if group.iter().all(|it| it.endpoint.state == EndpointState::Maintenance) {
            OUT_OF_SERVICE
        } else {
            DOWN
        };
        let mut spellings: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let registered = group.iter().map(|it| find_spelling(name, &it.metadata.meta));
        for [app, vip] in registered.chain(is_shared.then(|| find_spelling(name, &BTreeMap::new()))) {
            spellings.entry(app).or_default().insert(vip);
        }
        let meta = find_common_meta(&group, directory.addresses);
        for (app, vips) in spellings {
            let spelling = [app, Vec::from_iter(vips).join(",")];
            rows.push(format_instance(spelling, &id, *address, status, meta.clone()));
        }
    }
    Ok(rows)
}

/// The entries that hold at the listed address, whichever instance gets a request.
fn find_common_meta(group: &[ServiceInstance], mode: AddressMode) -> BTreeMap<String, String> {
    let has_port = |text: &str| match mode {
        AddressMode::Instance => true,
        AddressMode::Virtual => text.parse::<u16>().is_ok_and(|it| group[0].service.port(it).is_some()),
        AddressMode::Loopback => false,
    };
    let mut meta = group[0].metadata.meta.clone();
    meta.retain(|key, value| {
        (!PORT_KEYS.contains(&key.as_str()) || has_port(value.as_str()))
            && group.iter().all(|it| it.metadata.meta.get(key) == Some(&*value))
    });
    meta
}

/// An instance's `app` and `vipAddress`. Both must be spellings of `name`, or a workload could attract the calls of a
/// service that it may not serve.
pub(super) fn find_spelling(name: &ServiceName, meta: &BTreeMap<String, String>) -> [String; 2] {
    let [app, vip] = [EUREKA_APP_KEY, EUREKA_VIP_KEY].map(|key| {
        let spelling = meta.get(key).filter(|it| normalize_name(it) == name.name());
        spelling.map_or(name.name(), String::as_str)
    });
    [app.to_ascii_uppercase(), vip.to_owned()]
}

pub(super) fn format_instance(
    [app, vip]: [String; 2],
    id: &str,
    address: SocketAddr,
    status: &str,
    mut meta: BTreeMap<String, String>,
) -> Value {
    meta.retain(|key, _| ![EUREKA_APP_KEY, EUREKA_VIP_KEY].contains(&key.as_str()));
    // Clients paste it into URLs.
    let host = match address {
        SocketAddr::V4(_) => address.ip().to_string(),
        SocketAddr::V6(_) => format!("[{}]", address.ip()),
    };
    json!({
        "instanceId": id, "app": app, "vipAddress": vip, "metadata": meta,
        "hostName": host, "ipAddr": address.ip(), "homePageUrl": format!("http://{address}/"),
        "port": {"$": address.port(), "@enabled": "true"}, "securePort": {"$": 443, "@enabled": "false"},
        "status": status, "overriddenStatus": UNKNOWN, "actionType": "MODIFIED",
        "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
    })
}

/// A delta has all applications too, so it needs no history. After a removal, the client counts more instances than the
/// hash does, and fetches the full list.
pub(super) fn format_applications(instances: &[Value]) -> Value {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut by_app: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for instance in instances {
        let [app, status] = ["app", "status"].map(|key| instance[key].as_str().unwrap_or_default());
        *counts.entry(status).or_default() += 1;
        by_app.entry(app).or_default().push(instance);
    }
    let apps = Vec::from_iter(by_app.iter().map(|(name, it)| json!({"name": name, "instance": it})));
    let hash: Vec<_> = counts
        .iter()
        .map(|(status, count)| format!("{status}_{count}_"))
        .collect();
    json!({"applications": {"versions__delta": "1", "apps__hashcode": hash.concat(), "application": apps}})
}
