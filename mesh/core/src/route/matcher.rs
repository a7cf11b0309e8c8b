//! Resolves a Host header, `:authority` or DNS name to a service, port and optional region. DNS uses the same parser,
//! so every name that resolves also routes. Deterministic, no I/O.

use std::{net::IpAddr, sync::Arc};

use thiserror::Error;

pub use crate::names::host::{MeshHostName, NameError, parse_host_name};
use crate::{
    model::{ClusterId, Namespace, Port, Protocol, RegionId, Service, ServiceName, is_virtual_address},
    names::host::{REGION_SUFFIX, SERVICE_SUFFIXES, truncate_for_error},
    rules::{ServiceEntrySpec, Spec, access::is_root_namespace},
    view::View,
};

#[doc(hidden)]
pub use crate::compat::route_matcher::*;

/// The port used when none is given, if the service has it.
pub(super) const PORT_DEFAULT: u16 = 80;

/// The resolved destination of a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RouteTarget {
    /// The service, which exists in the view used for resolving.
    pub service: ServiceName,
    pub port: u16,
    pub protocol: Protocol,
    /// Restricts routing to this region, without failover.
    pub region: Option<RegionId>,
    /// Restricts routing to a DestinationRule subset. Set by route rules, never by the host name.
    pub subset: Option<Arc<str>>,
    /// The service whose route rule led here, if that is another one and a FailoverPolicy excludes regions for it.
    pub routed_from: Option<ServiceName>,
}

impl RouteTarget {
    /// A service port with all its endpoints, in any region.
    pub(super) fn new(service: ServiceName, port: u16, protocol: Protocol) -> Self {
        Self {
            service,
            port,
            protocol,
            region: None,
            subset: None,
            routed_from: None,
        }
    }
}

/// Why a request cannot be routed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum TargetError {
    /// The host name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The port is not a number from 1 to 65535.
    #[error("{0:?} has an invalid port; use a number from 1 to 65535")]
    Port(String),
    /// The address does not belong to a mesh service.
    #[error("no service of the mesh has the address {0}")]
    Address(IpAddr),
    /// The service is not in the catalog view.
    #[error("service {0} is not known here; check that it is registered, or exported to this region")]
    Unknown(ServiceName),
    /// The service lacks the port.
    #[error("service {service} has no port {port}; it has {known}")]
    NoPort {
        service: ServiceName,
        port: u16,
        /// The ports that the service has.
        known: String,
    },
    /// No port was given and the service has several candidates.
    #[error("service {service} has several ports; name one of {known}")]
    WhichPort {
        service: ServiceName,
        /// The ports that the service has.
        known: String,
    },
}

/// Resolves an authority (a name or service IP, with an optional port) for a client in the namespace `own` of
/// `cluster`.
///
/// # Errors
/// Fails if the name, service or port is invalid or unknown.
pub fn resolve_target(
    authority: &str,
    view: &View,
    own: &Namespace,
    cluster: &ClusterId,
) -> Result<RouteTarget, TargetError> {
    let (host, port) = split_authority(authority)?;
    let bracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let name = match bracketed.unwrap_or(host).parse::<IpAddr>() {
        Ok(address) => {
            let service = find_service_by_address(address, port, view, cluster)
                .or_else(|| find_assigned_service(address, view, own));
            let service = service.ok_or(TargetError::Address(address))?.clone();
            MeshHostName { service, region: None }
        }
        Err(_) => parse_host_name(host, own)?,
    };
    let Some((service, _)) = view.service(&name.service) else {
        return Err(TargetError::Unknown(name.service));
    };
    let (port, protocol) = choose_port(service, port)?;
    Ok(RouteTarget {
        region: name.region,
        ..RouteTarget::new(name.service, port, protocol)
    })
}

/// Finds the service for a virtual IP or cluster IP. A cluster IP only applies in its own cluster, for that Service's
/// ports and those that only peers define. A peer's service of the same name never replaces pods outside the mesh.
fn find_service_by_address<'a>(
    address: IpAddr,
    port: Option<u16>,
    view: &'a View,
    cluster: &ClusterId,
) -> Option<&'a ServiceName> {
    if let Some(name) = view.service_by_virtual_ip(address) {
        return Some(name);
    }
    let selector = view
        .selector_by_cluster_ip(address)
        .filter(|selector| selector.cluster.as_ref() == Some(cluster))?;
    let (service, _) = view.service(&selector.service)?;
    let is_listed = |port| selector.ports.iter().any(|other| other.number == port);
    let has_port = port.is_none_or(|port| is_listed(port) || service.peer_ports.contains(&port));
    // A client may have resolved the name before the last pod went.
    let is_same_service = service.origins.contains(view.region()?)
        || !selector.has_backends()
        || view.is_single_active_in(&service.name, cluster);
    (has_port && is_same_service).then_some(&service.name)
}

/// Finds the service to which a ServiceEntry assigns `address`. Entries in the client's namespace win over those in the
/// root namespace. Others are ignored, so they cannot hijack traffic.
fn find_assigned_service<'a>(address: IpAddr, view: &'a View, own: &Namespace) -> Option<&'a ServiceName> {
    if !ServiceEntrySpec::is_assignable_address(address) {
        return None;
    }
    let entries = view.local_objects_of("ServiceEntry").filter_map(|parsed| {
        let Spec::Outside(entry) = &parsed.rule else {
            return None;
        };
        let namespace = parsed.object.id.namespace();
        let is_meant = (namespace == own || is_root_namespace(namespace))
            && entry.addresses.contains(&address)
            && entry.clients.as_ref().is_none_or(|clients| clients.contains(own));
        is_meant.then_some((namespace != own, parsed.creation_order(), entry.services.first()?))
    });
    entries.min().map(|(.., service)| service)
}

/// Whether an authority that matches no service may be an external host. A name in the client's namespace, or in one
/// in which this region defines services, is treated as a typo, so that the request does not leak to the owner of that
/// domain. A peer's export claims only its own name.
#[must_use]
pub fn may_be_external(authority: &str, view: &View, own: &Namespace) -> bool {
    let Ok((host, _)) = split_authority(authority) else {
        return false;
    };
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = bare.parse::<IpAddr>() {
        return !is_virtual_address(address);
    }
    let lower = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    let has_suffix = |suffix: &&str| lower.ends_with(suffix);
    if SERVICE_SUFFIXES.iter().chain(&[REGION_SUFFIX]).any(has_suffix) {
        return false;
    }
    let Some((name, namespace)) = lower.split_once('.').filter(|(_, rest)| !rest.contains('.')) else {
        return true;
    };
    if is_declared_external(&lower, view, own) {
        return true;
    }
    // A configuration object for `example.com` looks like one for the service `example` in namespace `com`, but must
    // not make `com` count as a mesh namespace.
    let mut neighbors = view
        .services_in(namespace)
        .filter_map(|(_, entry)| entry.service.as_deref());
    namespace != own.as_str() && !neighbors.any(|it| it.name.name() == name || !it.is_only_imported(view.region()))
}

/// Whether a ServiceEntry says that a name like `example.shop` is no service. Unrelated namespaces have no say in that.
fn is_declared_external(host: &str, view: &View, own: &Namespace) -> bool {
    let Some(name) = ServiceName::parse(host)
        .ok()
        .filter(|name| view.service(name).is_none())
    else {
        return false;
    };
    view.service_entries.iter().any(|parsed| {
        let namespace = parsed.object.id.namespace();
        let is_trusted = namespace == own || namespace == name.namespace() || is_root_namespace(namespace);
        let Spec::Outside(entry) = &parsed.rule else {
            return false;
        };
        is_trusted
            && entry.hosts.iter().any(|it| **it == *host)
            && entry.clients.as_ref().is_none_or(|all| all.contains(own))
    })
}

/// The port for a client that names none: 80, or else the only HTTP port, or else the only port.
fn find_default_port(service: &Service) -> Option<&Port> {
    let only = |is_candidate: fn(&Port) -> bool| {
        let mut candidates = service.implicit_ports().filter(|port| is_candidate(port));
        candidates.next().filter(|_| candidates.next().is_none())
    };
    only(|port| port.number == PORT_DEFAULT)
        .or_else(|| only(|port| port.protocol.is_http()))
        .or_else(|| only(|_| true))
}

pub(super) fn choose_port(service: &Service, requested: Option<u16>) -> Result<(u16, Protocol), TargetError> {
    let chosen = match requested {
        Some(number) => service.port(number),
        None => find_default_port(service),
    };
    if let Some(port) = chosen {
        return Ok((port.number, port.protocol));
    }
    let ports = service
        .ports
        .iter()
        .map(|port| format!("{} ({})", port.number, port.protocol));
    let known = ports.reduce(|all, port| format!("{all}, {port}"));
    let service = service.name.clone();
    Err(match (requested, known) {
        (None, Some(known)) => TargetError::WhichPort { service, known },
        (_, known) => TargetError::NoPort {
            service,
            port: requested.unwrap_or(PORT_DEFAULT),
            known: known.unwrap_or_else(|| "none".to_owned()),
        },
    })
}

pub(super) fn split_authority(authority: &str) -> Result<(&str, Option<u16>), TargetError> {
    // Check for a bare IP first: the colons of an IPv6 address without brackets are not a port separator.
    if authority.parse::<IpAddr>().is_ok() {
        return Ok((authority, None));
    }
    let after_bracket = authority.rfind(']').map_or(0, |at| at + 1);
    let Some(colon) = authority[after_bracket..].rfind(':').map(|at| at + after_bracket) else {
        return Ok((authority, None));
    };
    let (host, port) = (&authority[..colon], &authority[colon + 1..]);
    let digits = !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    match port.parse::<u16>() {
        Ok(number) if digits && number > 0 => Ok((host, Some(number))),
        _ => Err(TargetError::Port(truncate_for_error(authority))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{
        CatalogResource, CatalogUpdate, ConfigObject, Cursor, Incarnation, ObjectId, Revision, Timestamp,
    };

    fn shop_namespace() -> Namespace {
        Namespace::parse("shop").expect("valid")
    }

    fn test_cluster_id() -> ClusterId {
        ClusterId::parse("eu-1").expect("valid")
    }

    fn build_view(services: &[(&str, &[(u16, Protocol)])]) -> View {
        build_view_with_origin("eu", services, vec![])
    }

    /// Builds a view whose services are defined by the region `origin`.
    fn build_view_with_origin(
        origin: &str,
        services: &[(&str, &[(u16, Protocol)])],
        others: Vec<CatalogResource>,
    ) -> View {
        let upserts = services.iter().map(|(name, ports)| {
            let name = ServiceName::parse(name).expect("valid");
            CatalogResource::Service(Service {
                virtual_ips: crate::model::compute_virtual_ips(&name, 0).to_vec(),
                name,
                ports: ports
                    .iter()
                    .map(|(number, protocol)| Port {
                        name: String::new(),
                        number: *number,
                        protocol: *protocol,
                    })
                    .collect(),
                origins: vec![RegionId::parse(origin).expect("valid")],
                created_at: Timestamp(1),
                conflict: String::new(),
                peer_ports: Vec::new(),
                exported_to: crate::model::ExportAudience::Nobody,
                headless: false,
            })
        });
        View::default().with_update(CatalogUpdate {
            region: RegionId::parse("eu").expect("valid"),
            held: Cursor {
                incarnation: Incarnation(1),
                revision: Revision(1),
            },
            full: true,
            upserts: upserts.chain(others).collect(),
            removed: Vec::new(),
            committed_at: None,
        })
    }

    #[test]
    fn mistyped_service_is_not_treated_as_external() {
        let view = build_view(&[("pay.shop", &[(80, Protocol::Http)])]);
        for (authority, expected) in [
            ("example.com:443", true),
            ("api.example.com", true),
            ("localhost:8080", true),
            ("192.0.2.1:80", true),
            ("[2001:db8::1]:80", true),
            ("pya.shop", false),
            ("PYA.Shop.:80", false),
            ("pay.other.svc.cluster.local", false),
            ("pay.other.svc.us.region.isthmus", false),
            ("240.240.1.1:80", false),
            ("[fdf0:f0f0::101]:80", false),
            ("example.com:0", false),
        ] {
            assert_eq!(
                may_be_external(authority, &view, &shop_namespace()),
                expected,
                "{authority}"
            );
        }
    }

    #[test]
    fn peer_namespace_claims_no_outside_hosts() {
        for (origin, host, expected) in [("us", "x.io", true), ("us", "API.io:81", false), ("eu", "x.io", false)] {
            let view = build_view_with_origin(origin, &[("api.io", &[(80, Protocol::Http)])], vec![]);
            assert_eq!(may_be_external(host, &view, &shop_namespace()), expected, "{host}");
        }
    }

    #[test]
    fn all_host_name_aliases_resolve_to_the_same_service() {
        for text in [
            "pay.shop",
            "PAY.Shop",
            "pay.shop.",
            "pay",
            "pay.shop.svc",
            "pay.shop.svc.cluster.local",
            "pay.shop.svc.clusterset.local.",
        ] {
            let name = parse_host_name(text, &shop_namespace()).expect(text);
            assert_eq!(name.service.to_string(), "pay.shop", "{text}");
            assert_eq!(name.region, None);
        }
        let name = parse_host_name("pay.shop.svc.us.region.isthmus", &shop_namespace()).expect("region name");
        assert_eq!(name.service.to_string(), "pay.shop");
        assert_eq!(name.region, RegionId::parse("us").ok());
    }

    #[test]
    fn malformed_and_non_mesh_host_names_are_rejected() {
        for text in [
            "",
            ".",
            "example.co.uk",
            "a.b.shop.svc.cluster.local",
            "pay.shop.us.region.isthmus",
            "pay_.shop",
            "svc.cluster.local",
            ".shop",
            "pay.shop..",
        ] {
            assert!(parse_host_name(text, &shop_namespace()).is_err(), "{text:?}");
        }
    }

    #[test]
    fn port_is_inferred_or_error_lists_ports() {
        let view = build_view(&[
            ("web.shop", &[(80, Protocol::Http), (9090, Protocol::Http)]),
            ("pay.shop", &[(8080, Protocol::Grpc), (5432, Protocol::Tcp)]),
            ("db.shop", &[(5432, Protocol::Tcp)]),
            ("two.shop", &[(8080, Protocol::Http), (8081, Protocol::Http)]),
        ]);
        let port = |authority| {
            resolve_target(authority, &view, &shop_namespace(), &test_cluster_id())
                .map(|target| (target.port, target.protocol))
        };
        assert_eq!(port("web.shop"), Ok((80, Protocol::Http)));
        assert_eq!(port("web.shop:9090"), Ok((9090, Protocol::Http)));
        assert_eq!(port("pay"), Ok((8080, Protocol::Grpc)), "the only HTTP port");
        assert_eq!(port("db"), Ok((5432, Protocol::Tcp)), "the only port");
        let text = |authority| port(authority).expect_err(authority).to_string();
        assert!(text("two").contains("8080 (http), 8081 (http)"), "{}", text("two"));
        assert!(text("web:81").contains("no port 81; it has 80 (http), 9090 (http)"));
        assert!(text("web:0").contains("invalid port"));
        assert!(text("web:").contains("invalid port"));
        assert!(text("web:+80").contains("invalid port"));
        assert!(text("nobody.shop").contains("not known here"));
    }

    #[test]
    fn port_that_only_a_peer_defines_is_reachable_but_never_the_default() {
        for (own, peer) in [
            ((8080, Protocol::Http), (8090, Protocol::Http)),
            ((8080, Protocol::Http), (80, Protocol::Http)),
            ((5432, Protocol::Tcp), (9187, Protocol::Http)),
            ((5432, Protocol::Tcp), (5433, Protocol::Tcp)),
        ] {
            let view = build_view(&[("pay.shop", &[own, peer])]);
            let (service, _) = view.service(&"pay.shop".parse().expect("valid")).expect("known");
            let mut service = Service::clone(service);
            service.peer_ports = vec![peer.0];
            assert_eq!(choose_port(&service, None), Ok(own), "{peer:?}");
            assert_eq!(choose_port(&service, Some(peer.0)), Ok(peer));
        }
    }

    #[test]
    fn virtual_ip_resolves_to_its_service() {
        let view = build_view(&[("web.shop", &[(80, Protocol::Http)])]);
        let [v4, v6] = crate::model::compute_virtual_ips(&ServiceName::parse("web.shop").expect("valid"), 0);
        for authority in [
            v4.to_string(),
            format!("{v4}:80"),
            v6.to_string(),
            format!("[{v6}]"),
            format!("[{v6}]:80"),
        ] {
            let target = resolve_target(&authority, &view, &shop_namespace(), &test_cluster_id()).expect(&authority);
            assert_eq!((target.service.to_string().as_str(), target.port), ("web.shop", 80));
        }
        assert_eq!(
            resolve_target("10.0.0.1:80", &view, &shop_namespace(), &test_cluster_id()),
            Err(TargetError::Address("10.0.0.1".parse().expect("address")))
        );
    }

    /// Builds the ServiceSelector that a region's controller writes for the Service `web.shop`.
    fn build_selector(region: &str) -> CatalogResource {
        build_selector_with_accounts(region, r#"["web"]"#)
    }

    fn build_selector_with_accounts(region: &str, accounts: &str) -> CatalogResource {
        let id = ObjectId::new(
            "ServiceSelector",
            shop_namespace(),
            "web",
            RegionId::parse(region).expect("valid"),
        );
        let body = r#"{"apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector", "metadata": {"name": "web", "namespace": "shop"},
            "spec": {"selector": {"app": "web"}, "accounts": [], "ports": [{"port": 80}], "cluster": "eu-1", "clusterIPs": ["10.96.0.7", "fd00::7"]}}"#;
        CatalogResource::Object(ConfigObject {
            id: id.expect("valid"),
            body: body.replace("[]", accounts).into(),
            created_at: Timestamp(1),
            generation: 1,
        })
    }

    #[test]
    fn cluster_ip_leads_to_peers_for_their_ports_and_without_local_pods() {
        let services: &[(&str, &[_])] = &[("web.shop", &[(80, Protocol::Http), (9999, Protocol::Tcp)])];
        let find_port = |view: &View, authority: &str| {
            resolve_target(authority, view, &shop_namespace(), &test_cluster_id()).map(|target| target.port)
        };
        let view = build_view_with_origin("us", services, vec![build_selector_with_accounts("eu", "[]")]);
        assert_eq!(find_port(&view, "10.96.0.7:80"), Ok(80));

        let view = build_view_with_origin("eu", services, Vec::new());
        let mut service = Service::clone(view.service(&ServiceName::parse("web.shop").unwrap()).unwrap().0);
        service.peer_ports = vec![9999];
        let view = build_view_with_origin("eu", &[], vec![CatalogResource::Service(service), build_selector("eu")]);
        assert_eq!(find_port(&view, "10.96.0.7:9999"), Ok(9999));
    }

    #[test]
    fn cluster_ip_routes_only_to_local_mesh_service() {
        let ports: &[_] = &[(80, Protocol::Http), (9999, Protocol::Tcp)];
        let means = |origin: &str, services: &[_], writer: &str, authority: &str| {
            let view = build_view_with_origin(origin, services, vec![build_selector(writer)]);
            resolve_target(authority, &view, &shop_namespace(), &test_cluster_id())
                .map(|target| (target.service.to_string(), target.port))
        };
        let web = Ok(("web.shop".to_owned(), 80));
        for authority in ["10.96.0.7:80", "10.96.0.7", "[fd00::7]:80"] {
            assert_eq!(means("eu", &[("web.shop", ports)], "eu", authority), web);
        }
        let nobody = |authority: &str| Err(TargetError::Address(authority.parse().expect("address")));
        let elsewhere = ClusterId::parse("eu-2").expect("valid");
        let view = build_view_with_origin("eu", &[("web.shop", ports)], vec![build_selector("eu")]);
        let found = resolve_target("10.96.0.7", &view, &shop_namespace(), &elsewhere);
        assert_eq!(
            found.map(|_| ()),
            nobody("10.96.0.7").map(|_: (String, u16)| ()),
            "cluster IPs only apply in their own cluster"
        );
        for (why, origin, services, writer, port) in [
            ("a peer claims the address", "eu", &[("web.shop", ports)][..], "us", 80),
            (
                "only a peer serves the name in the mesh",
                "us",
                &[("web.shop", ports)],
                "eu",
                80,
            ),
            ("nobody does", "eu", &[], "eu", 80),
            ("the Service has no such port", "eu", &[("web.shop", ports)], "eu", 9999),
        ] {
            let found = means(origin, services, writer, &format!("10.96.0.7:{port}"));
            assert_eq!(found, nobody("10.96.0.7"), "{why}");
        }
    }
}
