//! Kubernetes API access: the trust ConfigMap, pod token validation, and Services' external addresses. Caches only the
//! token signing keys.

mod cert_manager;
mod keys;

use std::{collections::BTreeMap, env, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    authentication::v1::{TokenReview, TokenReviewSpec},
    core::v1::{ConfigMap, Node, Pod as ClusterPod, Service},
};
use kube::{
    Api, Client, ResourceExt,
    api::PostParams,
    core::{ApiResource, DynamicObject},
};
use mesh::{
    identity::{TrustDomain, system},
    input::format_host_port,
    model::{ClusterId, RegionId},
    renew::PodCredentials,
    runtime::{ExponentialBackoff, clock},
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::json;
use sha2::{Digest, Sha256};
use thiserror::Error;
use tokio::sync::Semaphore;
use tracing::warn;

pub use self::cert_manager::CertificateRequestOutcome;
use self::keys::TokenSigningKeys;
use crate::{client::API_TIMEOUT, discovery::ClusterDiscovery, pod::has_sidecar};

#[doc(hidden)]
pub use crate::compat::cluster::*;

/// Required audience of pod tokens.
pub const AUDIENCE: &str = "isthmus";
/// Path of the projected token in pods.
pub const TOKEN_FILE: &str = "/var/run/secrets/isthmus/token";
/// Name of the ConfigMap that marks the region as created and holds its identity and roots.
pub const TRUST: &str = "isthmus-trust";
/// Annotation of the registry's StatefulSet. While it is set, a starting pod waits instead of opening its volume.
#[doc(hidden)]
pub const RESTORING: &str = "isthmus.dev/restoring";
#[doc(hidden)]
pub const RESTORE_COMMAND: &str = "registry snapshot restore --backup latest";
/// Annotation of the gateway and federation Services: the `host:port` that other regions connect to.
pub(crate) const ADVERTISE: &str = "isthmus.dev/advertise";
/// Key of the pod's name in the `extra` fields of a TokenReview.
const POD_NAME_KEY: &str = "authentication.kubernetes.io/pod-name";
/// Maximum concurrent TokenReviews, so forged tokens cannot overload the API server.
const REVIEWS_MAX: usize = 16;
/// How long to wait for a TokenReview before verifying with the cached signing keys. A pod waits only 5 s for its
/// certificate.
const REVIEW_FALLBACK_DELAY: Duration = Duration::from_secs(3);
/// Refresh interval of the signing keys. They rotate rarely, and old keys stay valid during a rotation.
const KEYS_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Debug, Error)]
pub enum KubeClusterError {
    /// The API server is unreachable or rejected the request.
    #[error("Kubernetes API: {}", describe_api_error(.0))]
    Api(#[from] kube::Error),
    #[error("Kubernetes API server did not respond within {API_TIMEOUT:?}")]
    Silent,
    #[error("variable {0} is not set; the chart sets it from the pod's own fields")]
    Variable(&'static str),
    #[error("ConfigMap {TRUST} is damaged: {0}; delete it, and the registry recreates it")]
    Trust(String),
    /// The token is invalid in this cluster or has the wrong audience.
    #[error("{0}")]
    Token(String),
    /// The OpenID discovery documents are unusable.
    #[error("Kubernetes API server publishes no token issuer or no signing keys")]
    Keys,
}

/// `kube` appends a debug dump to the API server's message.
fn describe_api_error(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => format!("{} ({} {})", status.message, status.code, status.reason),
        other => other.to_string(),
    }
}

impl KubeClusterError {
    /// Whether the API server was unreachable or failed, as opposed to rejecting the token or the request.
    fn is_outage(&self) -> bool {
        match self {
            Self::Silent | Self::Api(kube::Error::Service(_) | kube::Error::HyperError(_)) => true,
            Self::Api(kube::Error::Api(status)) => status.code >= 500,
            _ => false,
        }
    }
}

/// A region's identity and root certificates, as stored in the trust ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionTrust {
    pub region: RegionId,
    /// The cluster whose pods the registry authenticates.
    pub cluster: ClusterId,
    pub trust_domain: TrustDomain,
    /// The region's root certificates as PEM.
    pub roots: String,
}

impl RegionTrust {
    /// Parses the ConfigMap. The error names the missing or malformed key.
    pub fn from_config_map(map: &ConfigMap) -> Result<Self, KubeClusterError> {
        let data = map.data.as_ref();
        Self::from_keys(|key| data?.get(key).cloned())
    }

    /// Like [`Self::from_config_map`], for example from the files of a volume.
    #[doc(hidden)]
    pub fn from_keys(read: impl Fn(&str) -> Option<String>) -> Result<Self, KubeClusterError> {
        let get = |key: &str| read(key).ok_or_else(|| KubeClusterError::Trust(format!("{key} is missing")));
        fn prefix_error_with_key<T, E: ToString>(key: &str, value: Result<T, E>) -> Result<T, KubeClusterError> {
            value.map_err(|error| KubeClusterError::Trust(format!("{key}: {}", error.to_string())))
        }
        Ok(Self {
            region: prefix_error_with_key("region", get("region")?.parse())?,
            cluster: prefix_error_with_key("cluster", get("cluster")?.parse())?,
            trust_domain: prefix_error_with_key("trust-domain", get("trust-domain")?.parse())?,
            roots: get("roots.pem")?,
        })
    }

    /// Each root as PEM.
    #[doc(hidden)]
    pub fn split_roots(&self) -> impl Iterator<Item = &str> {
        self.roots
            .trim()
            .split_inclusive("-----END CERTIFICATE-----")
            .map(str::trim)
    }

    /// Eight hexadecimal digits that change with the roots.
    #[doc(hidden)]
    #[must_use]
    pub fn fingerprint(&self) -> String {
        Sha256::digest(&self.roots)
            .iter()
            .take(4)
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    fn to_config_map_data(&self) -> BTreeMap<String, String> {
        let entries = [
            ("region", self.region.as_str()),
            ("cluster", self.cluster.as_str()),
            ("trust-domain", self.trust_domain.as_str()),
            ("roots.pem", &self.roots),
        ];
        entries.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    }

    /// The configuration with which a pod joins the region using its own token. Fails if the roots are not PEM.
    pub fn pod_join_config(&self) -> Result<PodCredentials, KubeClusterError> {
        let anchors: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.roots.as_bytes()).collect();
        let anchors = anchors.map_err(|_| KubeClusterError::Trust("roots.pem is not PEM".to_owned()))?;
        Ok(PodCredentials {
            token_file: TOKEN_FILE.into(),
            region: self.region.clone(),
            trust_domain: self.trust_domain.clone(),
            anchors: anchors.iter().map(|der| der.to_vec()).collect(),
            stands_for: None,
        })
    }
}

/// The service account and pod that a token identifies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenSubject {
    pub namespace: String,
    /// The service account's name.
    pub account: String,
    /// The pod that the token is bound to; `None` for a token requested by a user.
    pub pod: Option<String>,
}

impl TokenSubject {
    /// Parses a Kubernetes username. Returns `None` if it is not a service account.
    fn from_username(user: &str, pod: Option<String>) -> Option<Self> {
        let (namespace, account) = user.strip_prefix("system:serviceaccount:")?.split_once(':')?;
        Some(Self {
            namespace: namespace.to_owned(),
            account: account.to_owned(),
            pod,
        })
    }
}

/// Client for the API server of the cluster that this pod runs in.
pub struct KubeClusterClient {
    client: Client,
    /// Limits concurrent TokenReviews.
    reviews: Semaphore,
    /// The most recently fetched token signing keys.
    keys: ArcSwapOption<TokenSigningKeys>,
}

impl KubeClusterClient {
    /// Connects to this pod's cluster. Fails outside a pod or without an API token.
    pub async fn in_cluster() -> Result<Self, KubeClusterError> {
        Ok(Self::with_client(crate::client::connect_api_server().await?))
    }

    #[must_use]
    pub fn with_client(client: Client) -> Self {
        Self {
            client,
            reviews: Semaphore::new(REVIEWS_MAX),
            keys: ArcSwapOption::empty(),
        }
    }

    /// Keeps `discovery` up to date. Never returns.
    pub async fn run_discovery(&self, discovery: &ClusterDiscovery) {
        let policies = discovery.follow_network_policies(self.client.clone());
        let probe = discovery.probe_api_server(self.client.clone());
        let nodes = discovery.follow_nodes(self.client.clone());
        tokio::join!(discovery.run(self.client.clone()), policies, nodes, probe);
    }

    fn system_namespace_api<K>(&self) -> Api<K>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), system::NAMESPACE)
    }

    /// Reads the trust ConfigMap. Returns `None` if the region has not been created yet.
    pub async fn fetch_trust(&self) -> Result<Option<RegionTrust>, KubeClusterError> {
        let map = with_api_timeout(self.system_namespace_api::<ConfigMap>().get_opt(TRUST)).await?;
        map.as_ref().map(RegionTrust::from_config_map).transpose()
    }

    /// Creates or updates the trust ConfigMap. Returns whether anything changed.
    pub async fn publish_trust(&self, trust: &RegionTrust) -> Result<bool, KubeClusterError> {
        let maps = self.system_namespace_api::<ConfigMap>();
        let known = with_api_timeout(maps.get_opt(TRUST)).await?;
        let is_new = known.is_none();
        let (known, data) = (known.unwrap_or_default(), Some(trust.to_config_map_data()));
        if known.data == data {
            return Ok(false);
        }
        let mut map = ConfigMap::default();
        (map.metadata.name, map.data) = (Some(TRUST.to_owned()), data);
        map.metadata.resource_version = known.metadata.resource_version;
        if is_new {
            with_api_timeout(maps.create(&PostParams::default(), &map)).await?;
        } else {
            with_api_timeout(maps.replace(TRUST, &PostParams::default(), &map)).await?;
        }
        Ok(true)
    }

    /// Authenticates a token with a TokenReview. It must have the mesh's audience, so API server tokens cannot be
    /// replayed. During an API outage the cached keys may accept a token, but never reject one, since they may be
    /// stale.
    ///
    /// # Errors
    /// [`KubeClusterError::Token`] if the cluster rejects the token.
    pub async fn authenticate_token(&self, token: &str) -> Result<TokenSubject, KubeClusterError> {
        // Acquiring cannot fail, as the semaphore is never closed. Time spent queueing does not count toward the
        // fallback to cached keys, or a flood of tokens could bypass TokenReviews.
        let _permit = self.reviews.acquire().await;
        let overdue = async {
            tokio::time::sleep(REVIEW_FALLBACK_DELAY).await;
            self.verify_with_cached_keys(token)
        };
        tokio::select! {
            biased; // prefer the TokenReview's result over the cached signing keys
            result = self.review_token(token) => match result {
                Err(error) if error.is_outage() => self.verify_with_cached_keys(token).ok_or(error),
                result => result,
            },
            Some(holder) = overdue => Ok(holder),
        }
    }

    fn verify_with_cached_keys(&self, token: &str) -> Option<TokenSubject> {
        let holder = self.keys.load_full()?.verify_pod_token(token, clock::wall())?;
        warn!(
            namespace = holder.namespace,
            pod = holder.pod,
            "API server is not responding; accepted a pod's token by its signature"
        );
        Some(holder)
    }

    /// Periodically refreshes the signing keys for [`Self::authenticate_token`]. Never returns.
    pub async fn refresh_keys_forever(&self) {
        let mut backoff = ExponentialBackoff::new(API_TIMEOUT, KEYS_INTERVAL);
        loop {
            while let Err(error) = self.fetch_keys().await {
                warn!(%error, "cannot read the cluster's token signing keys; retrying");
                tokio::time::sleep(backoff.next_wait()).await;
            }
            backoff.reset();
            tokio::time::sleep(KEYS_INTERVAL).await;
        }
    }

    /// Fetches the keys from the API server, never from the issuer URL, which many clusters share.
    async fn fetch_keys(&self) -> Result<(), KubeClusterError> {
        let page = |path| {
            let mut request = http::Request::new(Vec::new());
            *request.uri_mut() = http::Uri::from_static(path);
            with_api_timeout(self.client.request_text(request))
        };
        let configuration = page("/.well-known/openid-configuration").await?;
        let jwks = page("/openid/v1/jwks").await?;
        let keys = TokenSigningKeys::from_discovery(&configuration, &jwks).ok_or(KubeClusterError::Keys)?;
        self.keys.store(Some(Arc::new(keys)));
        Ok(())
    }

    async fn review_token(&self, token: &str) -> Result<TokenSubject, KubeClusterError> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                audiences: Some(vec![AUDIENCE.to_owned()]),
                token: Some(token.to_owned()),
            },
            ..TokenReview::default()
        };
        let reviews: Api<TokenReview> = Api::all(self.client.clone());
        subject_from_review(&with_api_timeout(reviews.create(&PostParams::default(), &review)).await?)
    }

    /// Returns the identity of a pod that has no sidecar. Fails with [`KubeClusterError::Token`] if the pod does not
    /// exist or has one.
    pub async fn sidecarless_pod_identity(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<TokenSubject, KubeClusterError> {
        let refused = |text: &str| KubeClusterError::Token(format!("is for pod {namespace}/{name}, which {text}"));
        // Acquiring cannot fail, as the semaphore is never closed.
        let _permit = self.reviews.acquire().await;
        let resource = ApiResource::erase::<ClusterPod>(&());
        let pods = Api::<DynamicObject>::namespaced_with(self.client.clone(), namespace, &resource);
        let pod = with_api_timeout(pods.get_opt(name)).await?;
        let pod = pod.ok_or_else(|| refused("does not exist"))?;
        if has_sidecar(&json!(pod)) {
            return Err(refused("has a sidecar"));
        }
        let account = pod.data["spec"]["serviceAccountName"].as_str().unwrap_or("default");
        Ok(TokenSubject {
            namespace: namespace.to_owned(),
            account: account.to_owned(),
            // The UID distinguishes this pod from a later one with the same name.
            pod: pod.metadata.uid,
        })
    }

    /// Whether the StatefulSet was scaled down so that the pod with this ordinal will not return.
    pub async fn is_scaled_away(&self, set: &str, ordinal: u32) -> Result<bool, KubeClusterError> {
        let set = with_api_timeout(self.system_namespace_api::<StatefulSet>().get_opt(set)).await?;
        // A deleted StatefulSet is not a scale-down: it may be recreated with the same volumes.
        let set = set.filter(|set| set.metadata.deletion_timestamp.is_none());
        let replicas = set.and_then(|set| set.spec?.replicas);
        Ok(replicas.is_some_and(|replicas| i64::from(replicas) <= i64::from(ordinal) && replicas > 0))
    }

    #[doc(hidden)]
    pub async fn is_restoring(&self) -> Result<bool, KubeClusterError> {
        let set = with_api_timeout(self.system_namespace_api::<StatefulSet>().get_opt("isthmus-registry")).await?;
        Ok(set.is_some_and(|set| set.annotations().contains_key(RESTORING)))
    }

    /// A mesh Service's external address: the advertised one, its load balancer, this pod's node and the NodePort, or
    /// its cluster IP. `None` if it has none yet.
    pub async fn external_address(&self, service: &str) -> Result<Option<String>, KubeClusterError> {
        let service = with_api_timeout(self.system_namespace_api::<Service>().get_opt(service)).await?;
        match service.as_ref().and_then(find_service_exposure) {
            Some(ServiceExposure::Address(address) | ServiceExposure::ClusterIp(address)) => Ok(Some(address)),
            Some(ServiceExposure::NodePort(port)) => {
                let name = required_env("NODE_NAME")?;
                let node = with_api_timeout(Api::<Node>::all(self.client.clone()).get(&name)).await?;
                let families = service
                    .and_then(|service| service.spec?.ip_families)
                    .unwrap_or_default();
                Ok(pick_node_address(&node, &families).map(|host| format_host_port(&host, port)))
            }
            None => Ok(None),
        }
    }
}

/// Reads an environment variable that the Helm chart sets. Fails if it is unset or empty.
pub fn required_env(name: &'static str) -> Result<String, KubeClusterError> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the downward API passes pod fields as environment variables"
    )]
    let value = env::var(name).ok().filter(|value| !value.is_empty());
    value.ok_or(KubeClusterError::Variable(name))
}

pub(crate) async fn with_api_timeout<T>(
    request: impl Future<Output = Result<T, kube::Error>>,
) -> Result<T, KubeClusterError> {
    let result = tokio::time::timeout(API_TIMEOUT, request).await;
    Ok(result.map_err(|_| KubeClusterError::Silent)??)
}

fn subject_from_review(review: &TokenReview) -> Result<TokenSubject, KubeClusterError> {
    let refuse = |text: &str| KubeClusterError::Token(text.to_owned());
    let status = review.status.as_ref().ok_or_else(|| refuse("was not reviewed"))?;
    if status.authenticated != Some(true) {
        let error = status.error.as_deref().unwrap_or("it is not valid in this cluster");
        return Err(refuse(error));
    }
    let audiences = status.audiences.as_deref().unwrap_or_default();
    if !audiences.iter().any(|audience| audience == AUDIENCE) {
        return Err(refuse("was not issued for audience isthmus"));
    }
    let user = status.user.as_ref();
    let pod = user.and_then(|user| user.extra.as_ref()?.get(POD_NAME_KEY)?.first());
    let holder = user.and_then(|user| TokenSubject::from_username(user.username.as_deref()?, pod.cloned()));
    holder.ok_or_else(|| refuse("does not belong to a service account"))
}

/// How a Service is exposed outside the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ServiceExposure {
    /// An advertised address or that of a load balancer.
    Address(String),
    NodePort(u16),
    ClusterIp(String),
}

pub(crate) fn find_service_exposure(service: &Service) -> Option<ServiceExposure> {
    if let Some(address) = service
        .annotations()
        .get(ADVERTISE)
        .filter(|address| !address.is_empty())
    {
        return Some(ServiceExposure::Address(address.clone()));
    }
    let spec = service.spec.as_ref()?;
    let port = spec.ports.as_ref()?.first()?;
    match spec.type_.as_deref()? {
        "LoadBalancer" => {
            let status = service.status.as_ref()?.load_balancer.as_ref()?;
            let ingress = status.ingress.as_ref()?.first()?;
            let host = ingress.ip.as_ref().or(ingress.hostname.as_ref())?;
            let address = format_host_port(host, u16::try_from(port.port).ok()?);
            Some(ServiceExposure::Address(address))
        }
        "NodePort" => Some(ServiceExposure::NodePort(port.node_port?.try_into().ok()?)),
        "ClusterIP" => {
            let address = format_host_port(spec.cluster_ip.as_ref()?, u16::try_from(port.port).ok()?);
            Some(ServiceExposure::ClusterIp(address))
        }
        _ => None,
    }
}

/// The node's external IP, or else its internal IP. A node port is open only in its Service's address `families`.
fn pick_node_address(node: &Node, families: &[String]) -> Option<String> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let is_served = |address: &str| {
        let family = if address.contains(':') { "IPv6" } else { "IPv4" };
        families.is_empty() || families.iter().any(|served| served == family)
    };
    let of = |kind: &str| {
        addresses
            .iter()
            .find(|one| one.type_ == kind && is_served(&one.address))
    };
    let found = of("ExternalIP").or_else(|| of("InternalIP"))?;
    Some(found.address.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn token_requires_mesh_audience_and_service_account() {
        let holder = |status: Value| {
            let review =
                json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {}, "status": status});
            subject_from_review(&serde_json::from_value(review).unwrap()).map_err(|error| error.to_string())
        };
        let user = json!({
            "username": "system:serviceaccount:shop:pay",
            "extra": {"authentication.kubernetes.io/pod-name": ["pay-7d9-x2"]},
        });
        let good = holder(json!({"authenticated": true, "audiences": ["isthmus"], "user": user})).unwrap();
        assert_eq!((good.namespace.as_str(), good.account.as_str()), ("shop", "pay"));
        assert_eq!(good.pod.as_deref(), Some("pay-7d9-x2"));
        for (status, fault) in [
            (json!({"authenticated": true, "user": user}), "audience"),
            (
                json!({"authenticated": true, "audiences": ["api"], "user": user}),
                "audience",
            ),
            (json!({"authenticated": false, "error": "expired"}), "expired"),
            (
                json!({"authenticated": true, "audiences": ["isthmus"], "user": {"username": "ada"}}),
                "service account",
            ),
        ] {
            assert!(holder(status).unwrap_err().contains(fault), "{fault}");
        }
    }

    #[test]
    fn external_address_is_load_balancer_or_node_port() {
        let place = |spec: Value, status: Value| {
            let service =
                json!({"apiVersion": "v1", "kind": "Service", "metadata": {}, "spec": spec, "status": status});
            find_service_exposure(&serde_json::from_value(service).unwrap())
        };
        let ports = json!([{"port": 15443, "nodePort": 31443}]);
        let balancer = json!({"type": "LoadBalancer", "ports": ports});
        for (spec, status, expected) in [
            (
                balancer.clone(),
                json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}),
                Some(ServiceExposure::Address("192.0.2.7:15443".into())),
            ),
            (
                balancer.clone(),
                json!({"loadBalancer": {"ingress": [{"ip": "2001:db8::7"}]}}),
                Some(ServiceExposure::Address("[2001:db8::7]:15443".into())),
            ),
            (
                balancer.clone(),
                json!({"loadBalancer": {"ingress": [{"hostname": "lb.example"}]}}),
                Some(ServiceExposure::Address("lb.example:15443".into())),
            ),
            (balancer, json!({"loadBalancer": {}}), None),
            (
                json!({"type": "NodePort", "ports": ports}),
                json!({}),
                Some(ServiceExposure::NodePort(31443)),
            ),
            (
                json!({"type": "ClusterIP", "clusterIP": "fd00::9", "ports": ports}),
                json!({}),
                Some(ServiceExposure::ClusterIp("[fd00::9]:15443".into())),
            ),
        ] {
            assert_eq!(place(spec, status), expected);
        }
    }

    #[test]
    fn advertised_address_needs_no_load_balancer() {
        let metadata = json!({"annotations": {ADVERTISE: "mesh.example:443"}});
        let service = json!({"metadata": metadata, "spec": {"type": "LoadBalancer", "ports": [{"port": 15443}]}});
        let found = find_service_exposure(&serde_json::from_value(service).unwrap());
        assert_eq!(found, Some(ServiceExposure::Address("mesh.example:443".into())));
    }

    #[test]
    fn node_address_is_in_a_family_of_the_service() {
        let addresses = [("InternalIP", "10.0.0.1"), ("ExternalIP", "2001:db8::1")];
        let addresses = addresses.map(|(kind, address)| json!({"type": kind, "address": address}));
        let node = serde_json::from_value(json!({"metadata": {}, "status": {"addresses": addresses}})).unwrap();
        assert_eq!(pick_node_address(&node, &["IPv4".into()]).unwrap(), "10.0.0.1");
        assert_eq!(
            pick_node_address(&node, &["IPv4".into(), "IPv6".into()]).unwrap(),
            "2001:db8::1"
        );
    }
}
