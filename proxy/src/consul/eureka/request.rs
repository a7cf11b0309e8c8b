//! Parses Eureka's routes and registrations. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::model::{Namespace, ServiceName};
use serde_json::{Value, json};

use crate::consul::{
    check::CheckDefinition,
    error::{ApiError, ApiResult},
    json::JsonFields,
    query::{QueryParams, percent_decode},
    registration::{EUREKA_APP_KEY, EUREKA_VIP_KEY, Registration},
};

pub(super) const UP: &str = "UP";
pub(super) const DOWN: &str = "DOWN";
pub(super) const OUT_OF_SERVICE: &str = "OUT_OF_SERVICE";
pub(super) const UNKNOWN: &str = "UNKNOWN";
const STATUSES: [&str; 5] = [UP, DOWN, "STARTING", OUT_OF_SERVICE, UNKNOWN];
/// As in Eureka.
const LEASE_SECONDS_DEFAULT: u32 = 90;

pub(super) fn parse_status(field: &str, text: &str) -> ApiResult<&'static str> {
    let found = STATUSES.into_iter().find(|status| status.eq_ignore_ascii_case(text));
    found.ok_or_else(|| ApiError::invalid(field, format!("must be one of {}", STATUSES.join(", "))))
}

/// The name of an application's service.
pub(super) fn normalize_name(app: &str) -> String {
    app.to_ascii_lowercase().replace(['_', '.'], "-")
}

/// Names an instance. Its ID is unique only within its application.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::consul) struct InstanceKey {
    pub(super) app: String,
    pub(super) id: String,
}

impl InstanceKey {
    pub(super) fn service_id(&self) -> String {
        format!("{}:{}", normalize_name(&self.app), self.id)
    }

    pub(super) fn lease_check_id(&self) -> String {
        format!("lease:{}", self.service_id())
    }

    /// This check exists while the instance reports another status than `UP`. It fails, and has the status as its notes.
    pub(super) fn status_check_id(&self) -> String {
        format!("status:{}", self.service_id())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::consul) enum EurekaRead {
    Applications,
    Delta,
    Vip(String),
    Application(String),
    Instance(InstanceKey),
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::consul) enum EurekaWrite {
    Register(String),
    /// With the instance's own status, if the client sends it.
    Heartbeat(InstanceKey, Option<&'static str>),
    Cancel(InstanceKey),
    /// `UP` removes the override.
    Override(InstanceKey, &'static str),
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::consul) enum EurekaRoute {
    Read(EurekaRead),
    Write(EurekaWrite),
}

impl EurekaRoute {
    /// `path` is what follows `/eureka/`.
    pub(in crate::consul) fn parse(method: &str, path: &str, query: &str) -> ApiResult<Self> {
        let (path, params) = (percent_decode(path)?, QueryParams::parse(query)?);
        let path = path.strip_prefix("v2/").unwrap_or(&path);
        let segments: Vec<&str> = path.trim_matches('/').split('/').collect();
        // Clients do not escape the slashes in an ID.
        let key = |app: &str, id: &[&str]| InstanceKey {
            app: app.to_owned(),
            id: id.join("/"),
        };
        Ok(match (method, segments.as_slice()) {
            ("GET", ["apps"]) => Self::Read(EurekaRead::Applications),
            ("GET", ["apps", "delta"]) => Self::Read(EurekaRead::Delta),
            ("GET", ["vips", vip]) => Self::Read(EurekaRead::Vip((*vip).to_owned())),
            ("GET", ["apps", app]) => Self::Read(EurekaRead::Application((*app).to_owned())),
            ("GET", ["apps", app, id @ ..]) => Self::Read(EurekaRead::Instance(key(app, id))),
            ("POST", ["apps", app]) => Self::Write(EurekaWrite::Register((*app).to_owned())),
            ("PUT", ["apps", _, _, .., "metadata"]) => return Err(ApiError::UnknownEurekaRoute),
            ("PUT", ["apps", app, id @ .., "status"]) if !id.is_empty() => {
                let status = parse_status("value", params.get("value").unwrap_or_default())?;
                Self::Write(EurekaWrite::Override(key(app, id), status))
            }
            ("DELETE", ["apps", app, id @ .., "status"]) if !id.is_empty() => {
                Self::Write(EurekaWrite::Override(key(app, id), UP))
            }
            ("PUT", ["apps", app, id @ ..]) => {
                let status = params.get("status").map(|text| parse_status("status", text));
                Self::Write(EurekaWrite::Heartbeat(key(app, id), status.transpose()?))
            }
            ("DELETE", ["apps", app, id @ ..]) => Self::Write(EurekaWrite::Cancel(key(app, id))),
            _ => return Err(ApiError::UnknownEurekaRoute),
        })
    }
}

/// Clients write numbers and booleans with or without quotes.
pub(super) fn to_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Translates the body of `POST apps/APP` into a Consul registration.
pub(in crate::consul) fn parse_instance(
    app: &str,
    body: &[u8],
    own: &Namespace,
) -> ApiResult<(InstanceKey, Registration, Vec<CheckDefinition>)> {
    let missing = |field: &str| ApiError::invalid(field, "is missing");
    let mut body = JsonFields::parse(body).map_err(|error| ApiError::Invalid(format!("{error}; send JSON")))?;
    let mut fields = JsonFields::new(body.take("instance")?.ok_or_else(|| missing("instance"))?);
    let name = normalize_name(app);
    ServiceName::new(&name, own.clone()).map_err(|error| ApiError::invalid("app", error))?;
    if fields
        .take::<String>("app")?
        .is_some_and(|it| normalize_name(&it) != name)
    {
        return Err(ApiError::invalid("app", format!("must be {app:?}, as in the URL")));
    }
    let host: String = fields.take("hostName")?.ok_or_else(|| missing("hostName"))?;
    let data_center: Value = fields.take("dataCenterInfo")?.unwrap_or_default();
    // On EC2, a client without an ID sends its heartbeats for that of the machine.
    let is_on_ec2 = to_text(&data_center["name"]).eq_ignore_ascii_case("amazon");
    let machine = data_center["metadata"]["instance-id"].as_str().filter(|_| is_on_ec2);
    let default_id = machine.unwrap_or(host.as_str()).to_owned();
    let key = InstanceKey {
        app: app.to_owned(),
        id: fields.take("instanceId")?.unwrap_or(default_id),
    };
    let address: String = fields.take("ipAddr")?.unwrap_or(host);
    let port = parse_port(&fields.take::<Value>("port")?.unwrap_or_default())?;
    let secure: Value = fields.take("securePort")?.unwrap_or_default();
    if to_text(&secure["@enabled"]) == "true" && parse_port(&secure) == Ok(port) {
        let reason = "is enabled and equals port; serve plain HTTP on port, since the mesh adds TLS";
        return Err(ApiError::invalid("securePort", reason));
    }

    let given: BTreeMap<String, Value> = fields.take("metadata")?.unwrap_or_default();
    // Java clients add the class of their map.
    let entries = given
        .into_iter()
        .filter(|(key, value)| key != "@class" && !value.is_null());
    let mut meta: BTreeMap<_, _> = entries.map(|(key, value)| (key, to_text(&value))).collect();
    let vip = fields.take::<String>("vipAddress")?;
    meta.insert(EUREKA_APP_KEY.to_owned(), app.to_ascii_uppercase());
    meta.insert(
        EUREKA_VIP_KEY.to_owned(),
        vip.unwrap_or_else(|| app.to_ascii_lowercase()),
    );

    let ttl = format!(
        "{}s",
        parse_lease_seconds(&fields.take::<Value>("leaseInfo")?.unwrap_or_default())?
    );
    let mut checks = vec![json!({
        "ID": key.lease_check_id(), "TTL": ttl, "Status": "passing", "DeregisterCriticalServiceAfter": "1m",
    })];
    let status = parse_status("status", fields.take::<String>("status")?.as_deref().unwrap_or(UP))?;
    if status != UP {
        checks.push(json!({"ID": key.status_check_id(), "TTL": ttl, "Notes": status}));
    }
    let service = json!({
        "ID": key.service_id(), "Name": name, "Address": address, "Port": port, "Meta": meta, "Checks": checks,
    });
    let (registration, checks) = Registration::parse(service.to_string().as_bytes(), own)?;
    Ok((key, registration, checks))
}

fn parse_port(port: &Value) -> ApiResult<u16> {
    if to_text(&port["@enabled"]) == "false" {
        return Err(ApiError::invalid(
            "port",
            "is disabled; enable it, since the mesh adds TLS and ignores securePort",
        ));
    }
    match to_text(port.get("$").unwrap_or(port)).parse::<u16>() {
        Ok(0) | Err(_) => Err(ApiError::invalid("port", "must be 1 to 65535")),
        Ok(number) => Ok(number),
    }
}

fn parse_lease_seconds(lease: &Value) -> ApiResult<u32> {
    let given = lease.get("durationInSecs").filter(|it| !it.is_null());
    match given.map(|it| to_text(it).parse::<u32>()) {
        None | Some(Ok(0)) => Ok(LEASE_SECONDS_DEFAULT),
        Some(parsed) => parsed.map_err(|_| ApiError::invalid("leaseInfo.durationInSecs", "must be a positive integer")),
    }
}
