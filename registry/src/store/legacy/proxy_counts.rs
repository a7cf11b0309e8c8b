//! Regions of release 0.1.0 tell each other their number of proxies by tenant, and compare these counts. A node of that release may
//! lead again during an upgrade and resume where a newer one stopped, so the counts are kept current in both
//! directions. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::model::{ResourceKey, TenantId};
use proto::registry::v1::{self as pb, resource::Kind};

use crate::store::catalog::CatalogState;

pub(crate) type ProxyCounts = BTreeMap<TenantId, u32>;

/// This region's status resource, with proxy counts per tenant.
pub(crate) fn status_with_proxy_counts(state: &CatalogState) -> Option<pb::Resource> {
    let mut resource = pb::Resource::from(state.resource(&ResourceKey::Region(state.region()?.clone()))?);
    let Some(Kind::RegionStatus(status)) = &mut resource.kind else {
        return None;
    };
    let namespaces = state.workloads().map(|(_, hold)| &hold.lease.namespace);
    for tenant in namespaces.filter_map(|namespace| state.namespace_tenant(namespace)) {
        *status.tenant_proxies.entry(tenant.id.to_string()).or_default() += 1;
    }
    Some(resource)
}

/// Extracts the peer's proxy counts from an update, if it includes the peer's status.
pub(crate) fn extract_proxy_counts(update: &pb::Update) -> Option<ProxyCounts> {
    update.upserts.iter().find_map(|resource| match &resource.kind {
        Some(Kind::RegionStatus(status)) if status.region == update.region => {
            let counts = status.tenant_proxies.iter();
            let parsed = counts.filter_map(|(id, count)| Some((id.parse().ok()?, *count)));
            Some(parsed.collect())
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::{
        CatalogCommand,
        testing::{TestCatalog, build_tenant, build_workload_lease, parse_id},
    };

    #[test]
    fn only_tenants_with_proxies_are_counted() {
        let mut world = TestCatalog::new("eu");
        world.apply_command(CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 5.0)));
        world.apply_command(CatalogCommand::PutTenant(build_tenant("idle", &["blog"], "eu", 5.0)));
        world.attach(build_workload_lease("w1", &[]));
        world.attach(build_workload_lease("w2", &[]));
        let update = pb::Update {
            region: "eu".into(),
            upserts: status_with_proxy_counts(&world.state).into_iter().collect(),
            ..pb::Update::default()
        };
        assert_eq!(extract_proxy_counts(&update), Some([(parse_id("acme"), 2)].into()));
    }
}
