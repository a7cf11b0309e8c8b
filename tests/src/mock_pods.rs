//! Stands in for a registry node's copy of the cluster's pods and EndpointSlices.

use std::{collections::BTreeMap, net::IpAddr};

use mesh::model::Namespace;
use proto::registry::v1 as pb;
use registry::pod_directory::{ClusterPod, PodDirectory, PodDirectoryError, PodSnapshot};
use tokio::sync::watch;

use crate::TestSidecar;

/// The pods of a region's cluster, by name. Empty unless a test describes some.
#[derive(Default)]
pub struct FakePodDirectory {
    pods: parking_lot::Mutex<BTreeMap<String, PodSnapshot>>,
    changed: watch::Sender<()>,
}

impl FakePodDirectory {
    /// Describes the pod of a sidecar in namespace `shop`: its label `role`, and whether it is ready in the Service of
    /// that name, whose port is `http`.
    pub fn set_role(&self, sidecar: &TestSidecar, account: &str, role: &str, ready: bool) {
        let mut pods = self.pods.lock();
        let before = pods.get(&sidecar.id).map_or(0, |pod| pod.version.resource_version);
        let version = pb::ObservedVersion {
            resource_version: before + 1,
            listed_ms_ago: u64::MAX,
        };
        let port = sidecar.application.as_ref().unwrap().http.port();
        let membership = pb::PodMembership {
            service: role.to_owned(),
            ready,
            serving: ready,
            ports: [("http".to_owned(), port.into())].into(),
            ..pb::PodMembership::default()
        };
        let snapshot = PodSnapshot {
            pod: ClusterPod {
                namespace: "shop".parse().unwrap(),
                name: sidecar.id.clone(),
                service_account: account.parse().unwrap(),
                labels: [("role", role)].into_iter().collect(),
                addresses: vec![sidecar.inbound.ip()],
                has_sidecar: true,
                is_terminating: false,
            },
            version,
            open_ports: Some(pb::OpenPorts {
                ranges: vec![pb::PortRange { first: 1, last: 65_535 }],
            }),
            memberships: pb::PodMemberships {
                version: Some(version),
                services: vec![membership],
            },
        };
        pods.insert(sidecar.id.clone(), snapshot);
        self.changed.send_replace(());
    }
}

impl PodDirectory for FakePodDirectory {
    fn pod_by_address(&self, address: IpAddr) -> Result<Option<ClusterPod>, PodDirectoryError> {
        let pods = self.pods.lock();
        let found = pods.values().find(|found| found.pod.addresses.contains(&address));
        Ok(found.map(|found| found.pod.clone()))
    }

    fn pod_by_name(&self, namespace: &Namespace, name: &str) -> Result<Option<PodSnapshot>, PodDirectoryError> {
        let found = self.pods.lock().get(name).cloned();
        Ok(found.filter(|found| found.pod.namespace == *namespace))
    }

    fn watch_pod(&self, _: &Namespace, _: &str) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}
