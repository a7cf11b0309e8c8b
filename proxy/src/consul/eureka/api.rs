//! Serves Eureka's routes. `server` has already decided that the client may call them.

use std::time::Duration;

use bytes::Bytes;
use mesh::{consul::CheckStatus, model::ServiceName};
use serde_json::{Value, json};
use tracing::warn;

use super::{
    listing::{find_spelling, format_instance},
    request::{
        DOWN, EurekaRead, EurekaWrite, InstanceKey, OUT_OF_SERVICE, UNKNOWN, UP, normalize_name, parse_instance,
        parse_status,
    },
    xml::format_element,
};
use crate::consul::{
    agent::RegistrationRequest,
    api::ConsulApi,
    blocking::QueryResult,
    error::{ApiError, ApiResult},
    query::{CatalogQuery, QueryParams, QueryScope},
    registration::EUREKA_VIP_KEY,
    service_table::{AgentService, UnlistedChecks},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::consul) enum BodyFormat {
    Json,
    Xml,
}

impl BodyFormat {
    fn encode(self, root: &str, content: &Value) -> Bytes {
        Bytes::from(match self {
            Self::Json => json!({root: content}).to_string(),
            Self::Xml => format_element(root, content),
        })
    }
}

impl ConsulApi {
    pub(in crate::consul) async fn read_eureka(
        &self,
        route: &EurekaRead,
        format: BodyFormat,
        is_remote: bool,
    ) -> ApiResult<Bytes> {
        let app = match route {
            EurekaRead::Applications | EurekaRead::Delta => None,
            EurekaRead::Vip(app) | EurekaRead::Application(app) => Some(app.as_str()),
            EurekaRead::Instance(key) => match self.agent.snapshot().services.get(&key.service_id()) {
                Some(service) if !is_remote => return Ok(format.encode("instance", &format_own_instance(key, service))),
                _ => Some(key.app.as_str()),
            },
        };
        let (version, body) = self.fetch_applications(app, is_remote).await?;
        let parse = || serde_json::from_slice::<Value>(&body).expect("results are JSON")["applications"].take();
        match route {
            EurekaRead::Application(app) => {
                let (list, name) = (parse(), app.to_ascii_uppercase());
                // Any spelling will do if this one is not listed.
                let found = items_of(&list["application"]).min_by_key(|it| it["name"] != name);
                let found = found.ok_or_else(|| ApiError::NotFound("application", app.clone()))?;
                Ok(format.encode("application", found))
            }
            EurekaRead::Instance(key) => {
                let list = parse();
                let mut instances = items_of(&list["application"]).flat_map(|it| items_of(&it["instance"]));
                let found = instances.find(|it| it["instanceId"] == key.id);
                let found = found.ok_or_else(|| ApiError::NotFound("instance", key.id.clone()))?;
                Ok(format.encode("instance", found))
            }
            _ if format == BodyFormat::Json => Ok(body),
            EurekaRead::Delta => {
                // py-eureka-client drops the new applications of a delta, so the counts would match after one service
                // replaced another. A hash that never matches makes it fetch the full list when the version changes.
                let delta = json!({"versions__delta": version, "apps__hashcode": "RELOAD"});
                Ok(format.encode("applications", &delta))
            }
            _ => Ok(format.encode("applications", &parse())),
        }
    }

    /// Fails while endpoints are missing, because clients keep their last list after an error.
    async fn fetch_applications(&self, app: Option<&str>, is_remote: bool) -> QueryResult {
        if self.watcher.demand.views().load().region().is_none() {
            return Err(ApiError::registry_unreachable());
        }
        let own = &self.watcher.directory.namespace;
        let mut query = CatalogQuery::parse("catalog/services", &QueryParams::parse("")?, own)?;
        (query.is_eureka, query.is_remote) = (true, is_remote);
        if let Some(app) = app {
            let name = ServiceName::new(&normalize_name(app), own.clone());
            query.scope = name.map_or(QueryScope::Nothing, QueryScope::Service);
        }
        let result = self.watcher.fetch(&query, 0, Duration::ZERO).await?;
        self.loopback.save(&self.agent.live.current()).await;
        Ok(result)
    }

    /// Not cancel-safe.
    pub(in crate::consul) async fn write_eureka(&self, route: EurekaWrite, body: &[u8]) -> ApiResult<()> {
        match route {
            EurekaWrite::Register(app) => {
                let result = self.register_instance(&app, body).await;
                // Clients log only the status code.
                result.inspect_err(|error| warn!(error = ?error.to_string(), "Eureka registration failed"))
            }
            EurekaWrite::Heartbeat(key, status) => {
                let mut table = self.agent.snapshot();
                let service = &*table.service_mut(&key.service_id())?;
                // The registration with this status was lost. After 404, the client sends it again.
                if service.maintenance.is_none() && status.is_some_and(|it| it != reported_status(&key, service)) {
                    return Err(ApiError::NotFound("instance", key.id));
                }
                self.agent.update_ttl(&key.lease_check_id(), CheckStatus::Passing, "")
            }
            EurekaWrite::Cancel(key) => self.agent.deregister(&key.service_id()).await,
            EurekaWrite::Override(key, status) => {
                let (id, reason) = (key.service_id(), (status != UP).then(|| status.to_owned()));
                self.agent
                    .edit(|table| table.service_mut(&id).map(|service| service.maintenance = reason))
                    .await
            }
        }
    }

    async fn register_instance(&self, app: &str, body: &[u8]) -> ApiResult<()> {
        let (key, registration, checks) = parse_instance(app, body, &self.watcher.directory.namespace)?;
        if let Some(vip) = registration.metadata.meta.get(EUREKA_VIP_KEY)
            && normalize_name(vip) != registration.name.name()
        {
            warn!(
                ?app,
                ?vip,
                "vipAddress is not listed; clients must use the application's name"
            );
        }
        let request = RegistrationRequest {
            registration,
            checks,
            unlisted: UnlistedChecks::Remove,
        };
        self.register_and_wait(request).await?;
        // Registering again renews the lease. This fails only if the instance was canceled meanwhile.
        let _ = self.agent.update_ttl(&key.lease_check_id(), CheckStatus::Passing, "");
        Ok(())
    }
}

fn items_of(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// The status in the instance's last registration.
fn reported_status<'a>(key: &InstanceKey, service: &'a AgentService) -> &'a str {
    let check = service
        .checks
        .iter()
        .find(|it| it.definition.id == key.status_check_id());
    check.map_or(UP, |it| it.definition.notes.as_str())
}

pub(super) fn format_own_instance(key: &InstanceKey, service: &AgentService) -> Value {
    // Maintenance through Consul's API can have any reason.
    let reason = service.maintenance.as_deref();
    let overridden = reason.map(|it| parse_status("reason", it).unwrap_or(OUT_OF_SERVICE));
    let status = match overridden.unwrap_or(reported_status(key, service)) {
        UP if service.checks.iter().any(|it| it.status == CheckStatus::Critical) => DOWN,
        other => other,
    };
    let own = &service.registration;
    let mut instance = format_instance(
        find_spelling(&own.name, &own.metadata.meta),
        &key.id,
        own.address.socket,
        status,
        own.metadata.meta.clone(),
    );
    instance["overriddenStatus"] = json!(overridden.unwrap_or(UNKNOWN));
    instance
}
