//! The table of kinds: the names, API groups, properties and parser of each. Every other list of kinds is derived from
//! it. Deterministic, no I/O.

use super::foreign;
use crate::rules::{
    InferencePoolSpec, ObjectMetadata, RecordSpec, Spec, SpecField,
    access::{limit, peer, policy, priority, provider, same_mesh, token},
    gateway::ISTIO_GATEWAY_KIND,
    gateway_api::{
        GROUP as GATEWAY_API, connection_route, gateway, grpc_route, http_route, inference_pool, references,
    },
    isthmus::{drill, drill_effect, egress, failover, objective, oidc, open_slo, records, rollout, selector},
    istio::{destination_rule, service_entry, sidecar, telemetry, virtual_service, workload_entry},
};

/// A kind of configuration object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectKind {
    /// The kind's name, such as `VirtualService`.
    pub name: &'static str,
    /// The short name, as in kubectl.
    pub short: &'static str,
    /// The kind's API groups. The same kind in any other group belongs to another system.
    pub groups: &'static [&'static str],
    /// Whether the kind is namespaced, as opposed to region-wide.
    pub has_namespace: bool,
}

const ISTHMUS: &str = "isthmus.dev";
const ISTIO_NETWORKING: &str = "networking.istio.io";
const ISTIO_SECURITY: &str = "security.istio.io";

const PLAIN: u8 = 0;
/// The Kubernetes controller copies objects of the kind into the registry.
const WATCHED: u8 = 1;
/// The kind restricts access, so a lost or ignored field is an error.
const PROTECTS: u8 = 1 << 1;
/// The registry stores the kind as a typed catalog record, not as a JSON configuration object.
const RECORD: u8 = 1 << 2;
/// Objects of the kind have no namespace.
const REGIONAL: u8 = 1 << 3;

/// Parses an object, given the whole object, its `spec` and its metadata.
type SpecParser = fn(&SpecField<'_>, &SpecField<'_>, &ObjectMetadata) -> Option<Spec>;

/// One row of the table of kinds.
pub(super) struct KindDefinition {
    pub(super) kind: ObjectKind,
    flags: u8,
    pub(super) parse: SpecParser,
}

const fn define_kind(
    name: &'static str,
    short: &'static str,
    groups: &'static [&'static str],
    flags: u8,
    parse: SpecParser,
) -> KindDefinition {
    let has_namespace = flags & REGIONAL == 0;
    let kind = ObjectKind {
        name,
        short,
        groups,
        has_namespace,
    };
    KindDefinition { kind, flags, parse }
}

#[rustfmt::skip] // Keeps the table at two lines per kind.
const DEFINITIONS: &[KindDefinition] = &[
    define_kind("VirtualService", "vs", &[ISTIO_NETWORKING], WATCHED,
        |_, spec, meta| Some(Spec::Routes(virtual_service::read_virtual_service(spec, meta)))),
    define_kind("DestinationRule", "dr", &[ISTIO_NETWORKING], WATCHED,
        |_, spec, meta| Some(Spec::Destinations(destination_rule::read_destination_rule(spec, meta)?.into()))),
    define_kind("HTTPRoute", "httproute", &[GATEWAY_API], WATCHED,
        |_, spec, meta| Some(Spec::Routes(http_route::read_http_route(spec, meta)))),
    define_kind("GRPCRoute", "grpcroute", &[GATEWAY_API], WATCHED,
        |_, spec, meta| Some(Spec::Routes(grpc_route::read_grpc_route(spec, meta)))),
    define_kind("TLSRoute", "tlsroute", &[GATEWAY_API], WATCHED,
        |_, spec, meta| Some(Spec::Routes(connection_route::read_tls_route(spec, meta)))),
    define_kind("TCPRoute", "tcproute", &[GATEWAY_API], WATCHED,
        |_, spec, meta| Some(Spec::Routes(connection_route::read_tcp_route(spec, meta)))),
    define_kind("ServiceEntry", "se", &[ISTIO_NETWORKING], WATCHED,
        |_, spec, meta| Some(Spec::Outside(service_entry::read_service_entry(spec, meta)))),
    define_kind("WorkloadEntry", "we", &[ISTIO_NETWORKING], WATCHED,
        |_, spec, meta| Some(workload_entry::read_workload_entry(spec, meta)
            .map_or(Spec::Nothing, |entry| Spec::WorkloadEntry(entry.into())))),
    define_kind("EgressPolicy", "egress", &[ISTHMUS], WATCHED | PROTECTS,
        |_, spec, _| egress::read_egress_policy(spec).map(Spec::Egress)),
    define_kind("FailoverPolicy", "failover", &[ISTHMUS], WATCHED | PROTECTS,
        |_, spec, meta| Some(Spec::Failover(failover::read_failover_policy(spec, meta).into()))),
    define_kind("PeerAuthentication", "pa", &[ISTIO_SECURITY], WATCHED | PROTECTS,
        |object, spec, meta| Some(Spec::PeerMode(peer::read_peer_authentication(object, spec, meta)))),
    define_kind("AuthorizationPolicy", "ap", &[ISTIO_SECURITY], WATCHED | PROTECTS,
        |_, spec, meta| Some(Spec::Policy(policy::read_authorization_policy(spec, meta).into()))),
    define_kind("RequestAuthentication", "ra", &[ISTIO_SECURITY], WATCHED | PROTECTS,
        |_, spec, _| Some(Spec::Tokens(token::read_request_authentication(spec)))),
    define_kind("ExternalAuthorization", "ea", &[ISTHMUS], WATCHED | PROTECTS,
        |_, spec, _| provider::read_authz_provider(spec).map(Spec::Provider)),
    define_kind("SameMesh", "samemesh", &[ISTHMUS], PROTECTS,
        |object, _, meta| Some(Spec::SameMesh(same_mesh::read_same_mesh(object, meta)))),
    define_kind("RequestLimit", "rl", &[ISTHMUS], WATCHED | PROTECTS,
        |_, spec, _| Some(Spec::Limits(limit::read_request_limit(spec).into()))),
    define_kind("RequestPriority", "rp", &[ISTHMUS], WATCHED | PROTECTS,
        |_, spec, meta| Some(Spec::Priorities(priority::read_request_priority(spec, meta).into()))),
    define_kind("Telemetry", "telemetry", &["telemetry.istio.io"], WATCHED,
        |object, _, meta| Some(telemetry::read_telemetry(object, meta)
            .map_or(Spec::Nothing, |read| Spec::Telemetry(read.into())))),
    define_kind("EnvoyFilter", "ef", &[ISTIO_NETWORKING], WATCHED,
        |_, spec, _| Some(foreign::read_envoy_filter(spec))),
    define_kind("Gateway", "gw", &[ISTIO_NETWORKING, GATEWAY_API], PLAIN,
        |_, spec, meta| Some(match meta.group.as_str() {
            GATEWAY_API => Spec::Gateway(gateway::read_gateway(spec, meta).into()),
            _ => Spec::IstioGateway(crate::rules::istio::gateway::read_istio_gateway(spec, meta)),
        })),
    // The name under which the Gateways of `networking.istio.io` are stored and listed. No manifest has it.
    define_kind(ISTIO_GATEWAY_KIND, "igw", &[], PLAIN,
        |_, _, _| None),
    define_kind("ListenerSet", "lset", &[GATEWAY_API], PLAIN,
        |_, spec, meta| gateway::read_listener_set(spec, meta).map(Spec::ListenerSet)),
    define_kind("ReferenceGrant", "refgrant", &[GATEWAY_API], PROTECTS,
        |_, spec, _| Some(Spec::ReferenceGrant(references::read_reference_grant(spec)))),
    define_kind("BackendTLSPolicy", "btlspolicy", &[GATEWAY_API], PROTECTS,
        |_, spec, meta| Some(Spec::BackendTls(references::read_backend_tls_policy(spec, meta)?.into()))),
    define_kind(InferencePoolSpec::KIND, "infpool", &[InferencePoolSpec::GROUP], PLAIN,
        |object, spec, meta| Some(Spec::InferencePool(inference_pool::read_inference_pool(object, spec, meta)?.into()))),
    define_kind("Namespace", "ns", &[""], PLAIN,
        |_, spec, meta| {
            spec.mark_all_read();
            Some(Spec::NamespaceLabels(meta.labels.clone()))
        }),
    define_kind("Sidecar", "sidecar", &[ISTIO_NETWORKING], WATCHED | PROTECTS,
        |_, spec, meta| Some(Spec::Sidecar(sidecar::read_sidecar(spec, meta)))),
    define_kind("ConfigMap", "cm", &[""], PLAIN,
        |object, _, _| foreign::read_config_map(object)),
    define_kind("Rollout", "ro", &[ISTHMUS], WATCHED,
        |_, spec, meta| Some(Spec::Rollout(rollout::read_rollout(spec, meta)?.into()))),
    define_kind("RolloutState", "ros", &[ISTHMUS], PLAIN,
        |_, spec, meta| Some(Spec::Split(rollout::read_state(spec, meta)?.into()))),
    define_kind("RolloutOrder", "roo", &[ISTHMUS], PLAIN,
        |_, spec, _| rollout::read_rollout_order(spec).map(Spec::Order)),
    define_kind(drill_effect::KIND, "drilleffect", &[ISTHMUS], PLAIN,
        |_, spec, _| Some(Spec::DrillEffect(drill_effect::read_drill_effect(spec)?.into()))),
    define_kind("ServiceLevelObjective", "slo", &[ISTHMUS], WATCHED,
        |_, spec, meta| Some(Spec::Objective(objective::read_slo(spec, meta)?.into()))),
    define_kind("SLO", "openslo", &["openslo"], PLAIN,
        |object, _, meta| Some(Spec::Objective(open_slo::read_open_slo(object, meta)?.into()))),
    define_kind("DrillSchedule", "drillschedule", &[ISTHMUS], WATCHED,
        |object, _, meta| Some(Spec::DrillSchedule(drill::read_drill_schedule(object, meta)?.into()))),
    define_kind("ServiceSelector", "selector", &[ISTHMUS], PLAIN,
        |_, spec, meta| Some(Spec::Selector(selector::read_service_selector(spec, meta)?.into()))),
    define_kind("ClusterExport", "clusterexport", &[ISTHMUS], PLAIN,
        |object, _, meta| {
            object.get("spec").required().mark_all_read();
            meta.service().map(Spec::Exported)
        }),
    define_kind("ObjectExpiry", "expiry", &[ISTHMUS], PLAIN,
        |_, spec, _| Some(Spec::Expiry(crate::rules::expiry::read_object_expiry(spec)?.into()))),
    define_kind("ServiceExport", "export", &[ISTHMUS, "multicluster.x-k8s.io"], RECORD | PROTECTS,
        |object, spec, meta| records::read_export(object, spec, meta).map(Spec::Record)),
    define_kind("Tenant", "tenant", &[ISTHMUS], RECORD | PROTECTS | REGIONAL,
        |object, spec, _| records::read_tenant(object, spec).map(Spec::Record)),
    define_kind("ImportPolicy", "import", &[ISTHMUS], RECORD | PROTECTS | REGIONAL,
        |object, spec, _| records::read_import_policy(object, spec).map(Spec::Record)),
    define_kind("OidcIssuer", "oidcissuer", &[ISTHMUS], RECORD | PROTECTS | REGIONAL,
        |object, _, meta| Some(Spec::Record(RecordSpec::OidcIssuer(meta.name.clone(), oidc::read_issuer(object, meta)?)))),
    define_kind("OidcBinding", "oidcbinding", &[ISTHMUS], RECORD | PROTECTS | REGIONAL,
        |object, _, meta| Some(Spec::Record(RecordSpec::OidcBinding(meta.name.clone(), oidc::read_binding(object, meta)?)))),
];

/// All kinds, in the order in which the help text lists them.
pub const KINDS: &[ObjectKind] = &{
    let mut kinds = [DEFINITIONS[0].kind; DEFINITIONS.len()];
    let mut index = 0;
    while index < kinds.len() {
        kinds[index] = DEFINITIONS[index].kind;
        index += 1;
    }
    kinds
};

impl KindDefinition {
    /// Looks up a kind by its API group and exact name.
    pub(super) fn find(group: &str, name: &str) -> Option<&'static Self> {
        let is_match = |row: &&Self| row.kind.name == name && row.kind.groups.contains(&group);
        DEFINITIONS.iter().find(is_match)
    }

    pub(super) fn is_catalog_record(&self) -> bool {
        self.flags & RECORD != 0
    }
}

/// Whether a kind restricts access. Drill and DrillSchedule count too, because a lost field would widen a drill or
/// remove its guards.
pub(super) fn is_security_kind(name: &str) -> bool {
    matches!(name, "Drill" | "DrillSchedule") || kinds_with_flag(PROTECTS).any(|kind| kind.name == name)
}

fn kinds_with_flag(flag: u8) -> impl Iterator<Item = &'static ObjectKind> {
    let rows = DEFINITIONS.iter().filter(move |row| row.flags & flag != 0);
    rows.map(|row| &row.kind)
}

impl ObjectKind {
    /// The kinds whose objects the Kubernetes controller copies into the registry.
    pub fn watched() -> impl Iterator<Item = &'static Self> {
        kinds_with_flag(WATCHED)
    }

    /// Returns the kind in the ID of a stored object, given the API group and kind of its manifest.
    #[must_use]
    pub fn stored_name<'a>(group: &str, kind: &'a str) -> &'a str {
        match (group, kind) {
            (ISTIO_NETWORKING, "Gateway") => ISTIO_GATEWAY_KIND,
            _ => kind,
        }
    }

    /// Looks up a kind by its name, plural or short name, ignoring case.
    #[must_use]
    pub fn find(word: &str) -> Option<&'static Self> {
        // Try the exact name first: `SLO` is one kind, and `slo` is short for another.
        if let Some(kind) = KINDS.iter().find(|kind| kind.name == word) {
            return Some(kind);
        }
        let word = word.to_lowercase();
        KINDS.iter().find(|kind| {
            let name = kind.name.to_lowercase();
            word == name || word == kind.short || word == pluralize_name(&name)
        })
    }
}

fn pluralize_name(name: &str) -> String {
    match name.strip_suffix('y') {
        Some(stem) if !stem.ends_with('a') => format!("{stem}ies"),
        _ => format!("{name}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_charts_custom_resources_match_the_table() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../deploy/helm/isthmus/templates/crds.yaml"
        );
        let text = std::fs::read_to_string(path).unwrap();
        let mut defined = Vec::new();
        for crd in text.split("\nkind: CustomResourceDefinition\n").skip(1) {
            let value = |key: &str| {
                crd.split_once(key)
                    .and_then(|(_, rest)| rest.split([',', ']', '\n']).next())
            };
            let (group, name) = (value("\n  group: ").unwrap(), value("\n  names: {kind: ").unwrap());
            if crate::rules::isthmus::cluster_kinds::is_controller_kind(group, name) {
                continue;
            }
            let kind = KindDefinition::find(group, name).expect(name).kind;
            assert_eq!(value("\n  scope: ") == Some("Namespaced"), kind.has_namespace, "{name}");
            assert_eq!(value(" plural: ").and_then(ObjectKind::find), Some(&kind));
            assert!(
                value(" shortNames: [").is_none_or(|short| short == kind.short),
                "{name}"
            );
            defined.push(kind);
        }
        for kind in ObjectKind::watched().filter(|kind| kind.groups == [ISTHMUS]) {
            assert!(defined.contains(kind), "{} has no CustomResourceDefinition", kind.name);
        }
    }

    #[test]
    fn kind_is_found_by_name_plural_or_short_name() {
        for (word, name) in [
            ("VirtualService", "VirtualService"),
            ("virtualservices", "VirtualService"),
            ("VS", "VirtualService"),
            ("dr", "DestinationRule"),
            ("httproutes", "HTTPRoute"),
            ("serviceentries", "ServiceEntry"),
            ("authorizationpolicies", "AuthorizationPolicy"),
            ("tenants", "Tenant"),
            ("gateways", "Gateway"),
        ] {
            assert_eq!(ObjectKind::find(word).map(|kind| kind.name), Some(name), "{word}");
        }
        assert_eq!(ObjectKind::find("pod"), None);
        for kind in KINDS {
            assert_eq!(ObjectKind::find(kind.short), Some(kind), "{} is taken", kind.short);
        }
    }
}
