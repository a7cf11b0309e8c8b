//! Holds the services that a sidecar knows only by name in a fifth of the memory. They are most of its view.
//! Deterministic, no I/O.

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use imbl::OrdMap;

use super::{EndpointCoverage, ServiceEntry, View};
use crate::model::{Namespace, Service, ServiceName, Timestamp, is_virtual_address};

/// How many other services are searched for one with the same ports and origins.
const SIMILAR_SEARCH_MAX: usize = 64;

/// Each namespace's services, sorted by name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct PackedServices(OrdMap<Namespace, Arc<[PackedService]>>);

#[derive(Clone, Debug)]
struct PackedService {
    name: ServiceName,
    virtual_ips: [IpAddr; 2],
    created_at: Timestamp,
    /// A service that differs only in the fields above.
    similar: Arc<Service>,
    /// Built by the first lookup.
    entry: OnceLock<Arc<ServiceEntry>>,
}

impl PartialEq for PackedService {
    fn eq(&self, other: &Self) -> bool {
        (&self.name, self.virtual_ips, self.created_at, &self.similar)
            == (&other.name, other.virtual_ips, other.created_at, &other.similar)
    }
}

impl PackedService {
    fn definition(&self, similar: &Service) -> Service {
        Service {
            name: self.name.clone(),
            virtual_ips: self.virtual_ips.into(),
            created_at: self.created_at,
            ..similar.clone()
        }
    }

    fn entry(&self) -> &Arc<ServiceEntry> {
        self.entry.get_or_init(|| {
            Arc::new(ServiceEntry {
                service: Some(self.definition(&self.similar).into()),
                ..ServiceEntry::default()
            })
        })
    }
}

impl PackedServices {
    fn iter(&self) -> impl DoubleEndedIterator<Item = &PackedService> {
        self.0.values().flat_map(|all| all.iter())
    }

    fn get(&self, name: &ServiceName) -> Option<&PackedService> {
        let all = self.0.get(name.namespace())?;
        all.get(all.binary_search_by(|packed| packed.name.cmp(name)).ok()?)
    }

    fn edit(&mut self, namespace: &Namespace, edit: impl FnOnce(&mut Vec<PackedService>)) {
        let mut all = self.0.remove(namespace).unwrap_or_default().to_vec();
        edit(&mut all);
        all.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        self.0
            .extend((!all.is_empty()).then(|| (namespace.clone(), Arc::<[_]>::from(all))));
    }

    pub(super) fn entry(&self, name: &ServiceName) -> Option<&Arc<ServiceEntry>> {
        self.get(name).map(PackedService::entry)
    }

    /// A linear search, but only for a first call.
    pub(super) fn name_at(&self, address: IpAddr) -> Option<&ServiceName> {
        let mut all = is_virtual_address(address).then(|| self.iter())?;
        all.find(|packed| packed.virtual_ips.contains(&address))
            .map(|packed| &packed.name)
    }

    pub(super) fn definitions(&self) -> impl Iterator<Item = Service> {
        self.iter().map(|packed| packed.definition(&packed.similar))
    }

    /// The services that `other` does not have in the same form.
    pub(super) fn difference<'a>(&'a self, other: &Self) -> impl Iterator<Item = &'a ServiceName> {
        let all = (!self.0.ptr_eq(&other.0)).then(|| self.iter()).into_iter().flatten();
        let changed = all.filter(|packed| other.get(&packed.name) != Some(packed));
        changed.map(|packed| &packed.name)
    }
}

impl View {
    /// All services, by namespace and name. Costs a sidecar memory for each; prefer one of the next two.
    pub fn services(&self) -> impl Iterator<Item = (&ServiceName, &Arc<ServiceEntry>)> {
        let (mut used, mut packed) = (self.services.iter().peekable(), self.packed.iter().peekable());
        std::iter::from_fn(move || {
            let next = packed.next_if(|packed| used.peek().is_none_or(|(name, _)| packed.name < **name));
            next.map(|packed| (&packed.name, packed.entry()))
                .or_else(|| used.next())
        })
    }

    /// The services of one namespace, in no order.
    #[doc(hidden)]
    pub fn services_in(&self, namespace: &str) -> impl Iterator<Item = (&ServiceName, &Arc<ServiceEntry>)> {
        let is_in = move |name: &ServiceName| name.namespace().as_str() == namespace;
        let packed = self.packed.iter().filter(move |packed| is_in(&packed.name));
        let used = self.services.iter().filter(move |(name, _)| is_in(name));
        used.chain(packed.map(|packed| (&packed.name, packed.entry())))
    }

    #[doc(hidden)]
    pub fn services_with_endpoints(&self) -> impl Iterator<Item = (&ServiceName, &Arc<ServiceEntry>)> {
        self.services.iter().filter(|(_, entry)| !entry.endpoints.is_empty())
    }

    /// Packs the services that have neither endpoints nor rules, and their selectors, for a sidecar in the namespace
    /// `own`. No lookup by name or address gives another result.
    #[doc(hidden)]
    pub fn pack_unused_services(&mut self, own: &Namespace) {
        self.pack_unused_selectors(own);
        let is_loaded = |name| matches!(&self.coverage, EndpointCoverage::Of(names) if names.contains(name));
        let unused = self
            .services
            .iter()
            .filter(|(name, it)| !it.is_used() && !is_loaded(*name));
        let unused = unused.filter_map(|(_, entry)| {
            let service = entry
                .service
                .as_ref()
                .filter(|it| it.virtual_ips.iter().copied().all(is_virtual_address))?;
            Some(PackedService {
                name: service.name.clone(),
                virtual_ips: service.virtual_ips[..].try_into().ok()?,
                created_at: service.created_at,
                similar: Arc::clone(service),
                entry: OnceLock::new(),
            })
        });
        let mut unused = Vec::from_iter(unused);
        for at in 0..unused.len() {
            let packed = &unused[at];
            self.remove_virtual_ips(&packed.name);
            self.services.remove(&packed.name);
            let others = self.packed.iter().chain(&unused[..at]).rev().take(SIMILAR_SEARCH_MAX);
            let mut others = others
                .map(|other| &other.similar)
                .filter(|it| it.ports == packed.similar.ports);
            let similar = others.find(|it| packed.definition(it) == *packed.similar).cloned();
            drop(others);
            if let Some(similar) = similar {
                unused[at].similar = similar;
            }
        }
        for group in unused.chunk_by(|one, other| one.name.namespace() == other.name.namespace()) {
            self.packed
                .edit(group[0].name.namespace(), |all| all.extend_from_slice(group));
        }
    }

    /// Call it before changing a service.
    pub(super) fn unpack(&mut self, name: &ServiceName) {
        let Some(packed) = self.packed.get(name).cloned() else {
            return;
        };
        self.packed
            .edit(name.namespace(), |all| all.retain(|other| other.name != *name));
        for (address, service) in packed
            .virtual_ips
            .into_iter()
            .zip(packed.entry().service.iter().cycle())
        {
            // The address may have been reassigned in the same update.
            self.by_virtual_ip.entry(address).or_insert_with(|| Arc::clone(service));
        }
        self.services.insert(packed.name.clone(), Arc::clone(packed.entry()));
    }
}
