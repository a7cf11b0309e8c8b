//! Validates registrations: a proxy may register only its own workload, and a gateway only itself. Anything accepted is
//! within the catalog's limits. Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::{
    identity::{SpiffeId, TrustDomain, system},
    limits::UPGRADE_SERVICE_PORTS,
    model::{
        EndpointId, EndpointState, Gateway, Namespace, NodeId, Port, RegionId, ServiceName, WireError, WorkloadId,
    },
};
use proto::registry::v1 as pb;
use sha2::{Digest, Sha256};
use thiserror::Error;

use crate::store::catalog::{GatewayLease, WorkloadLease, WorkloadService};

const TEXT_BYTES_MAX: usize = 256;
/// Maximum length of a host name, which is one RFC 1123 label.
const HOSTNAME_BYTES_MAX: usize = 63;
/// Ports that a workload may have for each service that it may have. Bounds the size of a registration.
const AVERAGE_PORTS_MAX: usize = 64;
const WEIGHT_DEFAULT: u32 = 100;
const WEIGHT_MAX: u32 = 1000;

/// Configured limits on the size of one workload's registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WorkloadLimits {
    /// Maximum services per workload, from `limits.workload_services`.
    pub services: usize,
    /// Maximum labels per workload, from `limits.workload_labels`.
    pub labels: usize,
    /// Maximum ports per service, from `limits.service_ports`.
    pub ports: usize,
}

/// Why a registration was rejected.
#[derive(Debug, Error)]
pub(crate) enum RegistrationError {
    /// The client presented no SVID.
    #[error("registering needs a client certificate; get one with a join token")]
    Anonymous,
    /// The SVID does not allow this registration.
    #[error("{caller} is not allowed to register {what}; {hint}")]
    NotAllowed {
        caller: SpiffeId,
        /// What the caller tried to register.
        what: String,
        /// How the caller can fix the error.
        hint: String,
    },
    /// A field is invalid.
    #[error(transparent)]
    Field(#[from] WireError),
}

/// Checks registrations against the caller's certificate and the configured limits.
pub(crate) struct RegistrationValidator<'a> {
    /// The SPIFFE ID in the client certificate, if any.
    pub caller: Option<&'a SpiffeId>,
    /// The workload name in the client certificate, if any.
    pub name: Option<&'a str>,
    /// The region of this registry.
    pub region: &'a RegionId,
    /// Only workloads of this trust domain may register.
    pub trust_domain: &'a TrustDomain,
    /// The registry node that the registration stream is connected to.
    pub holder: NodeId,
    pub limits: WorkloadLimits,
}

impl RegistrationError {
    /// The error for a certificate that does not name this workload.
    pub(crate) fn name_mismatch(caller: &SpiffeId, workload: &WorkloadId, name: Option<&str>) -> Self {
        let hint = match name {
            Some(name) => format!("its certificate belongs to workload {name}; each workload needs its own join token"),
            None => "its certificate names no workload; upgrade the proxy and give it a new join token".to_owned(),
        };
        Self::NotAllowed {
            caller: caller.clone(),
            what: format!("workload {workload}"),
            hint,
        }
    }
}

impl RegistrationValidator<'_> {
    /// Validates a workload and builds its lease. `endpoint` supplies the endpoint ID for each service.
    pub(crate) fn validate_workload(
        &self,
        message: pb::Workload,
        mut endpoint: impl FnMut(&ServiceName) -> EndpointId,
    ) -> Result<WorkloadLease, RegistrationError> {
        let identity = self.caller.ok_or(RegistrationError::Anonymous)?.clone();
        let namespace: Namespace = attach_field_name("workload.namespace", message.namespace.parse())?;
        let service_account = attach_field_name("workload.service_account", message.service_account.parse())?;
        let own = self.trust_domain.workload_id(&namespace, &service_account);
        if own != identity || namespace.as_str() == system::NAMESPACE {
            return Err(RegistrationError::NotAllowed {
                what: format!("a workload of {own}"),
                hint: "a proxy registers the namespace and service account of its own certificate".to_owned(),
                caller: identity,
            });
        }
        let id: WorkloadId = attach_field_name("workload.id", message.id.parse())?;
        if self.name.is_some_and(|name| name != id.as_str()) {
            return Err(RegistrationError::name_mismatch(&identity, &id, self.name));
        }
        check_workload_limits(&message, self.limits)?;
        let mut names = BTreeSet::new();
        let mut services = Vec::with_capacity(message.services.len());
        for service in message.services {
            let name = ServiceName::new(&service.name, namespace.clone());
            let name = attach_field_name("workload.services.name", name)?;
            if !names.insert(name.clone()) {
                return Err(WireError::new("workload.services.name", format!("{name} is listed twice")).into());
            }
            let endpoint = endpoint(&name);
            services.push(WorkloadService {
                ports: parse_ports(service.ports, self.limits.ports)?,
                headless: service.headless,
                name,
                endpoint,
            });
        }
        let weight = match message.weight {
            0 => WEIGHT_DEFAULT,
            weight => weight.min(WEIGHT_MAX),
        };
        Ok(WorkloadLease {
            id,
            namespace,
            service_account,
            identity,
            cluster: attach_field_name("workload.cluster", message.cluster.parse())?,
            zone: attach_field_name("workload.zone", message.zone.parse())?,
            address: attach_field_name("workload.address", message.address.parse())?,
            inbound_port: parse_inbound_port(message.inbound_port)?,
            services,
            state: decode_endpoint_state(message.state),
            labels: message.labels.into_iter().collect(),
            weight,
            capacity_rps: message.capacity_rps,
            hostname: message.hostname,
            holder: self.holder,
        })
    }

    /// 64 bits of a hash, so that a restored registry assigns the IDs by which clients and gateways already route.
    pub(crate) fn derive_endpoint_id(&self, workload: &str, service: &ServiceName) -> EndpointId {
        let caller = self.caller.map_or("", SpiffeId::as_str);
        let hash = Sha256::digest(format!("{caller} {workload} {service}"));
        let number = u64::from_be_bytes(std::array::from_fn(|index| hash[index]));
        EndpointId::parse(&format!("ep-{number:016x}")).expect("three letters and 16 digits are an RFC 1123 label")
    }

    /// Validates a gateway and builds its lease. An empty region or identity defaults to the caller's.
    pub(crate) fn validate_gateway(&self, mut message: pb::Gateway) -> Result<GatewayLease, RegistrationError> {
        let identity = self.caller.ok_or(RegistrationError::Anonymous)?.clone();
        if message.region.is_empty() {
            message.region = self.region.to_string();
        }
        if message.spiffe_id.is_empty() {
            message.spiffe_id = identity.to_string();
        }
        let gateway = Gateway::try_from(message)?;
        let own_identity = system::gateway_id(self.trust_domain);
        if identity != own_identity || gateway.identity != identity || gateway.region != *self.region {
            let (id, own_region) = (&gateway.id, self.region);
            return Err(RegistrationError::NotAllowed {
                what: format!("gateway {id} of {} in region {}", gateway.identity, gateway.region),
                hint: format!("a gateway registers itself, as {own_identity} in region {own_region}"),
                caller: identity,
            });
        }
        let holder = self.holder;
        Ok(GatewayLease { gateway, holder })
    }
}

/// Decodes a reported endpoint state. Unknown values count as unhealthy.
pub(crate) fn decode_endpoint_state(raw: i32) -> EndpointState {
    pb::EndpointState::try_from(raw).unwrap_or_default().into()
}

fn attach_field_name<T, E: ToString>(name: &'static str, parsed: Result<T, E>) -> Result<T, WireError> {
    parsed.map_err(|reason| WireError::new(name, reason))
}

fn check_max_length(name: &'static str, len: usize, max: usize) -> Result<(), WireError> {
    if len > max {
        return Err(WireError::new(name, format!("{len} is more than the allowed {max}")));
    }
    Ok(())
}

/// Like `check_max_length`, for a configurable limit. The error names the setting.
fn check_configured_max(name: &'static str, len: usize, max: usize, setting: &str) -> Result<(), WireError> {
    if len > max {
        let reason = format!("{len} is more than the {max} that {setting} allows");
        return Err(WireError::new(name, reason));
    }
    Ok(())
}

fn check_workload_limits(message: &pb::Workload, max: WorkloadLimits) -> Result<(), WireError> {
    let (services, labels) = (message.services.len(), message.labels.len());
    check_configured_max("workload.services", services, max.services, "limits.workload_services")?;
    check_configured_max("workload.labels", labels, max.labels, "limits.workload_labels")?;
    let ports = message.services.iter().map(|service| service.ports.len()).sum();
    let ports_max = (max.services * AVERAGE_PORTS_MAX).max(max.ports);
    check_configured_max("workload.services.ports", ports, ports_max, "limits.workload_services")?;
    for (key, value) in &message.labels {
        check_max_length("workload.labels", key.len().max(value.len()), TEXT_BYTES_MAX)?;
    }
    check_max_length("workload.hostname", message.hostname.len(), HOSTNAME_BYTES_MAX)?;
    let label = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    if !message.hostname.bytes().all(label) || message.hostname.starts_with('-') || message.hostname.ends_with('-') {
        let reason = "is not a valid host name; leave it empty or use lower-case letters, digits and '-'";
        return Err(WireError::new("workload.hostname", reason));
    }
    Ok(())
}

fn parse_inbound_port(number: u32) -> Result<u16, WireError> {
    let port = u16::try_from(number).ok().filter(|port| *port != 0);
    port.ok_or_else(|| WireError::new("workload.inbound_port", "must be 1 to 65535"))
}

fn parse_ports(raw: Vec<pb::Port>, most: usize) -> Result<Vec<Port>, WireError> {
    const FIELD: &str = "workload.services.ports";
    check_configured_max(FIELD, raw.len(), most, "limits.service_ports")?;
    if raw.is_empty() {
        return Err(WireError::new(FIELD, "is empty; a service has at least one port"));
    }
    let mut ports: Vec<Port> = raw.into_iter().map(Port::try_from).collect::<Result<_, _>>()?;
    if ports.len() > UPGRADE_SERVICE_PORTS.max {
        // Older proxies see only the first ports of a service, which are sorted, and must see the same of its endpoints.
        ports.sort_by_key(|port| port.number);
    }
    let (mut numbers, mut names) = (BTreeSet::new(), BTreeSet::new());
    for Port { number, name, .. } in &ports {
        if !numbers.insert(number) {
            return Err(WireError::new(FIELD, format!("{number} is listed twice")));
        }
        if !name.is_empty() && !names.insert(name.as_str()) {
            let reason = format!("name {name:?} is used twice; with several ports each needs its own");
            return Err(WireError::new(FIELD, reason));
        }
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_test_workload() -> pb::Workload {
        pb::Workload {
            id: "pay-1".into(),
            namespace: "shop".into(),
            service_account: "pay".into(),
            cluster: "eu-a".into(),
            zone: "a".into(),
            address: "10.0.0.7".into(),
            inbound_port: 15006,
            services: vec![pb::WorkloadService {
                name: "pay".into(),
                ports: vec![pb::Port {
                    name: String::new(),
                    number: 80,
                    protocol: "http".into(),
                }],
                headless: false,
            }],
            state: pb::EndpointState::Ready.into(),
            ..pb::Workload::default()
        }
    }

    fn with_validator<T>(
        caller: Option<&str>,
        validator: impl FnOnce(&RegistrationValidator<'_>) -> Result<T, RegistrationError>,
    ) -> Result<T, RegistrationError> {
        let trust_domain = TrustDomain::parse("eu").expect("valid");
        let region = RegionId::parse("eu").expect("valid");
        let caller = caller.map(|id| SpiffeId::parse(id).expect("valid"));
        validator(&RegistrationValidator {
            caller: caller.as_ref(),
            name: None,
            region: &region,
            trust_domain: &trust_domain,
            holder: NodeId(1),
            limits: WorkloadLimits {
                services: 32,
                labels: 64,
                ports: 64,
            },
        })
    }

    fn fixed_endpoint_id(_: &ServiceName) -> EndpointId {
        EndpointId::parse("ep-1").expect("valid")
    }

    #[test]
    fn a_proxy_registers_only_its_own_workload() {
        let own = "spiffe://eu/ns/shop/sa/pay";
        let lease = with_validator(Some(own), |validator| {
            validator.validate_workload(build_test_workload(), fixed_endpoint_id)
        })
        .expect("its own");
        assert_eq!((lease.weight, lease.identity.as_str()), (100, own));
        for other in [
            "spiffe://eu/ns/shop/sa/cart",
            "spiffe://eu/ns/bank/sa/pay",
            "spiffe://us/ns/shop/sa/pay",
            "spiffe://eu/ns/isthmus-system/sa/gateway",
            "spiffe://eu/ns/isthmus-system/sa/operator",
            "spiffe://eu/other",
        ] {
            let refused = with_validator(Some(other), |validator| {
                validator.validate_workload(build_test_workload(), fixed_endpoint_id)
            });
            assert!(matches!(refused, Err(RegistrationError::NotAllowed { .. })), "{other}");
        }
        let refused = with_validator(None, |validator| {
            validator.validate_workload(build_test_workload(), fixed_endpoint_id)
        });
        assert!(matches!(refused, Err(RegistrationError::Anonymous)));
    }

    #[test]
    fn system_identity_cannot_register_a_workload() {
        let mut message = build_test_workload();
        (message.namespace, message.service_account) = ("isthmus-system".into(), "gateway".into());
        let caller = Some("spiffe://eu/ns/isthmus-system/sa/gateway");
        let refused = with_validator(caller, |validator| {
            validator.validate_workload(message, fixed_endpoint_id)
        });
        assert!(matches!(refused, Err(RegistrationError::NotAllowed { .. })));
    }

    #[test]
    fn gateway_registration_requires_gateway_identity() {
        let message = |region: &str| pb::Gateway {
            id: "gw-1".into(),
            region: region.into(),
            cluster: "eu-a".into(),
            address: "gw.eu:15443".into(),
            ..pb::Gateway::default()
        };
        let gateway = Some("spiffe://eu/ns/isthmus-system/sa/gateway");
        let lease = with_validator(gateway, |validator| validator.validate_gateway(message(""))).expect("itself");
        assert_eq!(lease.gateway.region.as_str(), "eu");
        for (caller, region) in [
            (gateway, "us"),
            (Some("spiffe://eu/ns/shop/sa/pay"), ""),
            (Some("spiffe://us/ns/isthmus-system/sa/gateway"), ""),
        ] {
            let refused = with_validator(caller, |validator| validator.validate_gateway(message(region)));
            assert!(
                matches!(refused, Err(RegistrationError::NotAllowed { .. })),
                "{caller:?} {region}"
            );
        }
    }

    #[test]
    fn error_names_the_invalid_field() {
        type CorruptWorkloadFn = fn(&mut pb::Workload);
        let cases: [(&str, CorruptWorkloadFn); 11] = [
            ("workload.services.ports: 2200 is more than the 2048", |w| {
                w.services[0].ports = vec![w.services[0].ports[0].clone(); 200];
                w.services = vec![w.services[0].clone(); 11];
            }),
            (
                "workload.services: 33 is more than the 32 that limits.workload_services",
                |w| {
                    w.services = vec![w.services[0].clone(); 33];
                },
            ),
            (
                "workload.services.ports: 65 is more than the 64 that limits.service_ports",
                |w| {
                    w.services[0].ports = vec![w.services[0].ports[0].clone(); 65];
                },
            ),
            ("workload.id", |w| w.id = "A".into()),
            ("workload.address", |w| w.address = "here".into()),
            ("workload.inbound_port", |w| w.inbound_port = 0),
            ("workload.services.name", |w| w.services.push(w.services[0].clone())),
            ("workload.services.ports", |w| w.services[0].ports.clear()),
            ("workload.services.ports", |w| {
                let port = w.services[0].ports[0].clone();
                w.services[0].ports.push(port);
            }),
            ("workload.hostname", |w| w.hostname = "a.b".into()),
            ("workload.labels", |w| {
                w.labels.insert("k".into(), "v".repeat(300));
            }),
        ];
        for (name, spoil) in cases {
            let mut message = build_test_workload();
            spoil(&mut message);
            let error = with_validator(Some("spiffe://eu/ns/shop/sa/pay"), |validator| {
                validator.validate_workload(message, fixed_endpoint_id)
            })
            .expect_err(name)
            .to_string();
            assert!(error.starts_with(name), "{name}: {error}");
        }
    }
}
