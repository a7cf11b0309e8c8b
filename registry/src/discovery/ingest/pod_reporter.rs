//! Tells a proxy about its own Kubernetes pod: its labels, and what the EndpointSlices say about it. A node that does not
//! know the pod reports nothing, so the proxy keeps what it has.

use std::{future::pending, net::IpAddr, sync::Arc};

use mesh::model::{ClusterId, Namespace, ServiceAccount, WorkloadId};
use proto::registry::v1 as pb;
use tokio::sync::watch;

use crate::{
    identity::pod_directory::{PodDirectory, PodDirectoryError, PodSnapshot},
    store::catalog::WorkloadLease,
};

/// Maximum length of a pod's name in Kubernetes.
const POD_NAME_BYTES_MAX: usize = 253;
/// Maximum Services in a report: the highest value of `limits.workload_services`.
const MEMBERSHIPS_MAX: usize = 1_000;

/// The source of one lease stream's `PodState` replies.
pub(super) enum PodReporter {
    Watching(Box<PodWatch>),
    /// Holds the reason until it is sent.
    Unavailable(Option<String>),
}

pub(super) struct PodWatch {
    directory: Arc<dyn PodDirectory>,
    changes: watch::Receiver<()>,
    claim: PodClaim,
    /// The version of the memberships that were sent last.
    sent_version: Option<pb::ObservedVersion>,
}

/// The pod that a proxy names, with the identity from the proxy's certificate.
struct PodClaim {
    namespace: Namespace,
    account: ServiceAccount,
    name: String,
    address: IpAddr,
    /// Whether the workload ID is that of this pod's sidecar. The shared proxy has other IDs.
    is_sidecar: bool,
}

impl PodReporter {
    /// `lease` must be validated. `cluster` is the one that `directory` describes.
    pub(super) fn new(
        directory: Option<&Arc<dyn PodDirectory>>,
        cluster: &ClusterId,
        lease: &WorkloadLease,
        pod: pb::OwnPod,
    ) -> Self {
        let unavailable = |reason: String| Self::Unavailable(Some(reason));
        let Some(directory) = directory else {
            return unavailable("the registry does not run in Kubernetes".to_owned());
        };
        if lease.cluster != *cluster {
            return unavailable(format!("the registry knows only the pods of cluster {cluster}"));
        }
        let (Ok(address), 1..=POD_NAME_BYTES_MAX) = (pod.address.parse(), pod.name.len()) else {
            return unavailable("workload.pod and workload.address must be a pod's name and address".to_owned());
        };
        let mut changes = directory.watch_pod(&lease.namespace, &pod.name);
        changes.mark_changed();
        Self::Watching(Box::new(PodWatch {
            directory: Arc::clone(directory),
            changes,
            claim: PodClaim {
                namespace: lease.namespace.clone(),
                account: lease.service_account.clone(),
                is_sidecar: lease.id == WorkloadId::for_pod(cluster, &lease.namespace, &pod.name),
                name: pod.name,
                address,
            },
            sent_version: None,
        }))
    }
}

/// Waits for the next state to send. The first one is available at once. Cancel-safe.
pub(super) async fn next_pod_state(reporter: &mut Option<PodReporter>) -> pb::PodState {
    match reporter {
        Some(PodReporter::Unavailable(reason)) => match reason.take() {
            Some(reason) => build_unavailable_state(reason),
            None => pending().await,
        },
        Some(PodReporter::Watching(watch)) => match watch.changes.changed().await {
            Ok(()) => watch.current_state(),
            Err(_) => pending().await,
        },
        None => pending().await,
    }
}

fn build_unavailable_state(unavailable: String) -> pb::PodState {
    pb::PodState {
        unavailable,
        ..pb::PodState::default()
    }
}

impl PodWatch {
    /// Waits until a pod that was reported has finished, is deleted or has another address.
    pub(super) async fn wait_until_deleted(&mut self) {
        while self.sent_version.is_some() {
            let found = self.directory.pod_by_name(&self.claim.namespace, &self.claim.name);
            if found.is_ok_and(|found| found.is_none_or(|found| !self.claim.matches(&found))) {
                return;
            }
            if self.changes.changed().await.is_err() {
                break;
            }
        }
        pending().await
    }

    fn current_state(&mut self) -> pb::PodState {
        let found = match self.directory.pod_by_name(&self.claim.namespace, &self.claim.name) {
            Ok(found) => found.filter(|found| self.claim.matches(found)),
            Err(PodDirectoryError::NotSynced) => return pb::PodState::default(),
            Err(forbidden) => return build_unavailable_state(forbidden.to_string()),
        };
        let Some(PodSnapshot {
            pod,
            version,
            mut memberships,
            open_ports,
        }) = found
        else {
            // A pod that this node has seen was deleted. One that it has not seen may be too new.
            let memberships = self.sent_version.map(|version| pb::PodMemberships {
                version: Some(pb::ObservedVersion {
                    listed_ms_ago: u64::MAX,
                    ..version
                }),
                services: Vec::new(),
            });
            return pb::PodState {
                memberships,
                ..pb::PodState::default()
            };
        };
        memberships.services.truncate(MEMBERSHIPS_MAX);
        // Endpoints are matched by address, so without one it is unknown which are this pod's.
        let memberships = (!pod.addresses.is_empty()).then_some(memberships);
        self.sent_version = memberships.as_ref().and_then(|memberships| memberships.version);
        pb::PodState {
            metadata: Some(pb::PodMetadata {
                version: Some(version),
                labels: (&pod.labels).into(),
                addresses: pod.addresses.iter().map(ToString::to_string).collect(),
                open_ports,
            }),
            memberships,
            unavailable: String::new(),
        }
    }
}

impl PodClaim {
    /// Whether a pod of the claimed name is the proxy's own, and not an earlier one of that name.
    fn matches(&self, PodSnapshot { pod, .. }: &PodSnapshot) -> bool {
        let has_address = match pod.addresses.is_empty() {
            true => !pod.is_terminating,
            false => pod.addresses.contains(&self.address),
        };
        pod.service_account == self.account && (self.is_sidecar || !pod.has_sidecar) && has_address
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use mesh::model::{EndpointState, Labels, NodeId};

    use super::*;
    use crate::identity::pod_directory::ClusterPod;

    type LookupResult = Result<Option<PodSnapshot>, PodDirectoryError>;

    /// Holds the pod `shop/db-0`.
    struct FakeDirectory {
        result: parking_lot::Mutex<LookupResult>,
        changes: watch::Sender<()>,
    }

    impl FakeDirectory {
        fn new(result: LookupResult) -> Arc<Self> {
            Arc::new(Self {
                result: result.into(),
                changes: watch::Sender::new(()),
            })
        }

        fn set(&self, result: LookupResult) {
            *self.result.lock() = result;
            self.changes.send_replace(());
        }
    }

    impl PodDirectory for FakeDirectory {
        fn pod_by_address(&self, address: IpAddr) -> Result<Option<ClusterPod>, PodDirectoryError> {
            let pod = self.result.lock().clone()?.map(|found| found.pod);
            Ok(pod.filter(|pod| pod.addresses.contains(&address)))
        }

        fn pod_by_name(&self, namespace: &Namespace, name: &str) -> LookupResult {
            let found = self.result.lock().clone()?;
            Ok(found.filter(|found| found.pod.namespace == *namespace && found.pod.name == name))
        }

        fn watch_pod(&self, _: &Namespace, _: &str) -> watch::Receiver<()> {
            self.changes.subscribe()
        }
    }

    fn build_snapshot(change: impl FnOnce(&mut ClusterPod)) -> LookupResult {
        let mut pod = ClusterPod {
            namespace: "shop".parse().unwrap(),
            name: "db-0".to_owned(),
            service_account: "db".parse().unwrap(),
            labels: [("role", "primary")].into_iter().collect(),
            addresses: vec!["10.0.0.5".parse().unwrap()],
            has_sidecar: true,
            is_terminating: false,
        };
        change(&mut pod);
        let version = pb::ObservedVersion {
            resource_version: 7,
            listed_ms_ago: 1,
        };
        let memberships = pb::PodMemberships {
            version: Some(version),
            services: vec![pb::PodMembership::default()],
        };
        Ok(Some(PodSnapshot {
            pod,
            version,
            memberships,
            open_ports: None,
        }))
    }

    /// The reporter for the sidecar of the pod `own`, which names `db-0` as its pod.
    fn start_reporter(
        directory: &Arc<FakeDirectory>,
        namespace: &str,
        account: &str,
        own: &str,
    ) -> Option<PodReporter> {
        let (cluster, namespace): (ClusterId, Namespace) = ("eu".parse().unwrap(), namespace.parse().unwrap());
        let identity = format!("spiffe://eu/ns/{namespace}/sa/{account}");
        let lease = WorkloadLease {
            id: WorkloadId::for_pod(&cluster, &namespace, own),
            namespace,
            service_account: account.parse().unwrap(),
            identity: mesh::identity::SpiffeId::parse(&identity).unwrap(),
            cluster: cluster.clone(),
            zone: "a".parse().unwrap(),
            address: "10.0.0.5".parse().unwrap(),
            inbound_port: 15006,
            services: Vec::new(),
            state: EndpointState::Ready,
            labels: Labels::default(),
            weight: 100,
            capacity_rps: 0,
            hostname: String::new(),
            holder: NodeId(1),
        };
        let pod = pb::OwnPod {
            name: "db-0".to_owned(),
            address: "10.0.0.5".to_owned(),
        };
        let directory: Arc<dyn PodDirectory> = directory.clone();
        Some(PodReporter::new(Some(&directory), &cluster, &lease, pod))
    }

    fn poll_state(reporter: &mut Option<PodReporter>) -> Option<pb::PodState> {
        next_pod_state(reporter).now_or_never()
    }

    #[test]
    fn proxy_learns_only_about_its_own_pod() {
        let is_reported = |snapshot, namespace, account, own| {
            let mut reporter = start_reporter(&FakeDirectory::new(snapshot), namespace, account, own);
            poll_state(&mut reporter).unwrap() != pb::PodState::default()
        };
        assert!(is_reported(build_snapshot(|_| ()), "shop", "db", "db-0"));
        assert!(!is_reported(build_snapshot(|_| ()), "bank", "db", "db-0"));
        assert!(!is_reported(build_snapshot(|_| ()), "shop", "web", "db-0"));
        assert!(!is_reported(build_snapshot(|_| ()), "shop", "db", "db-1"));
        let fronted = || build_snapshot(|pod| pod.has_sidecar = false);
        assert!(is_reported(fronted(), "shop", "db", "db-0/shared/uid"));
        assert!(!is_reported(fronted(), "shop", "web", "db-0/shared/uid"));
        let predecessor = build_snapshot(|pod| pod.addresses = vec!["10.0.0.9".parse().unwrap()]);
        assert!(!is_reported(predecessor, "shop", "db", "db-0"));
    }

    #[test]
    fn memberships_are_withdrawn_only_after_the_pod_was_seen() {
        let directory = FakeDirectory::new(Err(PodDirectoryError::NotSynced));
        let mut reporter = start_reporter(&directory, "shop", "db", "db-0");
        assert_eq!(poll_state(&mut reporter), Some(pb::PodState::default()));
        assert_eq!(poll_state(&mut reporter), None, "nothing has changed");
        let mut count_services_after = |result| {
            directory.set(result);
            let state = poll_state(&mut reporter).unwrap();
            state.memberships.map(|memberships| memberships.services.len())
        };
        assert_eq!(count_services_after(Ok(None)), None, "the watch is behind");
        assert_eq!(count_services_after(build_snapshot(|pod| pod.addresses.clear())), None);
        assert_eq!(count_services_after(build_snapshot(|_| ())), Some(1));
        assert_eq!(count_services_after(Ok(None)), Some(0), "the pod was deleted");
    }

    #[test]
    fn missing_permission_is_reported_to_the_proxy() {
        let directory = FakeDirectory::new(Err(PodDirectoryError::Forbidden("endpointslices")));
        let state = poll_state(&mut start_reporter(&directory, "shop", "db", "db-0")).unwrap();
        assert!(state.unavailable.contains("endpointslices"), "{state:?}");
    }

    #[test]
    fn pod_counts_as_deleted_only_if_it_was_seen_and_the_directory_knows() {
        let moved = build_snapshot(|pod| pod.addresses = vec!["10.0.0.9".parse().unwrap()]);
        for (before, after, is_deleted) in [
            (build_snapshot(|_| ()), Ok(None), true),
            (build_snapshot(|_| ()), moved, true),
            (
                build_snapshot(|_| ()),
                build_snapshot(|pod| pod.is_terminating = true),
                false,
            ),
            (build_snapshot(|_| ()), Err(PodDirectoryError::Forbidden("pods")), false),
            (Ok(None), Ok(None), false),
        ] {
            let directory = FakeDirectory::new(before);
            let mut reporter = start_reporter(&directory, "shop", "db", "db-0");
            poll_state(&mut reporter).unwrap();
            let Some(PodReporter::Watching(mut pod)) = reporter else {
                panic!("not watching")
            };
            directory.set(after);
            assert_eq!(pod.wait_until_deleted().now_or_never().is_some(), is_deleted);
        }
    }
}
