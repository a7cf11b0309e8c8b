//! Finds the proxies and gateways that report that their machine has lost their address or their capture rules.

use mesh::{
    model::{EndpointState, RegionId},
    net::own_address::{ADDRESS_LOST_LABEL, CAPTURE_LOST_LABEL},
};
use proto::admin::v1::NodeFinding;

use crate::store::catalog::CatalogState;

pub(super) fn list_lost_addresses(state: &CatalogState, region: &RegionId) -> Vec<NodeFinding> {
    let finding = |who: String, address: String, key: &str| NodeFinding {
        name: "address-lost".to_owned(),
        is_fault: true,
        seen: format!("{who} is out of service: its machine no longer has the address {address}"),
        next: format!(
            "correct {key}, or remove it to follow the machine's address, and restart; \
             if a NAT now forwards the address, delete the file own-address in its data_dir"
        ),
    };

    let workloads = state.workloads().map(|(_, record)| &record.lease);
    let workloads = workloads
        .filter(|it| !it.services.is_empty() && it.labels.get(ADDRESS_LOST_LABEL).is_some())
        .map(|it| {
            finding(
                format!("workload {}", it.id),
                it.address.to_string(),
                "workload.address",
            )
        });
    // A gateway reports this state for no other reason.
    let gateways = state
        .gateways()
        .filter(|it| it.region == *region && it.state == EndpointState::Unhealthy)
        .map(|it| finding(format!("gateway {}", it.id), it.address.clone(), "advertise"));
    workloads.chain(gateways).collect()
}

pub(super) fn list_lost_capture_rules(state: &CatalogState) -> impl Iterator<Item = NodeFinding> {
    let lost = state
        .workloads()
        .filter(|(_, it)| it.lease.labels.get(CAPTURE_LOST_LABEL).is_some());
    lost.map(|(id, _)| NodeFinding {
        name: "capture-lost".to_owned(),
        is_fault: true,
        seen: format!("the capture rules of workload {id} were removed: its traffic bypasses the proxy"),
        next: "run `isthmus capture apply` again on its machine, or recreate its pod".to_owned(),
    })
}
