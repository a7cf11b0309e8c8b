//! Serves Eureka's routes. `server` has already decided that the client may call them.

use std::time::Duration;

use mesh::{consul::CheckStatus, model::ServiceName};
use serde_json::{Value, json};
use tracing::warn;

use super::{
    listing::{format_applications, format_instance, instances_of},
    request::{
        DOWN, EurekaRead, EurekaWrite, InstanceKey, OUT_OF_SERVICE, UNKNOWN, UP, normalize_name, parse_instance,
        parse_status,
    },
    xml::format_element,
};
use crate::consul::{
    agent::RegistrationRequest,
    api::ConsulApi,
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

impl ConsulApi {
    pub(in crate::consul) async fn read_eureka(
        &self,
        route: &EurekaRead,
        format: BodyFormat,
        is_remote: bool,
    ) -> ApiResult<String> {
        let (root, mut body) = self.build_eureka_body(route, is_remote).await?;
        if format == BodyFormat::Json {
            return Ok(json!({root: body}).to_string());
        }
        if *route == EurekaRead::Delta {
            // py-eureka-client drops the new applications of a delta, so the counts would match after one service
            // replaced another. A hash that never matches makes it fetch the full list.
            (body["apps__hashcode"], body["application"]) = (json!("RELOAD"), json!([]));
        }
        Ok(format_element(root, &body))
    }

    /// Returns the name of the root element and its content.
    async fn build_eureka_body(&self, route: &EurekaRead, is_remote: bool) -> ApiResult<(&'static str, Value)> {
        let app = match route {
            EurekaRead::Applications | EurekaRead::Delta => None,
            EurekaRead::Vip(app) | EurekaRead::Application(app) => Some(app.as_str()),
            EurekaRead::Instance(key) => match self.agent.snapshot().services.get(&key.service_id()) {
                Some(service) => return Ok(("instance", format_own_instance(key, service))),
                None => Some(key.app.as_str()),
            },
        };
        let (version, mut applications) = self.fetch_applications(app, is_remote).await?;
        match route {
            EurekaRead::Application(app) => {
                let found = applications.pop().map(|it| ("application", it));
                found.ok_or_else(|| ApiError::NotFound("application", app.clone()))
            }
            EurekaRead::Instance(key) => {
                let found = instances_of(&applications).find(|it| it["instanceId"] == key.id);
                let found = found.map(|it| ("instance", it.clone()));
                found.ok_or_else(|| ApiError::NotFound("instance", key.id.clone()))
            }
            _ => Ok(("applications", format_applications(version, &applications))),
        }
    }

    /// Fails rather than return a part, because clients keep their last list after an error.
    async fn fetch_applications(&self, app: Option<&str>, is_remote: bool) -> ApiResult<(u64, Vec<Value>)> {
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
        let (version, body) = self.watcher.fetch(&query, 0, Duration::ZERO).await?;
        self.loopback.save(&self.agent.live.current()).await;
        Ok((
            version,
            serde_json::from_slice(&body).expect("the result of a Eureka query is an array"),
        ))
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
        &own.name,
        &key.id,
        own.address.socket,
        status,
        own.metadata.meta.clone(),
    );
    instance["overriddenStatus"] = json!(overridden.unwrap_or(UNKNOWN));
    instance
}
