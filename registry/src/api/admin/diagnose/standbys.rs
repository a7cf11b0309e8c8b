//! The standbys to which this node's proxies cannot connect.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    route::report::{EndpointCondition, decode_health_report},
    traffic::verdict::describe_pinned as name_first_few,
};
use proto::admin::v1::NodeFinding;

use crate::store::{catalog::CatalogState, transient::ejections::ProxyEjections};

/// One finding for each region.
pub(super) fn list_unreachable_standbys(state: &CatalogState, reports: Vec<ProxyEjections>) -> Vec<NodeFinding> {
    let mut clients = BTreeMap::new();
    for report in reports.into_iter().filter(|it| state.workload(&it.proxy).is_some()) {
        let conditions = decode_health_report(report.ids).into_iter();
        let unreachable = conditions.filter(|(_, it)| *it == Some(EndpointCondition::StandbyUnreachable));
        clients.extend(unreachable.map(|(id, _)| (id, report.proxy.clone())));
    }

    let mut regions = BTreeMap::<_, BTreeSet<_>>::new();
    for endpoint in state.all_endpoints() {
        if let Some(client) = clients.get(endpoint.id.as_str()) {
            let paths = regions.entry(endpoint.locality.region.clone()).or_default();
            paths.insert(format!("{} from {client}", endpoint.service));
        }
    }
    let findings = regions.into_iter().map(|(region, paths)| {
        let paths = name_first_few(&Vec::from_iter(paths.iter().map(String::as_str)));
        NodeFinding {
            name: "standby-unreachable".to_owned(),
            is_fault: false,
            seen: format!("proxies cannot connect to their standby in {region}: {paths}"),
            next: "check the path from the client to the gateway, and from there to the endpoint's inbound port"
                .to_owned(),
        }
    });
    findings.collect()
}
