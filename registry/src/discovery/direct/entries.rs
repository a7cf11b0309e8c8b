//! Matches WorkloadEntries with the ServiceSelectors of their namespace. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    limits::DIRECT_ENDPOINTS,
    model::{ClusterId, DirectSource, DirectTarget, Namespace, Port, View, fit_labels},
    rules::{ServiceSelectorSpec, Spec, WorkloadEntrySpec, personal_data},
};
use proto::{admin::v1::DeclaredEndpoint, registry::v1::EndpointState};

use super::DeclaredService;
use crate::store::catalog::DirectSetKey;

/// The endpoints that a region's WorkloadEntries declare. An entry is in the cluster that its `network` names, or else
/// in that of the selector. If neither names one, it is reachable from each of the `clusters`. Entries beyond the limit
/// are left out, since refusing the whole set would keep the endpoints of deleted ones.
pub(crate) fn declare_workload_entries(
    view: &View,
    clusters: &BTreeSet<ClusterId>,
) -> BTreeMap<DirectSetKey, DeclaredService> {
    let mut sets = match_entries(view, clusters);
    for set in sets.values_mut() {
        set.endpoints.truncate(DIRECT_ENDPOINTS.max);
    }
    sets
}

/// A warning for each service that has more WorkloadEntries than it can use.
pub(crate) fn describe_excess_entries(view: &View, own: &ClusterId) -> Vec<String> {
    let describe = |(key, set): (DirectSetKey, DeclaredService)| {
        let (service, cluster, count, max) = (key.service, key.cluster, set.endpoints.len(), DIRECT_ENDPOINTS.max);
        (count > max).then(|| {
            format!(
                "{count} WorkloadEntries match {service} in cluster {cluster}, and only the first {max} by name get \
                 traffic; use several services, and see: isthmus endpoints {service}"
            )
        })
    };
    let sets = match_entries(view, &BTreeSet::from([own.clone()]));
    sets.into_iter().filter_map(describe).collect()
}

fn match_entries(view: &View, clusters: &BTreeSet<ClusterId>) -> BTreeMap<DirectSetKey, DeclaredService> {
    let mut entries = BTreeMap::<&Namespace, Vec<&WorkloadEntrySpec>>::new();
    let (mut selectors, mut pools) = (Vec::<&ServiceSelectorSpec>::new(), Vec::new());
    for parsed in view.objects() {
        match &parsed.rule {
            _ if Some(parsed.object.id.region()) != view.region() => {}
            Spec::WorkloadEntry(entry) => entries.entry(parsed.object.id.namespace()).or_default().push(entry),
            Spec::Selector(selector) => selectors.push(selector),
            Spec::InferencePool(pool) => pools.push(ServiceSelectorSpec::for_pool(pool)),
            _ => {}
        }
    }
    let mut sets = BTreeMap::new();
    pools.retain(|pool| selectors.iter().all(|it| it.service != pool.service));
    for selector in selectors.into_iter().chain(&pools) {
        let candidates = entries.get(selector.service.namespace()).into_iter().flatten();
        for entry in candidates.filter(|entry| entry.labels.has_all(&selector.labels)) {
            let Some(endpoint) = declare_endpoint(entry, selector) else {
                continue;
            };
            let named = entry.cluster.as_ref().or(selector.cluster.as_ref());
            for cluster in named.map_or_else(|| clusters.iter().collect(), |named| vec![named]) {
                let key = DirectSetKey {
                    service: selector.service.clone(),
                    cluster: cluster.clone(),
                    source: DirectSource::WorkloadEntry,
                };
                let set = sets.entry(key).or_insert_with(|| declare_service(selector));
                set.endpoints.push(endpoint.clone());
            }
        }
    }
    sets
}

fn declare_service(selector: &ServiceSelectorSpec) -> DeclaredService {
    let ports = selector.ports.iter();
    let ports = ports.map(|port| Port::for_selected(&port.name, port.number, port.protocol));
    DeclaredService {
        ports: ports.collect(),
        headless: selector.headless,
        endpoints: Vec::new(),
    }
}

/// `None` if the entry serves none of the service's ports.
fn declare_endpoint(entry: &WorkloadEntrySpec, selector: &ServiceSelectorSpec) -> Option<DeclaredEndpoint> {
    let ports = selector.ports.iter();
    let ports = ports.filter_map(|port| Some((port.number, entry.application_port(port)?)));
    let target = DirectTarget {
        ports: ports.collect(),
        tls: entry.tls.clone(),
        source: DirectSource::WorkloadEntry,
    };
    (!target.ports.is_empty()).then(|| DeclaredEndpoint {
        address: entry.address.to_string(),
        target: Some((&target).into()),
        state: EndpointState::Ready.into(),
        zone: entry.zone.as_ref().map(ToString::to_string).unwrap_or_default(),
        weight: entry.weight,
        labels: match selector.has_personal_data {
            true => fit_labels(personal_data::tag_endpoint(&entry.labels).iter(), |_| false),
            false => (&entry.labels).into(),
        },
        hostname: String::new(),
    })
}
