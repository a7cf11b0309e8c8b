//! `isthmus.registry.v1.PodAddresses`: tells a sidecar which identity to expect at a pod's address. Answered from this
//! node's own copy of the cluster's pods.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use mesh::{model::ClusterId, runtime::clock};
use parking_lot::Mutex;
use proto::registry::v1::{self as pb, pod_addresses_server::PodAddresses};
use tokio::time::Instant;
use tonic::{Request, Response, Status, metadata::AsciiMetadataValue};

use crate::identity::pod_directory::PodDirectory;

/// Maximum addresses per call.
const ADDRESSES_MAX: usize = 256;
/// More networks might not fit in a response's headers.
const NETWORKS_MAX: usize = 128;
/// Listing the networks reads all pods, and thousands of sidecars may start together.
const NETWORKS_TTL: Duration = Duration::from_secs(5);

pub(crate) struct PodAddressApi {
    /// The cluster that `directory` describes.
    pub(crate) cluster: ClusterId,
    /// `None` outside Kubernetes.
    pub(crate) directory: Option<Arc<dyn PodDirectory>>,
    /// The last list of pod networks, and when it was made.
    pub(crate) networks: Mutex<Option<(Instant, AsciiMetadataValue)>>,
}

impl PodAddressApi {
    fn list_networks(&self, directory: &dyn PodDirectory) -> Option<AsciiMetadataValue> {
        let cached = self.networks.lock().clone();
        if let Some((_, networks)) = cached.filter(|(at, _)| at.elapsed() < NETWORKS_TTL) {
            return Some(networks);
        }
        let networks: AsciiMetadataValue = format_networks(&directory.list_addresses().ok()?).parse().ok()?;
        *self.networks.lock() = Some((clock::now(), networks.clone()));
        Some(networks)
    }
}

/// The blocks are much wider than a node's range, so that they also contain the pods of new nodes.
fn format_networks(addresses: &[IpAddr]) -> String {
    let to_network = |address: &IpAddr| match address {
        IpAddr::V4(address) => (IpAddr::V4(address & Ipv4Addr::new(255, 255, 0, 0)), 16),
        IpAddr::V6(address) => (IpAddr::V6(address & Ipv6Addr::from_bits(u128::MAX << 80)), 48),
    };
    let networks: BTreeSet<_> = addresses.iter().map(to_network).collect();
    if networks.is_empty() || networks.len() > NETWORKS_MAX {
        return "0.0.0.0/0,::/0".to_owned();
    }
    let blocks: Vec<_> = networks.iter().map(|(first, bits)| format!("{first}/{bits}")).collect();
    blocks.join(",")
}

#[tonic::async_trait]
impl PodAddresses for PodAddressApi {
    async fn resolve(
        &self,
        request: Request<pb::ResolvePodsRequest>,
    ) -> Result<Response<pb::ResolvePodsReply>, Status> {
        let request = request.into_inner();
        let count = request.addresses.len();
        if count > ADDRESSES_MAX {
            let text = format!("addresses: {count} exceed the limit of {ADDRESSES_MAX}; send several requests");
            return Err(Status::invalid_argument(text));
        }
        let mut pods = Vec::new();
        // In another cluster, the same addresses belong to other pods.
        let is_own_cluster = request.cluster == self.cluster.as_str();
        let Some(directory) = self.directory.as_ref().filter(|_| is_own_cluster) else {
            return Ok(Response::new(pb::ResolvePodsReply { pods }));
        };
        for (at, address) in request.addresses.into_iter().enumerate() {
            let invalid = |_| Status::invalid_argument(format!("addresses[{at}]: not an IP address; omit the port"));
            let found = directory.pod_by_address(address.parse::<IpAddr>().map_err(invalid)?);
            let found = found.map_err(|error| Status::unavailable(error.to_string()))?;
            pods.extend(found.filter(|pod| pod.has_sidecar).map(|pod| pb::AddressedPod {
                address,
                namespace: pod.namespace.to_string(),
                service_account: pod.service_account.to_string(),
                name: pod.name,
            }));
        }

        let mut response = Response::new(pb::ResolvePodsReply { pods });
        if count == 0
            && let Some(networks) = self.list_networks(directory.as_ref())
        {
            response.metadata_mut().insert(pb::POD_NETWORKS, networks);
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use mesh::model::{Labels, Namespace};
    use tokio::sync::watch;
    use tonic::Code;

    use super::*;
    use crate::identity::pod_directory::{ClusterPod, PodDirectoryError, PodSnapshot};

    /// Has a pod with a sidecar at 10.0.0.1 and one without at 10.0.0.2, and cannot answer for 10.0.0.9.
    struct FakeDirectory;

    impl PodDirectory for FakeDirectory {
        fn pod_by_address(&self, address: IpAddr) -> Result<Option<ClusterPod>, PodDirectoryError> {
            let has_sidecar = match address.to_string().as_str() {
                "10.0.0.1" => true,
                "10.0.0.2" => false,
                "10.0.0.9" => return Err(PodDirectoryError::NotSynced),
                _ => return Ok(None),
            };
            Ok(Some(ClusterPod {
                namespace: "shop".parse().unwrap(),
                name: "db-0".to_owned(),
                service_account: "db".parse().unwrap(),
                labels: Labels::default(),
                addresses: vec![address],
                has_sidecar,
                is_terminating: false,
            }))
        }

        fn pod_by_name(&self, _: &Namespace, _: &str) -> Result<Option<PodSnapshot>, PodDirectoryError> {
            Ok(None)
        }

        fn watch_pod(&self, _: &Namespace, _: &str) -> watch::Receiver<()> {
            watch::channel(()).1
        }
    }

    async fn resolve(cluster: &str, addresses: &[&str]) -> Result<Vec<String>, Code> {
        let api = PodAddressApi {
            networks: Mutex::default(),
            cluster: "eu-1".parse().unwrap(),
            directory: Some(Arc::new(FakeDirectory)),
        };
        let request = Request::new(pb::ResolvePodsRequest {
            cluster: cluster.to_owned(),
            addresses: addresses.iter().map(ToString::to_string).collect(),
        });
        let pods = api.resolve(request).await.map_err(|status| status.code())?;
        let describe = |pod: &pb::AddressedPod| format!("{} {}/{}", pod.address, pod.namespace, pod.service_account);
        Ok(pods.get_ref().pods.iter().map(describe).collect())
    }

    #[tokio::test]
    async fn only_pods_with_a_sidecar_in_the_callers_cluster_are_returned() {
        let addresses = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
        assert_eq!(resolve("eu-1", &addresses).await.unwrap(), ["10.0.0.1 shop/db"]);
        assert_eq!(resolve("eu-2", &addresses).await, Ok(Vec::new()));
    }

    #[test]
    fn networks_contain_every_pod_however_many_there_are() {
        let addresses = ["10.244.1.5", "10.244.9.1", "100.64.3.4", "fd00:10:244:7::5"].map(|it| it.parse().unwrap());
        assert_eq!(
            format_networks(&addresses),
            "10.244.0.0/16,100.64.0.0/16,fd00:10:244::/48"
        );
        let scattered: Vec<_> = (0..=255).map(|second| IpAddr::from([10, second, 0, 1])).collect();
        assert_eq!(format_networks(&scattered), "0.0.0.0/0,::/0");
    }

    #[tokio::test]
    async fn invalid_requests_and_missing_knowledge_are_errors() {
        assert_eq!(resolve("eu-1", &["10.0.0.9"]).await, Err(Code::Unavailable));
        assert_eq!(resolve("eu-1", &["10.0.0.1:80"]).await, Err(Code::InvalidArgument));
        let many = ["10.0.0.1"; ADDRESSES_MAX + 1];
        assert_eq!(resolve("eu-1", &many).await, Err(Code::InvalidArgument));
    }
}
