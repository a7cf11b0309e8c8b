//! Parses a service registration, and turns it into a service of this workload. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::{
    consul::InstanceMetadata,
    model::{Namespace, Protocol, ServiceName},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    check::{CheckDefinition, ProbeKind},
    error::{ApiError, ApiResult},
    json::JsonFields,
    local_address::LocalAddress,
};
use crate::config::{Config, LocalService, RegisteredService};

/// Fields without an effect here.
const IGNORED_FIELDS: [&str; 4] = ["EnableTagOverride", "TaggedAddresses", "Locality", "Token"];
/// The keys in `Meta` for the `app` and `vipAddress` of a Eureka instance, which need not be DNS labels.
pub(super) const EUREKA_APP_KEY: &str = "isthmus-eureka-app";
pub(super) const EUREKA_VIP_KEY: &str = "isthmus-eureka-vip";

/// A service as the application registered it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Registration {
    pub(super) name: ServiceName,
    pub(super) address: LocalAddress,
    pub(super) metadata: InstanceMetadata,
    /// `None` if the workload already serves the service, so that the registration adds only metadata and checks.
    protocol: Option<Protocol>,
}

/// Fails if a write names another namespace than the workload's.
pub(super) fn require_own_namespace(given: Option<&str>, own: &Namespace) -> ApiResult<()> {
    match given {
        Some(other) if other != own.as_str() => Err(ApiError::Forbidden(format!(
            "this workload may register only in namespace {own}, not in {other:?}"
        ))),
        _ => Ok(()),
    }
}

impl Registration {
    pub(super) fn parse(body: &[u8], own: &Namespace) -> ApiResult<(Self, Vec<CheckDefinition>)> {
        let mut fields = JsonFields::parse(body)?;
        require_own_namespace(fields.take::<String>("Namespace")?.as_deref(), own)?;
        let given: String = fields.take("Name")?.unwrap_or_default();
        let name = ServiceName::new(&given.to_ascii_lowercase(), own.clone());
        let name = name.map_err(|error| ApiError::invalid("Name", error))?;
        let mut metadata = InstanceMetadata {
            id: fields.take("ID")?.unwrap_or(given),
            tags: fields.take("Tags")?.unwrap_or_default(),
            meta: fields.take("Meta")?.unwrap_or_default(),
            ..InstanceMetadata::default()
        };
        if let Some(mut weights) = fields.take("Weights")?.map(JsonFields::new) {
            metadata.weights = Some((
                weights.take("Passing")?.unwrap_or(1),
                weights.take("Warning")?.unwrap_or(0),
            ));
        }
        let host: String = fields.take("Address")?.unwrap_or_default();
        let address = LocalAddress::new(&host, fields.take("Port")?.unwrap_or(0));
        let single: Option<BTreeMap<String, Value>> = fields.take("Check")?;
        let several: Vec<BTreeMap<String, Value>> = fields.take("Checks")?.unwrap_or_default();
        fields.finish(&IGNORED_FIELDS, "remove it, and register a plain service")?;

        let given: Vec<_> = single
            .into_iter()
            .chain(several)
            .map(JsonFields::new)
            .filter(|it| !it.is_empty())
            .collect();
        let (is_numbered, mut checks) = (given.len() > 1, Vec::new());
        for (at, check) in given.into_iter().enumerate() {
            let suffix = if is_numbered {
                format!(":{}", at + 1)
            } else {
                String::new()
            };
            checks.push(CheckDefinition::parse(
                check,
                Some(format!("service:{}{suffix}", metadata.id)),
            )?);
        }
        Ok((
            Self {
                name,
                address,
                metadata,
                protocol: None,
            },
            checks,
        ))
    }

    /// Chooses the service port and the protocol. What the workload declares wins.
    pub(super) fn assign_port(&mut self, checks: &[CheckDefinition], config: &Config) -> ApiResult<()> {
        let (name, port) = (&self.name, self.address.socket.port());
        let declared = config.declared_services().chain(&config.live_pod.unregistered);
        let declared: Vec<_> = declared.filter(|service| service.name == *name).collect();
        if let Some(same) = declared.iter().find(|service| port == 0 || service.app.port() == port) {
            if !config.declared_services().any(|service| service.name == *name) {
                return Err(ApiError::Unavailable(format!(
                    "the Service {name} does not list this pod yet; retry"
                )));
            }
            (self.metadata.port, self.address.socket) = (Some(same.port), same.app);
            return Ok(());
        }
        if let Some(other) = declared.first() {
            return Err(ApiError::Conflict(format!(
                "Port: this workload serves {name} at {}; register that port",
                other.app
            )));
        }
        if port == 0 {
            return Err(ApiError::invalid("Port", "is missing"));
        }
        let checked = checks.iter().find_map(|check| match check.probe.as_ref()? {
            (_, address) if address.socket.port() != port => None,
            (ProbeKind::Http(probe), _) if !probe.is_tls => Some(Protocol::Http),
            (ProbeKind::Grpc(_), _) => Some(Protocol::Grpc),
            _ => None,
        });
        let consul = config.consul.as_ref();
        let shared = config.declared_services().find(|service| service.app.port() == port);
        let configured = shared.map(|it| it.protocol).or(consul.and_then(|it| it.protocol));
        // Eureka's instances serve HTTP, often on random ports. One address must reach them all.
        let (default_protocol, default_port) = match self.metadata.meta.contains_key(EUREKA_APP_KEY) {
            true => (Protocol::Http, 80),
            false => (Protocol::Tcp, port),
        };
        self.protocol = Some(configured.or(checked).unwrap_or(default_protocol));
        self.metadata.port = Some(consul.and_then(|it| it.service_port).unwrap_or(default_port));
        if let Some(served) = self.to_service().served
            && let Some(other) = config.declared_services().find(|other| served.bypasses(other))
        {
            return Err(ApiError::Conflict(format!(
                "Port: {} restricts access to port {port}; register under that name",
                other.name
            )));
        }
        Ok(())
    }

    pub(super) fn to_service(&self) -> RegisteredService {
        let served = self.protocol.zip(self.metadata.port).map(|(protocol, port)| {
            // Instances may have different ports, whose names must then differ too.
            let port_name = format!("{protocol}-{port}");
            LocalService::new(self.name.clone(), port, port_name, protocol, self.address.socket)
        });
        RegisteredService {
            name: self.name.clone(),
            served,
            metadata: self.metadata.clone(),
        }
    }
}
