//! Which catalog resources are visible to local subscribers, gateways and peers. Pure.
//!
//! Peers see only what this region owns: imports are never re-exported. Neither peers nor gateways see endpoints without
//! a proxy, because a gateway passes only mutual TLS.

use std::sync::Arc;

use mesh::{
    identity::TrustBundle,
    model::{
        CatalogResource, ClusterId, Endpoint, ExportAudience, Gateway, ObjectId, RegionId, RegionStatus, ResourceKey,
        Service, ServiceName, Tenant, Timestamp, TrafficOverride,
    },
    route::redact_routes,
    rules::{ParsedObject, access::is_root_namespace, drill_effect},
};

use super::{APPLY_SET_KIND, CatalogState, parse_drill_effect};

impl CatalogState {
    /// The resource under `key`, as local subscribers see it.
    #[must_use]
    pub fn resource(&self, key: &ResourceKey) -> Option<CatalogResource> {
        Some(match key {
            ResourceKey::Service(name) => CatalogResource::Service(self.service(name)?),
            ResourceKey::Endpoint(service, id) => CatalogResource::Endpoint(Arc::clone(self.endpoint(service, id)?)),
            ResourceKey::Gateway(id) => CatalogResource::Gateway(Gateway::clone(self.gateways.get(id)?)),
            ResourceKey::ForeignDomain(name) => {
                CatalogResource::ForeignDomain(self.foreign_domain(name)?.domain.clone())
            }
            ResourceKey::Bundle(domain) => CatalogResource::Bundle(TrustBundle::clone(self.bundles.get(domain)?)),
            ResourceKey::Override(id) => CatalogResource::Override(match self.drills.get(id) {
                Some(drill) => drill.order.clone(),
                None => TrafficOverride::clone(self.overrides.get(id)?),
            }),
            ResourceKey::Tenant(id) => CatalogResource::Tenant(Tenant::clone(self.tenants.get(id)?)),
            ResourceKey::Region(region) if self.is_own_region(region) => {
                CatalogResource::Region(self.local_region_status()?)
            }
            ResourceKey::Region(region) => CatalogResource::Region(RegionStatus::clone(self.regions.get(region)?)),
            ResourceKey::Object(id) if id.kind() == APPLY_SET_KIND => return None,
            ResourceKey::Object(id) => CatalogResource::Object(self.objects.get(id)?.object(id)?),
            ResourceKey::Revocation(id) => self.revocation(id).map(|_| CatalogResource::Revocation(id.clone()))?,
        })
    }

    /// The resource under `key` as peers see it, with its audience. `None` if it is imported or not exported.
    #[must_use]
    pub fn exported_resource(&self, key: &ResourceKey) -> Option<(CatalogResource, ExportAudience)> {
        let audience = self.audience(key);
        if audience == ExportAudience::Nobody {
            return None;
        }
        let resource = match key {
            ResourceKey::Service(name) => CatalogResource::Service(self.exported_service(name)?),
            ResourceKey::Object(id) => self.exported_object(id, &audience)?,
            _ => self.resource(key)?,
        };
        Some((resource, audience))
    }

    /// The peers that may see the resource under `key`.
    #[must_use]
    pub fn audience(&self, key: &ResourceKey) -> ExportAudience {
        self.own_audience(key).unwrap_or(ExportAudience::Nobody)
    }

    /// The audience of a resource that this region owns. `None` if it is missing or imported.
    fn own_audience(&self, key: &ResourceKey) -> Option<ExportAudience> {
        let everybody_if_own = |region| self.is_own_region(region).then_some(ExportAudience::Everybody);
        match key {
            ResourceKey::Service(name) => self.own_definition(name).map(|_| self.export_audience(name)),
            ResourceKey::Endpoint(service, id) => {
                let region = &self.endpoint(service, id).filter(|it| !it.is_direct())?.locality.region;
                self.is_own_region(region).then(|| self.export_audience(service))
            }
            ResourceKey::Gateway(id) => everybody_if_own(&self.gateways.get(id)?.region),
            ResourceKey::ForeignDomain(_) => None,
            ResourceKey::Revocation(id) => {
                let is_own = self.revocation(id)?.imported_from.is_none();
                is_own.then_some(ExportAudience::Everybody)
            }
            ResourceKey::Bundle(domain) => everybody_if_own(self.bundles.get(domain)?.region()),
            ResourceKey::Override(id) => self.drills.get(id).map(|_| ExportAudience::Everybody),
            ResourceKey::Tenant(id) => everybody_if_own(&self.tenants.get(id)?.region),
            ResourceKey::Region(region) => everybody_if_own(region),
            ResourceKey::Object(id) => {
                // A peer must see every service that it learns the name of. Routes leave the others out.
                let history = self.objects.get(id).filter(|_| self.is_own_region(id.region()))?;
                let audiences = history.about.iter().map(|service| self.export_audience(service));
                if id.kind() == drill_effect::KIND {
                    // An effect that names no service concerns all peers.
                    let is_shared = !parse_drill_effect(history.object(id)?)?.is_local();
                    return is_shared.then(|| audiences.fold(ExportAudience::Everybody, ExportAudience::intersection));
                }
                match (history.about.len() > 1).then(|| self.parse_redactable(id)).flatten() {
                    Some(parsed) => parsed
                        .rule
                        .services()
                        .into_iter()
                        .map(|it| self.export_audience(it))
                        .reduce(ExportAudience::intersection),
                    None => audiences.reduce(ExportAudience::intersection),
                }
            }
        }
    }

    /// Parses an object if it has routes, of which a peer can get a part.
    fn parse_redactable(&self, id: &ObjectId) -> Option<ParsedObject> {
        let history = self
            .objects
            .get(id)
            .filter(|_| id.kind() == "VirtualService" || id.kind().ends_with("Route"))?;
        Some(ParsedObject::parse(history.object(id)?))
            .filter(|it| it.rule.routes().is_some_and(|routes| !routes.is_indirect()))
    }

    /// An object as the peers in `to` may see it, if they are in its audience.
    fn exported_object(&self, id: &ObjectId, to: &ExportAudience) -> Option<CatalogResource> {
        let is_exported = |name: &ServiceName| self.export_audience(name).intersection(to.clone()) == *to;
        let object = match self.parse_redactable(id) {
            Some(parsed) => redact_routes(&parsed.object, parsed.rule.routes()?, is_exported),
            None => self.objects.get(id)?.object(id),
        };
        object.map(CatalogResource::Object)
    }

    /// The resource under `key` as one peer sees it.
    pub(crate) fn resource_for_peer(&self, peer: &RegionId, key: &ResourceKey) -> Option<CatalogResource> {
        match key {
            ResourceKey::Object(id) if self.audience(key).includes(peer) => {
                self.exported_object(id, &ExportAudience::Regions([peer.clone()].into()))
            }
            _ => self
                .exported_resource(key)
                .filter(|(_, to)| to.includes(peer))
                .map(|(resource, _)| resource),
        }
    }

    /// The resource under `key`, if the east-west gateway of `cluster` needs it.
    #[must_use]
    pub fn resource_for_gateway(&self, cluster: &ClusterId, key: &ResourceKey) -> Option<CatalogResource> {
        let is_wanted = match key {
            ResourceKey::Service(name) => self.own_definition(name).is_some() && self.is_exported(name),
            ResourceKey::Endpoint(service, id) => {
                let endpoint = self.endpoint(service, id).filter(|it| !it.is_direct())?;
                endpoint.cluster == *cluster
                    && self.is_own_region(&endpoint.locality.region)
                    && self.is_exported(service)
            }
            ResourceKey::Gateway(id) => {
                let gateway = self.gateways.get(id)?;
                gateway.cluster == *cluster && self.is_own_region(&gateway.region)
            }
            ResourceKey::Bundle(_) | ResourceKey::Region(_) => true,
            ResourceKey::Override(_)
            | ResourceKey::Tenant(_)
            | ResourceKey::ForeignDomain(_)
            | ResourceKey::Revocation(_) => false,
            ResourceKey::Object(id) => Self::is_for_gateways(id) && self.is_own_region(id.region()),
        };
        if is_wanted { self.resource(key) } else { None }
    }

    /// Gateways follow drills, and the region's Telemetry for their access log.
    pub(crate) fn is_for_gateways(id: &ObjectId) -> bool {
        id.kind() == drill_effect::KIND || id.kind() == "Telemetry" && is_root_namespace(id.namespace())
    }

    /// An export with an empty region list counts as no export.
    fn is_exported(&self, service: &ServiceName) -> bool {
        match self.exports.get(service).map(|export| &export.to) {
            None | Some(ExportAudience::Nobody) => false,
            Some(ExportAudience::Regions(regions)) => !regions.is_empty(),
            Some(ExportAudience::Everybody) => true,
        }
    }

    fn exported_service(&self, name: &ServiceName) -> Option<Service> {
        let (region, definition) = (self.region()?, self.own_definition(name)?);
        let export = self.exports.get(name)?;
        Some(Service {
            name: name.clone(),
            ports: definition.ports.clone(),
            // Virtual IPs are not exported, because each region assigns its own.
            virtual_ips: Vec::new(),
            origins: vec![region.clone()],
            created_at: export.created_at,
            conflict: String::new(),
            peer_ports: Vec::new(),
            exported_to: ExportAudience::Nobody,
            headless: definition.headless,
        })
    }

    fn local_region_status(&self) -> Option<RegionStatus> {
        Some(RegionStatus {
            region: self.region()?.clone(),
            trust_domain: self.trust_domain()?.clone(),
            round_trip: None,
            heard_at: Timestamp(0),
            connected: true,
        })
    }

    /// Keys of the resources that every subscriber receives, whichever services it watches.
    pub fn common_keys(&self) -> impl Iterator<Item = ResourceKey> + '_ {
        let gateways = self.gateways.keys().cloned().map(ResourceKey::Gateway);
        let bundles = self.bundles.keys().cloned().map(ResourceKey::Bundle);
        let overrides = self.drills.keys().chain(self.overrides.keys());
        let regions = self.regions.keys().chain(self.meta.region.iter());
        gateways
            .chain(bundles)
            .chain(self.revocations.keys().cloned().map(ResourceKey::Revocation))
            .chain(self.foreign_domains.keys().cloned().map(ResourceKey::ForeignDomain))
            .chain(self.tenants.keys().cloned().map(ResourceKey::Tenant))
            .chain(overrides.cloned().map(ResourceKey::Override))
            .chain(self.objects.keys().cloned().map(ResourceKey::Object))
            .chain(regions.cloned().map(ResourceKey::Region))
    }

    /// Keys of a service and its endpoints.
    pub fn service_keys<'a>(&'a self, name: &'a ServiceName) -> impl Iterator<Item = ResourceKey> + 'a {
        let service = self.is_defined(name).then(|| ResourceKey::Service(name.clone()));
        let endpoints = self.endpoints(name).map(|endpoint| endpoint_resource_key(endpoint));
        service.into_iter().chain(endpoints)
    }

    pub fn service_definition_keys(&self) -> impl Iterator<Item = ResourceKey> + '_ {
        self.definitions.keys().cloned().map(ResourceKey::Service)
    }

    /// The keys of all resources.
    pub fn keys(&self) -> impl Iterator<Item = ResourceKey> + '_ {
        let endpoints = self.all_endpoints().map(|endpoint| endpoint_resource_key(endpoint));
        let services = self.service_definition_keys().chain(endpoints);
        services.chain(self.common_keys())
    }
}

pub(super) fn endpoint_resource_key(endpoint: &Endpoint) -> ResourceKey {
    ResourceKey::Endpoint(endpoint.service.clone(), endpoint.id.clone())
}
