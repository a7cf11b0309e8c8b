//! Converts between protobuf messages and the model. All external input is validated here.

mod error;
mod foreign_domain;
mod object;
mod policy;
mod port_lists;
mod transport;
mod update;

use std::{net::IpAddr, sync::Arc};

use proto::registry::v1 as pb;

pub use self::error::WireError;
use self::error::{check_max_len, map_field_error, parse_repeated_field};
use super::{
    CatalogResource, Cursor, Endpoint, EndpointState, EndpointTransport, ExportAudience, Gateway, Incarnation,
    LABELS_MAX, Locality, PORTS_MAX, Port, REGION_ROOTS_MAX, ResourceKey, Revision, Service, ServiceName, Timestamp,
};
use crate::{
    input::split_host_port,
    spiffe::{SpiffeId, TrustBundle},
};

/// Maximum length of a label's key or value, and of other short texts.
const TEXT_BYTES_MAX: usize = 256;

impl From<Cursor> for pb::Held {
    fn from(held: Cursor) -> Self {
        Self {
            incarnation: held.incarnation.0,
            revision: held.revision.0,
        }
    }
}

impl From<pb::Held> for Cursor {
    fn from(held: pb::Held) -> Self {
        Self {
            incarnation: Incarnation(held.incarnation),
            revision: Revision(held.revision),
        }
    }
}

impl From<EndpointState> for pb::EndpointState {
    fn from(state: EndpointState) -> Self {
        match state {
            EndpointState::Ready => Self::Ready,
            EndpointState::Serving => Self::Serving,
            EndpointState::Draining => Self::Draining,
            EndpointState::Maintenance => Self::Maintenance,
            EndpointState::Unhealthy => Self::Unhealthy,
        }
    }
}

impl From<pb::EndpointState> for EndpointState {
    /// States added by newer versions are treated as unhealthy.
    fn from(state: pb::EndpointState) -> Self {
        match state {
            pb::EndpointState::Ready => Self::Ready,
            pb::EndpointState::Serving => Self::Serving,
            pb::EndpointState::Draining => Self::Draining,
            pb::EndpointState::Maintenance => Self::Maintenance,
            pb::EndpointState::Unhealthy | pb::EndpointState::Unspecified => Self::Unhealthy,
        }
    }
}

impl From<Port> for pb::Port {
    fn from(port: Port) -> Self {
        Self {
            name: port.name,
            number: port.number.into(),
            protocol: port.protocol.as_str().to_owned(),
        }
    }
}

impl TryFrom<pb::Port> for Port {
    type Error = WireError;
    fn try_from(port: pb::Port) -> Result<Self, WireError> {
        check_max_len("port.name", port.name.len(), 15)?;
        let number = parse_port_number("port.number", port.number)?;
        Ok(Self {
            name: port.name,
            number,
            protocol: map_field_error("port.protocol", port.protocol.parse())?,
        })
    }
}

fn parse_port_number(name: &'static str, number: u32) -> Result<u16, WireError> {
    match map_field_error(name, u16::try_from(number))? {
        0 => Err(WireError::new(name, "must be 1 to 65535")),
        number => Ok(number),
    }
}

impl From<Service> for pb::Service {
    fn from(service: Service) -> Self {
        Self {
            name: service.name.name().to_owned(),
            namespace: service.name.namespace().to_string(),
            ports: service.ports.into_iter().map(Into::into).collect(),
            virtual_ips: service.virtual_ips.iter().map(IpAddr::to_string).collect(),
            origins: service.origins.iter().map(ToString::to_string).collect(),
            created_at_ms: service.created_at.0,
            conflict: service.conflict,
            headless: service.headless,
            peer_ports: service.peer_ports.iter().copied().map(u32::from).collect(),
            more_ports: Vec::new(),
            more_peer_ports: Vec::new(),
            exported_to_all: service.exported_to == ExportAudience::Everybody,
            exported_to: match &service.exported_to {
                ExportAudience::Regions(regions) => regions.iter().map(ToString::to_string).collect(),
                ExportAudience::Nobody | ExportAudience::Everybody => Vec::new(),
            },
        }
    }
}

impl TryFrom<pb::Service> for Service {
    type Error = WireError;
    fn try_from(service: pb::Service) -> Result<Self, WireError> {
        let service = port_lists::join_service(service);
        check_max_len("service.ports", service.ports.len(), PORTS_MAX)?;
        check_max_len("service.origins", service.origins.len(), TEXT_BYTES_MAX)?;
        check_max_len("service.exported_to", service.exported_to.len(), TEXT_BYTES_MAX)?;
        check_max_len("service.peer_ports", service.peer_ports.len(), PORTS_MAX)?;
        let ports = service.ports.into_iter().map(TryInto::try_into);
        let peer_ports = service.peer_ports.iter();
        let peer_ports = peer_ports.map(|port| parse_port_number("service.peer_ports", *port));
        Ok(Self {
            peer_ports: peer_ports.collect::<Result<_, _>>()?,
            name: parse_service_name(&service.name, &service.namespace)?,
            ports: ports.collect::<Result<_, _>>()?,
            virtual_ips: parse_repeated_field("service.virtual_ips", &service.virtual_ips)?,
            origins: parse_repeated_field("service.origins", &service.origins)?,
            created_at: Timestamp(service.created_at_ms),
            conflict: service.conflict.chars().take(TEXT_BYTES_MAX).collect(),
            headless: service.headless,
            exported_to: match service.exported_to_all {
                true => ExportAudience::Everybody,
                false if service.exported_to.is_empty() => ExportAudience::Nobody,
                false => ExportAudience::Regions(parse_repeated_field("service.exported_to", &service.exported_to)?),
            },
        })
    }
}

fn parse_service_name(name: &str, namespace: &str) -> Result<ServiceName, WireError> {
    let namespace = map_field_error("namespace", namespace.parse())?;
    map_field_error("service", ServiceName::new(name, namespace))
}

impl From<&Endpoint> for pb::Endpoint {
    fn from(endpoint: &Endpoint) -> Self {
        Self {
            id: endpoint.id.to_string(),
            service: endpoint.service.name().to_owned(),
            namespace: endpoint.service.namespace().to_string(),
            region: endpoint.locality.region.to_string(),
            cluster: endpoint.cluster.to_string(),
            zone: endpoint.locality.zone.to_string(),
            address: endpoint.address.to_string(),
            inbound_port: endpoint.inbound_port.into(),
            state: pb::EndpointState::from(endpoint.state).into(),
            weight: endpoint.weight,
            capacity_rps: endpoint.capacity_rps,
            labels: (&endpoint.labels).into(),
            spiffe_id: endpoint.identity.to_string(),
            ports: endpoint.ports.iter().copied().map(u32::from).collect(),
            unverified: endpoint.unverified,
            hostname: endpoint.hostname.clone(),
            direct: endpoint.direct_target().map(Into::into),
            ..Self::default()
        }
    }
}

impl TryFrom<pb::Endpoint> for Endpoint {
    type Error = WireError;
    fn try_from(endpoint: pb::Endpoint) -> Result<Self, WireError> {
        let endpoint = port_lists::join_endpoint(endpoint);
        check_max_len("endpoint.labels", endpoint.labels.len(), LABELS_MAX)?;
        check_max_len("endpoint.ports", endpoint.ports.len(), PORTS_MAX)?;
        check_max_len("endpoint.hostname", endpoint.hostname.len(), 63)?;
        for (key, value) in &endpoint.labels {
            check_max_len("endpoint.labels", key.len().max(value.len()), TEXT_BYTES_MAX)?;
        }
        let ports = endpoint
            .ports
            .iter()
            .map(|port| parse_port_number("endpoint.ports", *port));
        Ok(Self {
            id: map_field_error("endpoint.id", endpoint.id.parse())?,
            service: parse_service_name(&endpoint.service, &endpoint.namespace)?,
            locality: Locality {
                region: map_field_error("endpoint.region", endpoint.region.parse())?,
                zone: map_field_error("endpoint.zone", endpoint.zone.parse())?,
            },
            cluster: map_field_error("endpoint.cluster", endpoint.cluster.parse())?,
            address: map_field_error("endpoint.address", endpoint.address.parse())?,
            inbound_port: parse_port_number("endpoint.inbound_port", endpoint.inbound_port)?,
            state: pb::EndpointState::try_from(endpoint.state).unwrap_or_default().into(),
            weight: endpoint.weight.clamp(1, 1000),
            capacity_rps: endpoint.capacity_rps,
            identity: map_field_error("endpoint.spiffe_id", endpoint.spiffe_id.parse())?,
            ports: ports.collect::<Result<_, _>>()?,
            labels: endpoint.labels.into_iter().collect(),
            unverified: endpoint.unverified,
            hostname: endpoint.hostname,
            transport: match endpoint.direct {
                None => EndpointTransport::MutualTls,
                Some(target) => EndpointTransport::Direct(Arc::new(target.try_into()?)),
            },
        })
    }
}

impl From<Gateway> for pb::Gateway {
    fn from(gateway: Gateway) -> Self {
        Self {
            id: gateway.id.to_string(),
            region: gateway.region.to_string(),
            cluster: gateway.cluster.to_string(),
            address: gateway.address,
            state: pb::EndpointState::from(gateway.state).into(),
            spiffe_id: gateway.identity.to_string(),
        }
    }
}

impl TryFrom<pb::Gateway> for Gateway {
    type Error = WireError;
    fn try_from(gateway: pb::Gateway) -> Result<Self, WireError> {
        check_max_len("gateway.address", gateway.address.len(), 261)?;
        if split_host_port(&gateway.address).is_none() {
            let problem = format!("{:?} is not host:port", gateway.address);
            return Err(WireError::new("gateway.address", problem));
        }
        Ok(Self {
            id: map_field_error("gateway.id", gateway.id.parse())?,
            region: map_field_error("gateway.region", gateway.region.parse())?,
            cluster: map_field_error("gateway.cluster", gateway.cluster.parse())?,
            address: gateway.address,
            state: pb::EndpointState::try_from(gateway.state).unwrap_or_default().into(),
            identity: map_field_error("gateway.spiffe_id", gateway.spiffe_id.parse())?,
        })
    }
}

impl From<TrustBundle> for pb::TrustBundle {
    fn from(bundle: TrustBundle) -> Self {
        Self {
            trust_domain: bundle.trust_domain().to_string(),
            sequence: bundle.sequence(),
            anchors: bundle.anchors().map(|der| der.to_vec().into()).collect(),
            refresh_hint_seconds: bundle.refresh_hint().as_secs(),
            region: bundle.region().to_string(),
        }
    }
}

impl TryFrom<pb::TrustBundle> for TrustBundle {
    type Error = WireError;
    fn try_from(bundle: pb::TrustBundle) -> Result<Self, WireError> {
        foreign_domain::decode_bundle(&bundle, REGION_ROOTS_MAX)
    }
}

impl From<CatalogResource> for pb::Resource {
    fn from(resource: CatalogResource) -> Self {
        use pb::resource::Kind;
        let kind = match resource {
            CatalogResource::Service(service) => Kind::Service(port_lists::split_service(service.into())),
            CatalogResource::Endpoint(endpoint) => Kind::Endpoint(port_lists::split_endpoint(endpoint.as_ref().into())),
            CatalogResource::Gateway(gateway) => Kind::Gateway(gateway.into()),
            CatalogResource::ForeignDomain(domain) => Kind::ForeignTrustDomain(domain.into()),
            CatalogResource::Bundle(bundle) => Kind::TrustBundle(bundle.into()),
            CatalogResource::Override(order) => Kind::Override(order.into()),
            CatalogResource::Tenant(tenant) => Kind::Tenant(tenant.into()),
            CatalogResource::Region(status) => Kind::RegionStatus(status.into()),
            CatalogResource::Object(object) => Kind::Object(object.into()),
            CatalogResource::Revocation(id) => Kind::RevokedIdentity(pb::RevokedIdentity { id: id.into() }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<pb::resource::Kind> for CatalogResource {
    type Error = WireError;
    fn try_from(kind: pb::resource::Kind) -> Result<Self, WireError> {
        use pb::resource::Kind;
        Ok(match kind {
            Kind::Service(service) => Self::Service(service.try_into()?),
            Kind::Endpoint(endpoint) => Endpoint::try_from(endpoint)?.into(),
            Kind::Gateway(gateway) => Self::Gateway(gateway.try_into()?),
            Kind::ForeignTrustDomain(domain) => Self::ForeignDomain(domain.try_into()?),
            Kind::TrustBundle(bundle) => Self::Bundle(bundle.try_into()?),
            Kind::Override(order) => Self::Override(order.try_into()?),
            Kind::Tenant(tenant) => Self::Tenant(tenant.try_into()?),
            Kind::RegionStatus(status) => Self::Region(status.try_into()?),
            Kind::Object(object) => Self::Object(object.try_into()?),
            Kind::RevokedIdentity(it) => Self::Revocation(map_field_error("revoked_identity.id", it.id.parse())?),
            Kind::TenantShare(_) | Kind::QuotaLease(_) | Kind::LeaseReport(_) => {
                return Err(WireError::new("resource", "is of a kind that only release 0.1.0 uses"));
            }
        })
    }
}

impl ResourceKey {
    /// Parses the `Display` format.
    ///
    /// # Errors
    /// Fails if the kind is unknown or the ID is invalid.
    pub fn parse(text: &str) -> Result<Self, WireError> {
        Self::parse_known(text)?.ok_or_else(|| WireError::new("key", "has an unknown kind"))
    }

    /// Returns `None` for a kind that this version does not know.
    fn parse_known(text: &str) -> Result<Option<Self>, WireError> {
        let (kind, id) = map_field_error("key", text.split_once('/').ok_or("has no '/'"))?;
        Ok(Some(match kind {
            "service" => Self::Service(map_field_error("key", id.parse())?),
            "endpoint" => {
                let (service, id) = map_field_error("key", id.split_once('/').ok_or("endpoint has no id"))?;
                Self::Endpoint(
                    map_field_error("key", service.parse())?,
                    map_field_error("key", id.parse())?,
                )
            }
            "gateway" => Self::Gateway(map_field_error("key", id.parse())?),
            "trust-domain" => Self::ForeignDomain(map_field_error("key", id.parse())?),
            "bundle" => Self::Bundle(map_field_error("key", id.parse())?),
            "override" => Self::Override(map_field_error("key", id.parse())?),
            "tenant" => Self::Tenant(map_field_error("key", id.parse())?),
            "region" => Self::Region(map_field_error("key", id.parse())?),
            "object" => Self::Object(object::parse_object_id(id)?),
            "revocation" => Self::Revocation(map_field_error("key", id.parse())?),
            _ => return Ok(None),
        }))
    }
}

impl TryFrom<&pb::IssueReply> for SpiffeId {
    type Error = WireError;
    fn try_from(reply: &pb::IssueReply) -> Result<Self, WireError> {
        map_field_error("spiffe_id", reply.spiffe_id.parse())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_test_endpoint() -> pb::Endpoint {
        pb::Endpoint {
            id: "ep-1".into(),
            service: "pay".into(),
            namespace: "shop".into(),
            region: "eu".into(),
            cluster: "eu-1".into(),
            zone: "a".into(),
            address: "10.0.0.1".into(),
            inbound_port: 15006,
            state: pb::EndpointState::Ready.into(),
            weight: 100,
            spiffe_id: "spiffe://eu/ns/shop/sa/pay".into(),
            ports: vec![80],
            ..pb::Endpoint::default()
        }
    }

    #[test]
    fn endpoint_round_trips_through_protobuf() {
        let model = Endpoint::try_from(build_test_endpoint()).expect("valid");
        assert_eq!(pb::Endpoint::from(&model), build_test_endpoint());
    }

    #[test]
    fn error_names_the_invalid_field() {
        type CorruptEndpointFn = fn(&mut pb::Endpoint);
        let cases: [(&str, CorruptEndpointFn); 6] = [
            ("endpoint.id", |e| e.id = "A".into()),
            ("service", |e| e.service = String::new()),
            ("endpoint.address", |e| e.address = "nowhere".into()),
            ("endpoint.inbound_port", |e| e.inbound_port = 70_000),
            ("endpoint.spiffe_id", |e| e.spiffe_id = "spiffe://EU/a".into()),
            ("endpoint.ports", |e| e.ports = vec![0]),
        ];
        for (name, spoil) in cases {
            let mut bad = build_test_endpoint();
            spoil(&mut bad);
            let error = Endpoint::try_from(bad).expect_err(name).to_string();
            assert!(error.starts_with(name), "{error}");
        }
    }

    #[test]
    fn resource_keys_round_trip() {
        for text in [
            "service/pay.shop",
            "endpoint/pay.shop/ep-1",
            "bundle/eu.example",
            "region/eu",
            "tenant/acme",
        ] {
            assert_eq!(ResourceKey::parse(text).expect(text).to_string(), text);
        }
        for bad in ["", "service", "service/pay", "endpoint/pay.shop", "thing/x"] {
            assert!(ResourceKey::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ports_beyond_what_earlier_releases_decode_travel_in_other_fields() {
        use pb::resource::Kind;
        let build_port = |number| pb::Port {
            name: format!("p{number}"),
            number,
            protocol: "tcp".into(),
        };
        let service = pb::Service {
            name: "pay".into(),
            namespace: "shop".into(),
            ports: (1..=100).map(build_port).collect(),
            peer_ports: (1..100).collect(),
            ..pb::Service::default()
        };
        let mut endpoint = build_test_endpoint();
        endpoint.ports = (1..=100).collect();
        endpoint.direct.get_or_insert_default().ports = (1..=100).map(|port| (port, 8080)).collect();
        for kind in [Kind::Service(service), Kind::Endpoint(endpoint.clone())] {
            let resource = CatalogResource::try_from(kind).unwrap();
            let sent = pb::Resource::from(resource.clone()).kind.unwrap();
            let lengths = match &sent {
                Kind::Service(it) => {
                    assert_eq!(it.ports.last().unwrap().number, 100, "the region's own port");
                    [it.ports.len(), it.peer_ports.len()]
                }
                Kind::Endpoint(it) => [it.ports.len(), it.direct.as_ref().unwrap().ports.len()],
                other => panic!("{other:?}"),
            };
            assert_eq!(lengths, [64, 64]);
            assert_eq!(CatalogResource::try_from(sent).unwrap(), resource);
        }
        endpoint.more_ports = (101..=257).collect();
        assert!(
            Endpoint::try_from(endpoint)
                .unwrap_err()
                .to_string()
                .starts_with("endpoint.ports")
        );
    }
}
