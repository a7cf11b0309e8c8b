//! Runs an ingress for each Gateway of the class `isthmus`. It is a part of the rule reconciler, which watches the
//! Gateway API's kinds: it adds to the objects that are copied into the registry, and derives pods, permissions and
//! status from what the registry has accepted.

mod address;
mod class;
mod facts;
mod pools;
mod provisioned;
mod references;
pub(crate) mod resources;
mod selection;
mod status;
mod stored;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use futures_util::StreamExt;
use k8s_openapi::api::core::v1::Namespace;
use kube::{
    Client, ResourceExt,
    core::{ApiResource, DynamicObject},
    runtime::reflector::{ObjectRef, Store},
};
use mesh::{
    edge::{GatewayStatus, NamespacedName},
    model::{RegionId, ServiceName},
    ops::MetricsRegistry,
    rules::InferencePoolSpec,
    runtime::clock,
    subscribe::ViewReader,
};
use serde_json::{Value, json};
use tokio::{sync::watch, time::Instant};

use self::{
    class::CLASS,
    facts::{BackendExistence, KnownFacts},
    provisioned::ProvisionedObjects,
    references::ReferencedObjects,
    resources::GatewayResources,
    selection::{OwnParents, RouteSelection, filter_kind},
    status::{EvaluatedGateway, GatewayDeployment, StatusRenderer},
    stored::StoredView,
};
use super::{
    follow::{WatchChangeStream, is_store_synced, reflect_kind},
    kinds::{ClusterObject, InstalledKind, KindsByGroup},
    objects::{MANAGED_BY, RegistryObjectKey, RegistryObjects, RegistrySyncReport},
    pending_write::{KubeWriteOp, PendingKubeWrite, now_rfc3339},
    rules::conversions::ConversionCache,
};
use crate::{
    config::IngressSettings,
    discovery::{ClusterDiscovery, ObjectName},
    inject::InjectionConfig,
    rule_object::GATEWAY_API,
};

/// The kinds that are watched only for the ingress.
pub(super) const INGRESS_KINDS: &KindsByGroup = &[
    ("networking.istio.io", &["Gateway"]),
    (InferencePoolSpec::GROUP, &[InferencePoolSpec::KIND]),
    (
        GATEWAY_API,
        &[
            "GatewayClass",
            "Gateway",
            "ListenerSet",
            "ReferenceGrant",
            "BackendTLSPolicy",
        ],
    ),
];
/// When writes that have had no effect are planned again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// What the reconciler keeps when the installed kinds change.
pub(super) struct GatewayContext<'a> {
    pub(super) client: &'a Client,
    pub(super) settings: &'a IngressSettings,
    pub(super) mesh: &'a ArcSwap<InjectionConfig>,
    pub(super) region: &'a RegionId,
    pub(super) discovery: &'a ClusterDiscovery,
    pub(super) views: &'a ViewReader,
    pub(super) metrics: &'a MetricsRegistry,
    /// The Services that Gateways route to. Their endpoints without a sidecar must be published.
    pub(super) backends: &'a watch::Sender<BTreeSet<ServiceName>>,
}

pub(super) struct GatewayReconciler<'a> {
    context: &'a GatewayContext<'a>,
    /// `None` unless the Gateway API is installed.
    class_resource: Option<ApiResource>,
    namespaces: Store<DynamicObject>,
    namespace_events: WatchChangeStream,
    provisioned: ProvisionedObjects,
    secrets: ReferencedObjects<()>,
    ca_bundles: ReferencedObjects<String>,
    /// The Gateway API's CRDs that the controller uses, with their bundle versions.
    definitions: ReferencedObjects<String>,
    services: BackendExistence,
    stored: StoredView,
    last_selection: RouteSelection,
    retry_at: Option<Instant>,
}

impl<'a> GatewayReconciler<'a> {
    /// Returns `None` unless a kind of Gateway is installed. Before the first discovery none is, and nothing may be
    /// deleted.
    pub(super) fn new(context: &'a GatewayContext<'a>, sources: &[InstalledKind]) -> Option<Self> {
        sources.iter().find(|source| source.kind == "Gateway")?;
        let used = sources.iter().filter(|it| it.resource.group == GATEWAY_API);
        let find = |kind| used.clone().find(|it| it.kind == kind);
        let (namespaces, namespace_events) = reflect_kind(context.client, &ApiResource::erase::<Namespace>(&()), "");
        let names = used
            .clone()
            .map(|it| ObjectName::new("", &format!("{}.{GATEWAY_API}", it.resource.plural)));
        let mut definitions = ReferencedObjects::bundle_versions();
        definitions.follow(context.client, &names.collect(), context.metrics);
        Some(Self {
            context,
            definitions,
            class_resource: find("Gateway").and(find("GatewayClass")).map(|it| it.resource.clone()),
            namespaces,
            namespace_events,
            provisioned: ProvisionedObjects::new(context.client),
            secrets: ReferencedObjects::secrets(),
            ca_bundles: ReferencedObjects::ca_bundles(),
            services: BackendExistence::new(context.discovery, context.views),
            stored: StoredView::default(),
            last_selection: RouteSelection::default(),
            retry_at: None,
        })
    }

    /// Waits until a plan may be different for a reason other than the rule objects. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        let retry_at = self.retry_at;
        tokio::select! {
            Some(_) = self.namespace_events.next() => {}
            () = self.provisioned.changed() => {}
            () = self.secrets.changed() => {}
            () = self.ca_bundles.changed() => {}
            () = self.definitions.changed() => {}
            () = self.services.changed() => {}
            () = tokio::time::sleep_until(retry_at.unwrap_or_else(clock::now)), if retry_at.is_some() => {
                self.retry_at = None;
            }
        }
    }

    /// What the ingresses need in the registry. `None` until it is all known, since missing objects would look deleted.
    pub(super) fn select_objects(
        &mut self,
        objects: &[ClusterObject<'_>],
        conversions: &mut ConversionCache,
    ) -> Option<RegistryObjects> {
        let own = OwnParents::find(objects);
        let needed: Vec<_> = objects.iter().filter(|object| own.needs(object)).cloned().collect();
        let config_maps = selection::list_ca_config_maps(&needed);
        self.ca_bundles
            .follow(self.context.client, &config_maps, self.context.metrics);
        if !self.ca_bundles.is_synced() || !is_store_synced(&self.namespaces) {
            return None;
        }
        let converted = needed.iter().filter_map(|object| conversions.convert(object));
        let mut wanted: RegistryObjects = converted.collect();
        for (name, pem) in self.ca_bundles.valid() {
            let fields = json!({"data": {"ca.crt": pem}});
            wanted.extend([build_excerpt("ConfigMap", name, fields)]);
        }
        let namespaces = selection::list_selectable_namespaces(&needed);
        for name in namespaces.iter().flatten() {
            let key = ObjectRef::new_with(name, ApiResource::erase::<Namespace>(&()));
            if let Some(namespace) = self.namespaces.get(&key) {
                let fields = json!({"metadata": {"labels": namespace.labels()}});
                wanted.extend([build_excerpt("Namespace", &ObjectName::new(name, name), fields)]);
            }
        }
        self.last_selection = RouteSelection { own, namespaces };
        Some(wanted)
    }

    /// Whether the last [`Self::select_objects`] would have added this route, and nothing else because of it.
    pub(super) fn is_independent_route(&self, object: &ClusterObject<'_>) -> bool {
        self.last_selection.is_independent_route(object)
    }

    /// The writes for the cluster's complete lists of `objects`, given what the registry has.
    pub(super) fn plan_writes(
        &mut self,
        objects: &[ClusterObject<'_>],
        report: &RegistrySyncReport,
    ) -> Vec<PendingKubeWrite> {
        let (own, now) = (OwnParents::find(objects), now_rfc3339());
        self.stored.update(self.context.region, &report.stored);
        let (mut statuses, secrets) = self.evaluate_gateways(&own, objects);
        let mut backends = self.stored.list_istio_backends();
        backends.extend(statuses.values().flat_map(|status| &status.backends).cloned());
        self.services.follow(&backends);
        let mut wanted = Vec::from_iter(objects.iter().filter_map(|it| pools::build_pool_service(it, &backends)));
        self.context.backends.send_if_modified(|old| {
            let is_new = *old != backends;
            *old = backends;
            is_new
        });
        self.secrets.follow(self.context.client, &secrets, self.context.metrics);
        let Some(class_resource) = &self.class_resource else {
            return Vec::new();
        };
        let mut writes = plan_class_writes(class_resource, objects, &self.definitions, &now);
        if self.provisioned.is_synced() {
            let mut gateways = BTreeMap::new();
            for gateway in filter_kind(objects, "Gateway") {
                let name = ObjectName::from_metadata(&gateway.metadata);
                if let Some(status) = statuses.remove(&name) {
                    let deployment = self.plan_deployment(gateway, &status, &mut wanted);
                    gateways.insert(name, EvaluatedGateway { status, deployment });
                }
            }
            // A mistake in a Gateway must not cost it its address, but its permissions always follow its references.
            let is_kept = |kind: &str, gateway: &ObjectName| {
                own.gateways.contains(gateway) && !(kind.starts_with("Role") && gateways.contains_key(gateway))
            };
            writes.extend(self.provisioned.plan_writes(&wanted, is_kept));
            if self.secrets.is_synced() && self.services.is_synced() {
                writes.extend(StatusRenderer::new(&own, &gateways, report, &now).plan_writes(objects));
            }
        }
        self.retry_at = (!writes.is_empty()).then(|| clock::now() + RETRY_INTERVAL);
        writes
    }

    /// The status of each Gateway that the registry has, and the Secrets that they may read.
    fn evaluate_gateways(
        &self,
        own: &OwnParents,
        objects: &[ClusterObject<'_>],
    ) -> (BTreeMap<ObjectName, GatewayStatus>, BTreeSet<ObjectName>) {
        let facts = KnownFacts {
            services: &self.services,
            secrets: &self.secrets,
        };
        let permitted = selection::list_permitted_secrets(objects);
        let evaluate = |name: &ObjectName| {
            let gateway = NamespacedName::new(name.namespace.parse().ok()?, &name.name);
            let mut status = GatewayStatus::evaluate(self.stored.view(), &gateway, &facts)?;
            // While its newest version is rejected, a Gateway keeps the last one's Secrets of its own namespace.
            status.secrets.retain(|secret| {
                let pair = (name.clone(), ObjectName::new(secret.namespace.as_str(), &secret.name));
                secret.namespace == gateway.namespace || permitted.contains(&pair)
            });
            Some((name.clone(), status))
        };
        let statuses: BTreeMap<_, _> = own.gateways.iter().filter_map(evaluate).collect();
        let secrets = statuses.values().flat_map(list_secrets).collect();
        (statuses, secrets)
    }

    /// Adds the objects that run a Gateway to `wanted`, and returns the state of those that exist.
    fn plan_deployment(
        &self,
        gateway: &DynamicObject,
        status: &GatewayStatus,
        wanted: &mut Vec<Value>,
    ) -> GatewayDeployment {
        let (resources, spec) = (GatewayResources::new(gateway), &gateway.data["spec"]);
        let held = |kind| self.provisioned.find(kind, &resources.name());
        let available = held("Deployment").and_then(|it| it.data["status"]["availableReplicas"].as_u64());
        let deployment = GatewayDeployment {
            name: resources.name(),
            has_parameters: spec["infrastructure"]["parametersRef"].is_object(),
            requested: address::read_requested_address(spec),
            addresses: held("Service").map_or(Vec::new(), |it| address::list_service_addresses(&it.data)),
            is_available: available.is_some_and(|count| count > 0),
        };
        if deployment.is_in_system_namespace() {
            return deployment;
        }
        wanted.extend(resources.build_secret_roles(&list_secrets(status).collect()));
        let settings = self.context.settings;
        if let (false, Ok(address)) = (deployment.has_parameters, &deployment.requested)
            && let Some(service) = resources.build_service(&list_exposed_ports(spec, status), *address, settings)
        {
            let settings = resources.add_public_addresses(settings, &deployment.addresses);
            let pods = resources.build_deployment(&settings, &self.context.mesh.load());
            wanted.extend([resources.build_account(), service, pods]);
        }
        deployment
    }
}

fn list_secrets(status: &GatewayStatus) -> impl Iterator<Item = ObjectName> {
    let secrets = status.secrets.iter();
    secrets.map(|secret| ObjectName::new(secret.namespace.as_str(), &secret.name))
}

/// Includes accepted listeners that still lack their certificate, whose issuer may need the Gateway's address.
fn list_exposed_ports(spec: &Value, status: &GatewayStatus) -> BTreeSet<u16> {
    let is_accepted = |written: &&Value| {
        let listener = status.listeners.iter().find(|it| written["name"] == *it.name);
        listener.is_some_and(|it| it.conditions.iter().any(|it| it.kind == "Accepted" && it.is_true))
    };
    let accepted = spec["listeners"].as_array().into_iter().flatten().filter(is_accepted);
    let ports = accepted.filter_map(|listener| u16::try_from(listener["port"].as_u64()?).ok());
    ports.chain(status.ports.iter().copied()).collect()
}

fn plan_class_writes(
    resource: &ApiResource,
    objects: &[ClusterObject<'_>],
    definitions: &ReferencedObjects<String>,
    now: &str,
) -> Vec<PendingKubeWrite> {
    let classes = || filter_kind(objects, "GatewayClass");
    let versions: Option<BTreeSet<_>> = definitions
        .is_synced()
        .then(|| definitions.values().map(|it| it.map(String::as_str)).collect());
    let write_status = |class: &DynamicObject| {
        let patch = class::plan_class_status(class, versions.as_ref()?, now)?;
        Some(KubeWriteOp::Status(patch).for_object(resource, class))
    };
    let own = classes().filter(|class| class::is_own_class(class));
    let mut writes: Vec<_> = own.filter_map(write_status).collect();
    if classes().all(|class| class.name_any() != CLASS) {
        writes.push(PendingKubeWrite::apply(resource, class::build_class(&resource.version)));
    }
    writes
}

/// A registry object with only these fields of a core object.
fn build_excerpt(kind: &'static str, name: &ObjectName, mut fields: Value) -> (RegistryObjectKey, Arc<Value>) {
    let (namespace, name) = (name.namespace.to_string(), name.name.to_string());
    fields["apiVersion"] = "v1".into();
    fields["kind"] = kind.into();
    fields["metadata"]["name"] = name.as_str().into();
    fields["metadata"]["namespace"] = namespace.as_str().into();
    fields["metadata"]["labels"][MANAGED_BY.0] = MANAGED_BY.1.into();
    (RegistryObjectKey { kind, namespace, name }, Arc::new(fields))
}
