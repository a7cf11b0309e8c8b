//! Inbound connection admission. The SNI must select a service and port of this workload, and no other endpoint, and the
//! service must allow the client. Deterministic, no I/O.

use mesh::{
    identity::{MeshSni, SniError, SpiffeId, TenantOperator, TrustDomain},
    model::{EndpointId, ServiceName, View},
    rules::access::DecisionReason,
};
use thiserror::Error;

use super::settings::{InboundService, ServedPort};

/// Why a connection is refused.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(crate) enum AdmissionError {
    #[error("the server name selects no single port; send outbound_.<port>_._.<name>.<namespace>.svc.cluster.local")]
    NoName,
    /// The SNI is not a mesh name.
    #[error(transparent)]
    Name(#[from] SniError),
    #[error("{service}:{port} is not served here")]
    NotServed { service: ServiceName, port: u16 },
    #[error("port {0} is not captured, so the caller has to connect to it directly")]
    PortNotCaptured(u16),
    #[error("port {0} has no service and a NetworkPolicy may block it, so the caller has to connect to it directly")]
    PortNotOpen(u16),
    #[error("caller {0} is in another trust domain, and may call only exported services")]
    ForeignCaller(SpiffeId),
    /// The SNI names another endpoint, perhaps one that previously had this address.
    #[error("endpoint {0} does not run here")]
    OtherEndpoint(EndpointId),
    #[error("caller without a workload certificate")]
    Anonymous,
    #[error("caller {0} is in another trust domain, and {1} is not exported to its region; export it there")]
    NotExported(SpiffeId, ServiceName),
    #[error("the trust domain of caller {0} may not call {1}; allow it with `isthmus trust-domains add --may-call`")]
    NotGranted(SpiffeId, ServiceName),
    /// The client is not in the service's `allow` list.
    #[error("caller {0} is not allowed to call {1}")]
    NotAllowed(SpiffeId, ServiceName),
    #[error("caller {0} is refused: {1}")]
    Policy(SpiffeId, DecisionReason),
    #[error("a caller outside the mesh is refused: {0}")]
    PlaintextDenied(DecisionReason),
    #[error("a Sidecar requires its own TLS on port {0}; declare the service's port as TCP, and call it with TLS")]
    NeedsTls(u16),
    #[error("the Sidecar's listener on port {0} is closed: {1}")]
    ListenerClosed(u16, String),
    #[error("a PeerAuthentication requires TLS 1.3")]
    TlsVersion,
    #[error("caller {0} has too many connections (inbound.connections_per_caller)")]
    TooManyConnections(SpiffeId),
}

impl AdmissionError {
    /// The value of the `reason` metric label.
    pub(crate) fn reason_code(&self) -> &'static str {
        match self {
            Self::NoName | Self::Name(_) => "bad-name",
            Self::NotServed { .. } | Self::OtherEndpoint(_) | Self::PortNotCaptured(_) | Self::PortNotOpen(_) => {
                "not-served"
            }
            Self::NotExported(..) | Self::NotGranted(..) | Self::ForeignCaller(_) => "not-exported",
            Self::Policy(..) | Self::PlaintextDenied(_) | Self::NeedsTls(_) | Self::TlsVersion => "access-denied",
            Self::ListenerClosed(..) => "not-served",
            Self::TooManyConnections(_) => "too-many",
            Self::Anonymous | Self::NotAllowed(..) => "not-allowed",
        }
    }
}

/// Looks up the service and port named by an SNI.
pub(crate) fn find_service<'a>(
    served: &'a [InboundService],
    name: Option<&str>,
) -> Result<(&'a InboundService, &'a ServedPort), AdmissionError> {
    let name = name.unwrap_or_default();
    // Host names have no underscore, and all names that proxies send have one.
    if !name.contains('_') {
        return find_only_port(served, name);
    }
    let sni: MeshSni = name.parse()?;
    let not_served = || AdmissionError::NotServed {
        service: sni.service.clone(),
        port: sni.port,
    };
    let service = served.iter().find(|served| served.service == sni.service);
    let port = service.and_then(|service| service.ports.iter().find(|port| port.port == sni.port));
    let (service, port) = service.zip(port).ok_or_else(not_served)?;
    match (&sni.subset, &service.endpoint) {
        (Some(requested), Some(own)) if requested != own => Err(AdmissionError::OtherEndpoint(requested.clone())),
        _ => Ok((service, port)),
    }
}

/// Finds the port for a SPIFFE client without a proxy, which sends the host that it dialed or no name: the only port of
/// the service that the host names, or else of the workload.
fn find_only_port<'a>(
    served: &'a [InboundService],
    host: &str,
) -> Result<(&'a InboundService, &'a ServedPort), AdmissionError> {
    let is_named = |it: &&InboundService| {
        host.split('.')
            .take(2)
            .eq([it.service.name(), it.service.namespace().as_str()])
    };
    match served.iter().find(is_named).map_or(served, std::slice::from_ref) {
        [service] if service.ports.len() == 1 => Ok((service, &service.ports[0])),
        _ => Err(AdmissionError::NoName),
    }
}

/// Checks a client against the service's exports and `allow` list. Its certificate must already be verified against its
/// trust domain's bundle. A port without a service admits only this trust domain.
pub(crate) fn check_caller(
    caller: Option<&SpiffeId>,
    own: &TrustDomain,
    view: &View,
    served: Option<&InboundService>,
) -> Result<SpiffeId, AdmissionError> {
    // A tenant's operator has no namespace, so it would pass the policies that deny its tenant's namespaces.
    let caller = caller.filter(|id| TenantOperator::from_id(id).is_none());
    let caller = caller.ok_or(AdmissionError::Anonymous)?;
    let domain = caller.trust_domain();
    let Some(served) = served else {
        let foreign = || AdmissionError::ForeignCaller(caller.clone());
        return (domain == *own).then(|| caller.clone()).ok_or_else(foreign);
    };
    if let Some(foreign) = view.foreign_domains().get(&domain) {
        if !foreign.may_call.contains(&served.service) {
            return Err(AdmissionError::NotGranted(caller.clone(), served.service.clone()));
        }
    } else if domain != *own && !view.is_exported_to(&served.service, &domain) {
        return Err(AdmissionError::NotExported(caller.clone(), served.service.clone()));
    }
    if served.allow.as_ref().is_some_and(|allow| !allow.contains(caller)) {
        return Err(AdmissionError::NotAllowed(caller.clone(), served.service.clone()));
    }
    Ok(caller.clone())
}

#[cfg(test)]
mod tests {
    use mesh::model::{
        CatalogResource, CatalogUpdate, Cursor, ExportAudience, Protocol, RegionId, RegionStatus, Service, Timestamp,
    };

    use super::*;

    fn build_inbound_service(allow: Option<&[&str]>) -> InboundService {
        InboundService {
            service: ServiceName::parse("pay.shop").expect("valid"),
            endpoint: EndpointId::parse("ep-1").ok(),
            ports: vec![ServedPort {
                port: 80,
                protocol: Protocol::Http,
                application: ([127, 0, 0, 1], 8080).into(),
            }],
            allow: allow.map(|ids| ids.iter().map(|id| SpiffeId::parse(id).expect("valid")).collect()),
        }
    }

    #[test]
    fn sni_must_name_a_served_port_and_own_endpoint() {
        let served = [build_inbound_service(None)];
        for (name, reason) in [
            (Some("outbound_.80_._.pay.shop.svc.cluster.local"), None),
            (Some("outbound_.80_.ep-1_.pay.shop.svc.cluster.local"), None),
            (
                Some("outbound_.80_.ep-2_.pay.shop.svc.cluster.local"),
                Some("not-served"),
            ),
            (Some("outbound_.81_._.pay.shop.svc.cluster.local"), Some("not-served")),
            (Some("outbound_.80_._.cart.shop.svc.cluster.local"), Some("not-served")),
            (Some("outbound_.pay.shop"), Some("bad-name")),
            (Some("vm-1.example"), None),
            (None, None),
        ] {
            let denied = find_service(&served, name).err().map(|denied| denied.reason_code());
            assert_eq!(denied, reason, "{name:?}");
        }
    }

    #[test]
    fn host_name_selects_among_several_services() {
        let mut served = [build_inbound_service(None), build_inbound_service(None)];
        served[1].service = "cart.shop".parse().unwrap();
        let (found, _) = find_service(&served, Some("cart.shop.svc.cluster.local")).unwrap();
        assert_eq!(found.service, served[1].service);
        assert_eq!(find_service(&served, None).err(), Some(AdmissionError::NoName));
    }

    /// A view of region `eu`, which peers with `us` and `ap` and exports `pay.shop` only to `us`.
    fn build_test_view() -> View {
        let region = |name: &str| RegionId::parse(name).expect("valid");
        let peer = |name: &str| {
            CatalogResource::Region(RegionStatus {
                region: region(name),
                trust_domain: TrustDomain::parse(name).expect("valid"),
                round_trip: None,
                heard_at: Timestamp(0),
                connected: true,
            })
        };
        let service = Service {
            name: ServiceName::parse("pay.shop").expect("valid"),
            ports: Vec::new(),
            virtual_ips: Vec::new(),
            origins: vec![region("eu")],
            created_at: Timestamp(0),
            conflict: String::new(),
            peer_ports: Vec::new(),
            headless: false,
            exported_to: ExportAudience::Regions([region("us")].into()),
        };
        View::default().with_update(CatalogUpdate {
            region: region("eu"),
            held: Cursor::default(),
            full: true,
            upserts: vec![peer("us"), peer("ap"), CatalogResource::Service(service)],
            removed: Vec::new(),
            committed_at: None,
        })
    }

    #[test]
    fn callers_are_checked_against_exports_and_allow_list() {
        let own = TrustDomain::parse("eu").expect("valid");
        let ids = ["eu", "us", "ap", "zz"].map(|domain| format!("spiffe://{domain}/ns/shop/sa/web"));
        let [near, far, other, stranger] = ids.each_ref().map(String::as_str);
        let reason = |caller: Option<&str>, view: &View, allow: Option<&[&str]>| {
            let caller = caller.map(|id| SpiffeId::parse(id).expect("valid"));
            let result = check_caller(caller.as_ref(), &own, view, Some(&build_inbound_service(allow)));
            result.err().map(|denied| denied.reason_code())
        };
        let view = build_test_view();
        assert_eq!(reason(Some(near), &view, None), None);
        assert_eq!(reason(Some(far), &view, None), None);
        assert_eq!(
            reason(Some(other), &view, None),
            Some("not-exported"),
            "a peer that was not granted it"
        );
        assert_eq!(
            reason(Some(stranger), &view, None),
            Some("not-exported"),
            "no peer's trust domain"
        );
        assert_eq!(
            reason(Some(far), &View::default(), None),
            Some("not-exported"),
            "nothing is known yet"
        );
        for (caller, is_admitted) in [(near, true), (far, false)] {
            let result = check_caller(SpiffeId::parse(caller).ok().as_ref(), &own, &view, None);
            assert_eq!(result.is_ok(), is_admitted, "{caller} calls a port without a service");
        }
        assert_eq!(reason(None, &view, None), Some("not-allowed"));
        assert_eq!(reason(Some(far), &view, Some(&[far])), None);
        assert_eq!(reason(Some(near), &view, Some(&[far])), Some("not-allowed"));
    }

    #[test]
    fn tenants_operator_cannot_call_workloads() {
        let id = SpiffeId::parse("spiffe://eu/tenant/shop/operator-read").expect("valid");
        let checked = check_caller(Some(&id), &id.trust_domain(), &View::default(), None);
        assert_eq!(checked, Err(AdmissionError::Anonymous));
    }
}
