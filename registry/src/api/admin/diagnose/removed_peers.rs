//! Finds what still names a removed peer. Deterministic, no I/O.

use mesh::{
    model::{ExportAudience, RegionId, View},
    rules::Spec,
};
use proto::admin::v1::NodeFinding;

use crate::store::catalog::{CatalogState, cutoff::CredentialCutoff};

/// Keeps the report readable. The rest appear as these are fixed.
const FINDINGS_MAX: usize = 20;

pub(super) fn list_leftovers(state: &CatalogState, view: &View) -> Vec<NodeFinding> {
    let is_removed =
        |it: &&RegionId| state.peer(it).is_none() && state.cutoff(CredentialCutoff::PeerRemoved(it)).is_some();

    let tenants = state.tenants().filter(|it| state.tenant_home(&it.id).is_none());
    let tenants = tenants.map(|tenant| {
        let (id, home) = (&tenant.id, &tenant.region);
        build_finding(
            format!("tenant {id} belongs to the removed peer {home}, so each region allows its whole quota"),
            format!("in its new home: isthmus get tenant {id} -o yaml | isthmus apply -f -"),
        )
    });

    let same_mesh = view.objects().filter_map(|parsed| {
        let Spec::SameMesh(spec) = &parsed.rule else {
            return None;
        };
        let peer = spec.peers.iter().find(is_removed)?;
        Some(build_finding(
            format!("cluster.local would match the next peer named {peer}"),
            format!("isthmus peer same-mesh {peer} --off"),
        ))
    });

    let exports = state.exports().filter_map(|export| {
        let ExportAudience::Regions(regions) = &export.to else {
            return None;
        };
        let (service, peer) = (&export.service, regions.iter().find(is_removed)?);
        Some(build_finding(
            format!("{service} would be exported to the next peer named {peer}"),
            format!("isthmus unexport {service} --from {peer}"),
        ))
    });

    tenants.chain(same_mesh).chain(exports).take(FINDINGS_MAX).collect()
}

fn build_finding(seen: String, next: String) -> NodeFinding {
    NodeFinding {
        name: "peer-leftover".to_owned(),
        is_fault: false,
        seen,
        next,
    }
}
