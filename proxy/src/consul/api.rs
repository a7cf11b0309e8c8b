//! Dispatches the routes of Consul's API. `server` has already decided that the client may call them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mesh::{
    consul::{CheckStatus, ServiceInstance},
    model::{ServiceName, View},
    route::rank_peer_region,
    subscribe::RegistryConnectivity,
};
use serde_json::{Value, json};
use tracing::warn;

use super::{
    agent::{ConsulAgent, RegistrationRequest},
    blocking::{QueryResult, QueryWatcher},
    catalog::format_service,
    check::{CheckDefinition, parse_status},
    error::{ApiError, ApiResult},
    json::JsonFields,
    loopback::LoopbackListeners,
    query::{CatalogQuery, QueryParams},
    registration::{Registration, require_own_namespace},
    service_table::UnlistedChecks,
};
use crate::config::Config;

/// The index of responses that cannot block.
pub(super) const FIXED_INDEX: u64 = 1;
/// The release whose API this follows. Some clients choose features by it.
const CONSUL_VERSION: &str = "1.20.0";
/// How long an accepted registration waits to appear in this proxy's own view.
const VISIBILITY_WAIT: Duration = Duration::from_secs(1);

/// A route that changes something, with the ID in its path.
pub(super) enum WriteRoute {
    Register,
    Deregister(String),
    Maintenance(String),
    RegisterCheck,
    DeregisterCheck(String),
    /// Without a status, the body has it.
    UpdateCheck(String, Option<CheckStatus>),
}

impl WriteRoute {
    pub(super) fn parse(route: &str) -> Option<Self> {
        let segments: Vec<&str> = route.strip_prefix("agent/")?.splitn(3, '/').collect();
        Some(match segments[..] {
            ["service", "register"] => Self::Register,
            ["service", "deregister", id] => Self::Deregister(id.to_owned()),
            ["service", "maintenance", id] => Self::Maintenance(id.to_owned()),
            ["check", "register"] => Self::RegisterCheck,
            ["check", "deregister", id] => Self::DeregisterCheck(id.to_owned()),
            ["check", "pass", id] => Self::UpdateCheck(id.to_owned(), Some(CheckStatus::Passing)),
            ["check", "warn", id] => Self::UpdateCheck(id.to_owned(), Some(CheckStatus::Warning)),
            ["check", "fail", id] => Self::UpdateCheck(id.to_owned(), Some(CheckStatus::Critical)),
            ["check", "update", id] => Self::UpdateCheck(id.to_owned(), None),
            _ => return None,
        })
    }
}

pub(super) struct ConsulApi {
    pub(super) agent: Arc<ConsulAgent>,
    pub(super) watcher: QueryWatcher,
    pub(super) contact: Arc<RegistryConnectivity>,
    pub(super) loopback: Arc<LoopbackListeners>,
}

impl ConsulApi {
    pub(super) async fn read(&self, route: &str, params: &QueryParams, is_remote: bool) -> QueryResult {
        if let Some(json) = self.read_local_state(route, params)? {
            return Ok((FIXED_INDEX, Bytes::from(json.to_string())));
        }
        let mut query = CatalogQuery::parse(route, params, &self.watcher.directory.namespace)?;
        query.is_remote = is_remote;
        let view = self.watcher.demand.views().load();
        if view.region().is_none() || (params.flag("consistent")? == Some(true) && !self.contact.is_connected()) {
            return Err(ApiError::registry_unreachable());
        }
        if let Some(region) = &query.region
            && view.region() != Some(region)
            && view.region_status(region).is_none()
        {
            return Err(ApiError::invalid(
                "dc",
                format!("{region} is not this region or a peer; see /v1/catalog/datacenters"),
            ));
        }
        drop(view);
        let (index, wait) = params.blocking()?;
        self.watcher.fetch(&query, index, wait).await
    }

    fn read_local_state(&self, route: &str, params: &QueryParams) -> ApiResult<Option<Value>> {
        let config = self.agent.live.current();
        let (node, region) = (&config.workload.id, &config.region);
        let json = match route {
            "agent/services" => return filter_rows(list_own_services(&config), params).map(Some),
            "agent/checks" => return filter_rows(self.list_own_checks(&config), params).map(Some),
            "agent/self" => json!({
                "Config": {"Datacenter": region, "NodeName": node, "Server": false, "Version": CONSUL_VERSION},
                "Member": {"Name": node, "Addr": self.agent.live.address()},
                "Meta": {"cluster": config.cluster, "zone": config.zone},
            }),
            // Also while the registry is down: an application's health check may include this route.
            "status/leader" => json!(config.registry.first()),
            "status/peers" => json!(config.registry),
            "catalog/datacenters" => {
                let view = self.watcher.demand.views().load();
                let mut regions: Vec<_> = view
                    .regions()
                    .map(|peer| &peer.region)
                    .filter(|it| *it != region)
                    .collect();
                regions.sort_by_key(|peer| rank_peer_region(&view, &[], peer));
                regions.insert(0, region);
                json!(regions)
            }
            _ => match route.strip_prefix("agent/service/") {
                Some(id) => list_own_services(&config)
                    .remove(id)
                    .ok_or_else(|| ApiError::NotFound("service", id.to_owned()))?,
                None => return Ok(None),
            },
        };
        match params.get("filter") {
            Some(_) => Err(ApiError::invalid("filter", "is not supported on this route")),
            None => Ok(Some(json)),
        }
    }

    fn list_own_checks(&self, config: &Config) -> BTreeMap<String, Value> {
        let mut rows = BTreeMap::new();
        for (service_id, service) in self.agent.snapshot().services {
            let mut add = |id: &str, name: &str, status: CheckStatus, notes: &str, output: &str| {
                let row = json!({
                    "Node": config.workload.id, "CheckID": id, "Name": name, "Status": status, "Notes": notes,
                    "Output": output, "ServiceID": service_id, "ServiceName": service.registration.name.name(),
                    "ServiceTags": service.registration.metadata.tags,
                });
                rows.insert(id.to_owned(), row);
            };
            for check in &service.checks {
                let definition = &check.definition;
                add(
                    &definition.id,
                    &definition.name,
                    check.status,
                    &definition.notes,
                    &check.output,
                );
            }
            if let Some(reason) = &service.maintenance {
                add(
                    &format!("_service_maintenance:{service_id}"),
                    "Service Maintenance Mode",
                    CheckStatus::Critical,
                    reason,
                    "",
                );
            }
        }
        rows
    }

    /// Not cancel-safe.
    pub(super) async fn write(&self, route: WriteRoute, params: &QueryParams, body: &[u8]) -> ApiResult<()> {
        let (agent, own) = (&self.agent, &self.watcher.directory.namespace);
        require_own_namespace(params.get("ns"), own)?;
        match route {
            WriteRoute::Register => {
                let result = self.register(params, body).await;
                // Some clients, such as Spring, do not report the error.
                result.inspect_err(|error| warn!(error = ?error.to_string(), "Consul registration failed"))
            }
            WriteRoute::Deregister(id) => agent.deregister(&id).await,
            WriteRoute::Maintenance(id) => {
                let is_enabled = params
                    .flag("enable")?
                    .ok_or_else(|| ApiError::invalid("enable", "is missing"))?;
                let reason = is_enabled.then(|| params.get("reason").unwrap_or_default().to_owned());
                agent
                    .edit(|table| table.service_mut(&id).map(|service| service.maintenance = reason))
                    .await
            }
            WriteRoute::RegisterCheck => {
                let mut fields = JsonFields::parse(body)?;
                let missing = || ApiError::invalid("ServiceID", "is missing; checks of a node are not supported");
                let service: String = fields.take("ServiceID")?.ok_or_else(missing)?;
                agent.add_check(&service, CheckDefinition::parse(fields, None)?).await
            }
            WriteRoute::DeregisterCheck(id) => {
                let removal = agent.edit(|table| {
                    table.check_mut(&id)?;
                    table.remove_check(&id);
                    Ok(())
                });
                removal.await
            }
            WriteRoute::UpdateCheck(id, Some(status)) => {
                agent.update_ttl(&id, status, params.get("note").unwrap_or_default())
            }
            WriteRoute::UpdateCheck(id, None) => {
                let mut fields = JsonFields::parse(body)?;
                let status = parse_status(&fields.take::<String>("Status")?.unwrap_or_default())?;
                agent.update_ttl(&id, status, &fields.take::<String>("Output")?.unwrap_or_default())
            }
        }
    }

    async fn register(&self, params: &QueryParams, body: &[u8]) -> ApiResult<()> {
        let (registration, checks) = Registration::parse(body, &self.watcher.directory.namespace)?;
        let unlisted = match params.flag("replace-existing-checks")? {
            Some(true) => UnlistedChecks::Remove,
            _ => UnlistedChecks::Keep,
        };
        self.register_and_wait(RegistrationRequest {
            registration,
            checks,
            unlisted,
        })
        .await
    }

    pub(super) async fn register_and_wait(&self, request: RegistrationRequest) -> ApiResult<()> {
        let name = request.registration.name.clone();
        self.agent.register(request).await?;
        // The registration stands even if the view is late.
        let _ = tokio::time::timeout(VISIBILITY_WAIT, self.wait_until_visible(&name)).await;
        Ok(())
    }

    /// Lets a client find what it has just registered.
    async fn wait_until_visible(&self, name: &ServiceName) {
        let metadata = self.agent.live.current().instance_metadata(name);
        let is_visible = |view: &View| match view.holds_endpoints_of(name) {
            true => ServiceInstance::list(view, name, &self.watcher.directory.region)
                .iter()
                .any(|it| it.metadata == metadata),
            false => view.service(name).is_some(),
        };
        self.watcher.demand.views().wait_for(is_visible).await;
    }
}

fn list_own_services(config: &Config) -> BTreeMap<String, Value> {
    let mut rows = BTreeMap::new();
    for service in config.all_services() {
        let metadata = config.instance_metadata(&service.name);
        if metadata.port.is_none_or(|port| port == service.port) {
            let row = format_service(service.name.name(), &metadata, service.app);
            rows.entry(metadata.id).or_insert(row);
        }
    }
    rows
}

fn filter_rows(rows: BTreeMap<String, Value>, params: &QueryParams) -> ApiResult<Value> {
    let (filter, mut kept) = (params.filter()?, serde_json::Map::new());
    for (id, row) in rows {
        if filter.as_ref().map_or(Ok(true), |filter| filter.matches(&row))? {
            kept.insert(id, row);
        }
    }
    Ok(Value::Object(kept))
}
