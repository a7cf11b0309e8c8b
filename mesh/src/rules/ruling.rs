//! An object together with what it means. Pure.

use std::{collections::BTreeSet, sync::Arc};

use serde_json::Value;

use super::{
    Destinations, Egress, Field, Finding, Host, Kind, Notes, Objective, Outside, Record, Rollout, Routes, Verdict,
    access::{self, Domain, Filter, Limits, PeerMode, Policy, Priorities, Provider, Tokens},
    connection_route, destination_rule, egress, foreign, gateway_api, grpc_route, http_route, objective, open_slo,
    outside, records,
    rollout::{self, Order, Split},
    selector::{self, Selector},
    telemetry::{self, Telemetry},
    virtual_service,
};
use crate::model::{Labels, Namespace, Object, ObjectId, ServiceName, Timestamp};

/// Ours, behind `isthmus.dev/`.
const ANNOTATIONS: [&str; 3] = ["collector", "faults", "hedge"];

/// What an object means.
#[derive(Clone, Debug, PartialEq)]
pub enum Rule {
    /// Where requests go: a VirtualService.
    Routes(Routes),
    /// Parts of a service, and how it is treated: a DestinationRule.
    Destinations(Box<Destinations>),
    /// Who may call a workload: an AuthorizationPolicy.
    Policy(Arc<Policy>),
    /// Whether callers need mutual TLS: a PeerAuthentication.
    PeerMode(PeerMode),
    /// Whose tokens are good: a RequestAuthentication.
    Tokens(Tokens),
    /// A service that decides who may call: an ExternalAuthorization.
    Provider(Provider),
    /// How often callers may do what: a RequestLimit.
    Limits(Arc<Limits>),
    /// The same, as an EnvoyFilter says it.
    Filter(Arc<Filter>),
    /// How many requests may come, for EnvoyFilters that name the domain: a ConfigMap.
    Domains(Arc<[Domain]>),
    /// Whose requests are refused first: a RequestPriority.
    Priorities(Arc<Priorities>),
    /// How a service changes its version: a Rollout.
    Rollout(Arc<Rollout>),
    /// How far that is, and who gets which version meanwhile: a RolloutState.
    Split(Arc<Split>),
    /// What an operator orders of it: a RolloutOrder.
    Order(Order),
    /// What a service promises its callers: a ServiceLevelObjective.
    Objective(Arc<Objective>),
    /// What is traced, logged and counted: a Telemetry.
    Telemetry(Arc<Telemetry>),
    /// Which workloads serve a service: a ServiceSelector.
    Selector(Arc<Selector>),
    /// What a cluster exports under this name: a ClusterExport, which the controllers of clusters write and read.
    Exported(ServiceName),
    /// What the registry keeps in a record of its own; never in a view.
    Record(Record),
    /// An object of Kubernetes itself or of an installer, which is not kept.
    Elsewhere,
    /// Hosts that the mesh does not run: a ServiceEntry.
    Outside(Outside),
    /// Which of them may be called: an EgressPolicy.
    Egress(Egress),
    /// Nothing that this program knows: of a newer kind, or without effect.
    Nothing,
}

impl Rule {
    /// Where requests go, if it says that.
    #[must_use]
    pub fn routes(&self) -> Option<&Routes> {
        match self {
            Self::Routes(routes) => Some(routes),
            Self::Split(split) => Some(&split.routes),
            _ => None,
        }
    }

    /// Parts of a service and how it is treated, if it says that.
    #[must_use]
    pub fn destinations(&self) -> Option<&Destinations> {
        match self {
            Self::Destinations(destinations) => Some(destinations),
            _ => None,
        }
    }

    /// Labels of the workloads whose callers it is about, if it is about callers.
    #[must_use]
    pub fn guarded(&self) -> Option<&Labels> {
        match self {
            Self::Policy(policy) => Some(&policy.selector),
            Self::PeerMode(mode) => Some(&mode.selector),
            Self::Tokens(tokens) => Some(&tokens.selector),
            Self::Limits(limits) => Some(&limits.selector),
            Self::Filter(filter) => Some(&filter.selector),
            Self::Priorities(priorities) => Some(&priorities.selector),
            _ => None,
        }
    }

    /// The services that it is about: their callers, or who they are, need it.
    #[must_use]
    pub fn services(&self) -> Vec<&ServiceName> {
        match self {
            Self::Routes(routes) => routes
                .parents
                .iter()
                .filter_map(|parent| parent.host.service())
                .collect(),
            Self::Destinations(destinations) => destinations.host.service().into_iter().collect(),
            Self::Rollout(rollout) => vec![&rollout.service],
            Self::Objective(objective) => vec![&objective.service],
            Self::Split(split) => vec![&split.progress.service],
            _ => Vec::new(),
        }
    }

    /// Services that a peer must see before it is shown the object: all that it names. None = it says nothing to callers elsewhere.
    #[must_use]
    pub fn travels_with(&self) -> Option<Vec<ServiceName>> {
        let hosts: Vec<&Host> = match self {
            Self::Routes(routes) => {
                let parents = routes.parents.iter().map(|parent| &parent.host);
                parents
                    .chain(routes.rules.iter().flat_map(|rule| rule.leads_to()))
                    .collect()
            }
            Self::Destinations(destinations) => vec![&destinations.host],
            Self::Split(split) => return Some(vec![split.progress.service.clone()]),
            Self::Exported(service) => return Some(vec![service.clone()]),
            // About callees, or about who may leave: a region's own business.
            Self::Policy(_)
            | Self::PeerMode(_)
            | Self::Tokens(_)
            | Self::Provider(_)
            | Self::Limits(_)
            | Self::Filter(_)
            | Self::Domains(_)
            | Self::Priorities(_)
            | Self::Rollout(_)
            | Self::Objective(_)
            | Self::Telemetry(_)
            | Self::Order(_)
            | Self::Record(_)
            | Self::Selector(_)
            | Self::Elsewhere
            | Self::Outside(_)
            | Self::Egress(_)
            | Self::Nothing => return None,
        };
        let services: BTreeSet<_> = hosts.into_iter().filter_map(Host::service).cloned().collect();
        Some(services.into_iter().collect())
    }
}

/// What all objects have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// `VirtualService` and the like.
    pub kind: String,
    /// `networking.istio.io` and the like.
    pub group: String,
    /// Where it belongs.
    pub namespace: Namespace,
    /// Its name.
    pub name: String,
    /// Free text by key.
    pub labels: Labels,
    /// Free text by key.
    pub annotations: Labels,
}

impl Metadata {
    /// The service that an object of one cluster is called after: `<service>`, or `<service>.<cluster>` where several clusters of a region
    /// have it.
    pub(super) fn service(&self) -> Option<ServiceName> {
        let name = self.name.split('.').next()?;
        ServiceName::new(name, self.namespace.clone()).ok()
    }
}

/// An object and its meaning.
#[derive(Clone, Debug)]
pub struct Ruling {
    /// As it was written.
    pub object: Object,
    /// As it is carried out.
    pub rule: Rule,
}

/// What an object says decides whether it is the same.
impl PartialEq for Ruling {
    fn eq(&self, other: &Self) -> bool {
        self.object == other.object
    }
}

impl Ruling {
    /// Reads an object that was taken. What this program cannot read any more means nothing to it.
    #[must_use]
    pub fn of(object: Object) -> Self {
        let read = |body: Value| {
            let notes = Notes::default();
            let (_, rule) = read_object(&notes.root(&body))?;
            // Of who serves what, a newer controller may say more than this program knows: the rest holds all the same.
            let is_refused = match rule {
                Rule::Selector(_) => notes.has_refused(),
                _ => is_refused(&notes.finish(&body)),
            };
            (!is_refused).then_some(rule)
        };
        let rule = serde_json::from_str(&object.body).ok().and_then(read);
        Self {
            rule: rule.unwrap_or(Rule::Nothing),
            object,
        }
    }

    /// Of two objects that want the same, the lesser one decides: the older.
    #[must_use]
    pub fn age(&self) -> (Timestamp, &ObjectId) {
        (self.object.created_at, &self.object.id)
    }
}

/// Reads an object of any kind; its metadata and meaning are there unless it is refused.
#[must_use]
pub fn read(object: &Value) -> (Option<(Metadata, Rule)>, Vec<Finding>) {
    let notes = Notes::default();
    let read = read_object(&notes.root(object));
    let findings = notes.finish(object);
    debug_assert!(
        read.as_ref()
            .is_none_or(|(metadata, rule)| matches!(rule, Rule::Elsewhere) || Kind::find(&metadata.kind).is_some()),
        "a kind that is read has a line in KINDS, so that `isthmus get` knows it"
    );
    (read.filter(|_| !is_refused(&findings)), findings)
}

fn is_refused(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.verdict == Verdict::Refused)
}

fn read_object(object: &Field<'_>) -> Option<(Metadata, Rule)> {
    // Kubernetes writes it; nobody sets it.
    object.get("status").take_whole();
    let metadata = read_metadata(object)?;
    if let Some(record) = records::read(object, &metadata) {
        return Some((metadata, Rule::Record(record?)));
    }
    let spec = object.get("spec");
    if metadata.kind != "AuthorizationPolicy" && metadata.annotations.get(access::policy::DRY_RUN).is_some() {
        object
            .get("metadata")
            .get("annotations")
            .refuse("has a dry run, which only an AuthorizationPolicy can do");
    }
    for (key, _) in metadata.annotations.iter() {
        if key
            .strip_prefix("isthmus.dev/")
            .is_some_and(|name| !ANNOTATIONS.contains(&name))
            && Kind::find(&metadata.kind).is_some()
        {
            object.get("metadata").get("annotations").get(key).warn_only(format!(
                "has no effect; rules know isthmus.dev/ with {}",
                ANNOTATIONS.join(", ")
            ));
        }
    }
    let rule = match (metadata.group.as_str(), metadata.kind.as_str()) {
        ("networking.istio.io", "VirtualService") => Rule::Routes(virtual_service::read(&spec, &metadata)?),
        ("networking.istio.io", "DestinationRule") => {
            Rule::Destinations(destination_rule::read(&spec, &metadata)?.into())
        }
        (gateway_api::GROUP, "HTTPRoute") => Rule::Routes(http_route::read(&spec, &metadata)),
        (gateway_api::GROUP, "GRPCRoute") => Rule::Routes(grpc_route::read(&spec, &metadata)),
        (gateway_api::GROUP, "TLSRoute") => Rule::Routes(connection_route::read_tls(&spec, &metadata)),
        (gateway_api::GROUP, "TCPRoute") => Rule::Routes(connection_route::read_tcp(&spec, &metadata)),
        ("security.istio.io", "AuthorizationPolicy") => Rule::Policy(Arc::new(access::policy::read(&spec, &metadata)?)),
        ("security.istio.io", "PeerAuthentication") => Rule::PeerMode(access::peer::read(&spec, &metadata)),
        ("security.istio.io", "RequestAuthentication") => Rule::Tokens(access::token::read(&spec)),
        ("isthmus.dev", "ExternalAuthorization") => Rule::Provider(access::provider::read(&spec)?),
        ("isthmus.dev", "RequestLimit") => Rule::Limits(Arc::new(access::limit::read(&spec))),
        ("isthmus.dev", "RequestPriority") => Rule::Priorities(Arc::new(access::priority::read(&spec, &metadata))),
        ("networking.istio.io", "ServiceEntry") => Rule::Outside(outside::read(&spec, &metadata)?),
        ("isthmus.dev", "EgressPolicy") => Rule::Egress(egress::read(&spec)?),
        ("isthmus.dev", "ServiceSelector") => Rule::Selector(Arc::new(selector::read(&spec, &metadata)?)),
        ("isthmus.dev", "ClusterExport") => {
            spec.required().take_whole();
            Rule::Exported(metadata.service()?)
        }
        ("isthmus.dev", "ServiceLevelObjective") => Rule::Objective(Arc::new(objective::read(&spec, &metadata)?)),
        ("openslo", "SLO") => Rule::Objective(Arc::new(open_slo::read(object, &metadata)?)),
        ("isthmus.dev", "Rollout") => Rule::Rollout(Arc::new(rollout::read(&spec, &metadata)?)),
        ("isthmus.dev", "RolloutState") => Rule::Split(Arc::new(rollout::read_state(&spec, &metadata)?)),
        ("isthmus.dev", "RolloutOrder") => Rule::Order(rollout::read_order(&spec)?),
        ("telemetry.istio.io", "Telemetry") => Rule::Telemetry(Arc::new(telemetry::read(object, &metadata))),
        (group, kind) => match foreign::read(object, &metadata) {
            Some(rule) => rule,
            None if is_kubernetes(group) && Kind::find(kind).is_none_or(|kind| kind.name == "ConfigMap") => {
                object.take_whole();
                let why = match (group, kind) {
                    ("openslo", _) => "of OpenSLO only the kind SLO is read",
                    (_, "ConfigMap") => "it has no descriptors of Envoy's rate limits; apply it with kubectl",
                    _ => "it belongs to Kubernetes; apply it with kubectl",
                };
                object.get("kind").warn_only(format!("{kind} is left out: {why}"));
                Rule::Elsewhere
            }
            None => {
                let fault = format!("{kind} of {group:?} is not a kind that isthmus knows; check apiVersion and kind");
                object.get("kind").refuse(fault);
                spec.take_whole();
                return None;
            }
        },
    };
    Some((metadata, rule))
}

/// Files for Istio often have Deployments and Services beside the rules.
fn is_kubernetes(group: &str) -> bool {
    !group.contains('.') || group.ends_with(".k8s.io")
}

fn read_metadata(object: &Field<'_>) -> Option<Metadata> {
    let metadata = object.get("metadata");
    for written_by_kubernetes in [
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "deletionTimestamp",
        "finalizers",
        "generation",
        "managedFields",
        "ownerReferences",
        "resourceVersion",
        "selfLink",
        "uid",
    ] {
        metadata.get(written_by_kubernetes).take_whole();
    }
    let required = |field: Field<'_>| field.required().text().map(str::to_owned);
    let (version, kind) = (required(object.get("apiVersion")), required(object.get("kind")));
    let name = match kind.as_deref() {
        // Istio's guides give it none.
        Some("IstioOperator") if !metadata.get("name").is_some() => Some("istio".to_owned()),
        _ => required(metadata.get("name")),
    };
    if let Some(fault) = name.as_deref().and_then(|name| ObjectId::check_name(name).err()) {
        metadata.get("name").refuse(fault.to_string());
    }
    let namespace = metadata.get("namespace").present();
    let namespace = namespace.map_or_else(|| Namespace::parse("default").ok(), |namespace| namespace.parse());
    let (labels, annotations) = (metadata.get("labels").labels(), metadata.get("annotations").labels());
    Some(Metadata {
        kind: kind?,
        // The core group has no name.
        group: version?
            .split_once('/')
            .map_or_else(String::new, |(group, _)| group.to_owned()),
        namespace: namespace?,
        name: name?,
        labels,
        annotations,
    })
}
