//! Tests of Kubernetes pods that authenticate with service account tokens, as workloads and as registry nodes.

#[path = "pods/revocation.rs"]
mod revocation;

use std::{
    fs,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures_util::future::BoxFuture;
use mesh::{
    identity::{BootstrapTrust, KeyRequest, Svid, system},
    model::{ClusterId, Namespace, WorkloadId},
    renew::PodCredentials,
    runtime::Shutdown,
};
use proto::{
    admin::v1 as admin,
    registry::v1::{self as pb, certificates_client::CertificatesClient},
};
use registry::{
    Config, NodeEnvironment, NodeJoinCredential,
    authority::pods::{PodAuthError, PodAuthenticator, PodIdentity},
    pod_directory::{ClusterPod, PodDirectory, PodDirectoryError, PodSnapshot},
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tonic::{Code, Status};

use crate::world::*;

/// A fake cluster with plaintext tokens: `eyJ.NAMESPACE/ACCOUNT/POD.x`.
#[derive(Default)]
struct FakePodTokens {
    /// Makes the next review fail.
    is_away: AtomicBool,
}

impl PodAuthenticator for FakePodTokens {
    /// Looks up a pod without a sidecar. In this fake cluster, those are the pods named `ACCOUNT-bare`.
    fn bare<'a>(&'a self, namespace: &'a Namespace, name: &'a str) -> BoxFuture<'a, Result<PodIdentity, PodAuthError>> {
        Box::pin(async move {
            let account = name.strip_suffix("-bare");
            let account = account.ok_or_else(|| PodAuthError::Refused("is for a pod with a sidecar".into()))?;
            Ok(PodIdentity {
                namespace: namespace.clone(),
                service_account: account.parse().unwrap(),
                pod: Some("uid".to_owned()),
            })
        })
    }

    fn whose<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<PodIdentity, PodAuthError>> {
        Box::pin(async move {
            let claims = token.split('.').nth(1).unwrap();
            match claims.split('/').collect::<Vec<_>>().as_slice() {
                _ if self.is_away.swap(false, Ordering::Relaxed) => Err(PodAuthError::Away("status 500".into())),
                ["away"] => Err(PodAuthError::Away("no route".into())),
                [namespace, account, pod] => Ok(PodIdentity {
                    namespace: namespace.parse().unwrap(),
                    service_account: account.parse().unwrap(),
                    pod: (!pod.is_empty()).then(|| (*pod).to_owned()),
                }),
                _ => Err(PodAuthError::Refused("has expired".into())),
            }
        })
    }
}

fn env_with_fake_pods(config: &Config) -> NodeEnvironment {
    NodeEnvironment {
        pods: Some(Arc::new(FakePodTokens::default())),
        ..NodeEnvironment::real(config)
    }
}

fn build_pod_token(subject: &str) -> String {
    format!("eyJ.{subject}.x")
}

async fn issue_pod_svid(region: &TestRegistryRegion, token: String, workload: &str) -> Result<Svid, Status> {
    issue_svid_for_pod(region, token, workload, "").await
}

async fn issue_svid_for_pod(
    region: &TestRegistryRegion,
    token: String,
    workload: &str,
    pod: &str,
) -> Result<Svid, Status> {
    let bundle = region.bundle();
    let anchors = bundle.anchors().map(|der| der.to_vec()).collect();
    let bootstrap = BootstrapTrust::new(bundle.trust_domain().clone(), bundle.region(), anchors).unwrap();
    let key = KeyRequest::generate().unwrap();
    let request = pb::IssueRequest {
        csr: key.der().to_vec().into(),
        join_token: token,
        workload_id: workload.into(),
        pod: pod.into(),
    };
    let mut certificates = CertificatesClient::new(region.channel(bootstrap).await);
    let reply = certificates.issue(request).await?.into_inner();
    let chain = reply.chain.iter().map(|der| der.to_vec()).collect();
    Ok(key.complete(chain).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_gets_certificate_only_for_its_own_account_and_name() {
    let region =
        TestRegistryRegion::start_with_environment("eu", "[node]\ncluster = 'eu-1'\n", env_with_fake_pods).await;
    let (cluster, shop): (ClusterId, Namespace) = ("eu-1".parse().unwrap(), "shop".parse().unwrap());
    let own = WorkloadId::for_pod(&cluster, &shop, "pay-7d9-x2");
    let other = WorkloadId::for_pod(&cluster, &shop, "cart-5c4-q7");

    let svid = issue_pod_svid(&region, build_pod_token("shop/pay/pay-7d9-x2"), own.as_str())
        .await
        .unwrap();
    assert_eq!(svid.id().as_str(), "spiffe://eu/ns/shop/sa/pay");
    assert_eq!(svid.name(), Some(own.as_str()));
    let refused = issue_pod_svid(&region, build_pod_token("shop/pay/pay-7d9-x2"), other.as_str()).await;
    let refused = refused.expect_err("another pod's name");
    assert!(
        refused.message().contains(own.as_str()) && refused.message().contains("eu-1"),
        "{refused}"
    );

    let controller = issue_pod_svid(&region, build_pod_token("isthmus-system/controller/c-1"), "")
        .await
        .unwrap();
    assert_eq!(controller.name(), Some(system::CONTROLLER_HOST));
    for (subject, code) in [
        ("isthmus-system/registry/isthmus-registry-0", Code::InvalidArgument),
        ("isthmus-system/default/x", Code::PermissionDenied),
        ("expired", Code::Unauthenticated),
        ("away", Code::Unavailable),
    ] {
        let refused = issue_pod_svid(&region, build_pod_token(subject), "")
            .await
            .expect_err(subject);
        assert_eq!(refused.code(), code, "{subject}: {refused}");
    }

    // A shared proxy may get certificates only for pods without a sidecar. Other callers get only their own.
    let shared = "isthmus-system/shared-proxy/shared-1";
    let stands_in = WorkloadId::for_pod(&cluster, &shop, "cart-bare/shared-1/uid");
    let svid = issue_svid_for_pod(&region, build_pod_token(shared), stands_in.as_str(), "shop/cart-bare").await;
    let svid = svid.unwrap();
    assert_eq!(svid.id().as_str(), "spiffe://eu/ns/shop/sa/cart");
    assert_eq!(svid.name(), Some(stands_in.as_str()));
    let own = issue_svid_for_pod(&region, build_pod_token(shared), "", "").await;
    assert_eq!(
        own.unwrap().id().as_str(),
        "spiffe://eu/ns/isthmus-system/sa/shared-proxy"
    );
    for (subject, workload, pod) in [
        (shared, "", "shop/cart@192.0.2.1@1"),
        ("isthmus-system/shared-proxy/", "", ""),
        (shared, "", "shop/meshed"),
        (shared, "", "cart-bare"),
        (shared, "", "isthmus-system/gateway-bare"),
        (shared, other.as_str(), "shop/cart-bare"),
        ("shop/shared-proxy/shared-1", "", "shop/cart-bare"),
        ("isthmus-system/gateway/gateway-1", "", "shop/cart-bare"),
        // A token that is not bound to a pod.
        ("isthmus-system/shared-proxy/", "", "shop/cart-bare"),
    ] {
        let refused = issue_svid_for_pod(&region, build_pod_token(subject), workload, pod).await;
        assert!(refused.is_err(), "{subject} for {pod}");
    }
    region.shutdown().await;

    let elsewhere = TestRegistryRegion::start("").await;
    let refused = issue_pod_svid(&elsewhere, build_pod_token("shop/pay/pay-7d9-x2"), "")
        .await
        .expect_err("no cluster");
    assert!(refused.message().contains("isthmus token"), "{refused}");
    elsewhere.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registry_pod_joins_after_a_failed_token_review() {
    let environment = |config: &Config| NodeEnvironment {
        pods: Some(Arc::new(FakePodTokens { is_away: true.into() })),
        ..NodeEnvironment::real(config)
    };
    let region = TestRegistryRegion::start_with_environment("eu", "", environment).await;
    let dir = tempfile::tempdir().unwrap();
    let pod = PodCredentials {
        token_file: dir.path().join("token"),
        region: "eu".parse().unwrap(),
        trust_domain: "eu".parse().unwrap(),
        anchors: region.bundle().anchors().map(|der| der.to_vec()).collect(),
        stands_for: None,
    };
    fs::write(&pod.token_file, build_pod_token("isthmus-system/registry/localhost")).unwrap();
    let addresses = vec![region.running.addresses.raft.to_string()];
    let ([port], mut config) = (pick_free_ports(), build_config(&dir.path().join("node"), ""));
    config.listen.raft = ([127, 0, 0, 1], port).into();
    config.advertise.raft = format!("localhost:{port}");
    let (invitation, stop) = (NodeJoinCredential::Pod { pod, addresses }, Shutdown::default());
    let node = Box::pin(registry::start(config, Some(invitation), stop.clone()))
        .await
        .unwrap();
    stop.trigger();
    node.wait_until_stopped().await.unwrap();
    region.shutdown().await;
}

/// The pod is named `localhost` so that its address resolves to this machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registry_pod_joins_and_rejoins_after_volume_loss() {
    let region = TestRegistryRegion::start_with_environment("eu", "", env_with_fake_pods).await;
    let dir = tempfile::tempdir().unwrap();
    let token_file = dir.path().join("token");
    let invitation = |address: &str| NodeJoinCredential::Pod {
        pod: PodCredentials {
            token_file: token_file.clone(),
            region: "eu".parse().unwrap(),
            trust_domain: "eu".parse().unwrap(),
            anchors: region.bundle().anchors().map(|der| der.to_vec()).collect(),
            stands_for: None,
        },
        addresses: vec!["127.0.0.1:1".to_owned(), address.to_owned()],
    };
    let raft = region.running.addresses.raft.to_string();
    let [port] = pick_free_ports();
    let node = |name: &str| {
        let mut config = build_config(&dir.path().join(name), "");
        config.listen.raft = ([127, 0, 0, 1], port).into();
        config.advertise.raft = format!("localhost:{port}");
        config
    };

    fs::write(&token_file, build_pod_token("shop/pay/localhost")).unwrap();
    let refused = Box::pin(registry::start(node("0"), Some(invitation(&raft)), Shutdown::default())).await;
    assert!(
        matches!(refused.err(), Some(registry::RegistryNodeError::JoinRefused(_))),
        "an ordinary pod"
    );
    fs::write(
        &token_file,
        build_pod_token("isthmus-system/registry/isthmus-registry-7"),
    )
    .unwrap();
    let refused = Box::pin(registry::start(node("0"), Some(invitation(&raft)), Shutdown::default())).await;
    assert!(
        matches!(refused.err(), Some(registry::RegistryNodeError::JoinRefused(_))),
        "another pod's address"
    );

    // Add a second node to keep a quorum while the third rejoins.
    let stop = Shutdown::default();
    let ttl_seconds = 60;
    let node_token = region
        .connect_as_operator()
        .await
        .create_node_token(admin::CreateNodeTokenRequest { ttl_seconds })
        .await;
    let node_token = NodeJoinCredential::Token(node_token.unwrap().into_inner().token);
    let second = build_config(&dir.path().join("second"), "");
    let second = Box::pin(registry::start(second, Some(node_token), stop.clone()))
        .await
        .unwrap();

    fs::write(&token_file, build_pod_token("isthmus-system/registry/localhost") + "\n").unwrap();
    let replica = region.running.replica();
    for (volume, id) in [("1", 3), ("2", 4)] {
        let stop = Shutdown::default();
        let started = Box::pin(registry::start(node(volume), Some(invitation(&raft)), stop.clone())).await;
        let running = started.unwrap();
        eventually("three voters, and the new one among them", async || {
            let nodes = replica.nodes();
            let ids: Vec<_> = nodes.iter().filter(|node| node.voter).map(|node| node.id.0).collect();
            (ids == [1, 2, id]).then_some(())
        })
        .await;
        stop.trigger();
        running.wait_until_stopped().await.unwrap();
    }
    stop.trigger();
    second.wait_until_stopped().await.unwrap();
    region.shutdown().await;
}

/// One node's copy of a cluster with at most one pod.
#[derive(Default)]
struct FakePodDirectory {
    is_cut_off: AtomicBool,
    pod: parking_lot::Mutex<Option<PodSnapshot>>,
    changes: watch::Sender<()>,
}

impl PodDirectory for FakePodDirectory {
    fn pod_by_address(&self, _: IpAddr) -> Result<Option<ClusterPod>, PodDirectoryError> {
        Ok(None)
    }

    fn pod_by_name(&self, _: &Namespace, _: &str) -> Result<Option<PodSnapshot>, PodDirectoryError> {
        Ok(self.pod.lock().clone())
    }

    fn watch_pod(&self, _: &Namespace, _: &str) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn is_node_address(&self, address: IpAddr) -> Result<bool, PodDirectoryError> {
        Ok(address == IpAddr::from([192, 0, 2, 1]))
    }

    fn is_current(&self) -> bool {
        !self.is_cut_off.load(Ordering::Relaxed)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_the_api_server_sends_pods_away_only_while_another_node_has_it() {
    let [own, other] = [(); 2].map(|()| Arc::new(FakePodDirectory::default()));
    let environment = |directory: &Arc<FakePodDirectory>, config: &Config| NodeEnvironment {
        pod_directory: Some(directory.clone()),
        ..NodeEnvironment::real(config)
    };
    let settings = "[node]\ncluster = 'eu-a'\n[lease]\nttl = '60s'\n";
    let region = TestRegistryRegion::start_with_environment("eu", settings, |config| environment(&own, config)).await;
    let request = admin::CreateNodeTokenRequest { ttl_seconds: 60 };
    let token = region.connect_as_operator().await.create_node_token(request).await;
    let token = NodeJoinCredential::Token(token.unwrap().into_inner().token);
    let (dir, stop) = (tempfile::tempdir().unwrap(), Shutdown::default());
    let config = build_config(&dir.path().join("second"), "");
    let second = registry::start_on(environment(&other, &config), config, Some(token), stop.clone());
    let second = Box::pin(second).await.unwrap();

    let token = region.create_join_token("shop", "pay", 1).await;
    let channel = region
        .channel_with_svid(region.redeem_join_token(&token).await.unwrap())
        .await;
    let attach = async |is_pod: bool| {
        let pod = is_pod.then(|| pb::OwnPod {
            name: "pay-1".to_owned(),
            address: "127.0.0.1".to_owned(),
        });
        let workload = pb::Workload {
            pod,
            ..build_workload("pay-1")
        };
        let mut agent = TestAgent::attach(channel.clone(), pb::agent_message::Kind::Attach(workload)).await?;
        agent.next().await?;
        // A pod's second reply is its state, unless the node sends it away.
        match is_pod {
            true => agent.next().await.map(|_| agent),
            false => agent
                .send_and_receive(pb::agent_message::Kind::Heartbeat(Default::default()))
                .await
                .map(|_| agent),
        }
    };
    let mut agent = eventually("the pod attaches", async || attach(true).await.ok()).await;
    own.is_cut_off.store(true, Ordering::Relaxed);
    let ended = loop {
        if let Err(status) = agent.next().await {
            break status;
        }
    };
    assert_eq!(ended.code(), Code::Unavailable);
    assert!(ended.message().contains("cannot watch the cluster's pods"), "{ended}");
    eventually("other workloads stay", async || attach(false).await.ok()).await;

    other.is_cut_off.store(true, Ordering::Relaxed);
    eventually("no node is better", async || attach(true).await.ok()).await;
    stop.trigger();
    second.wait_until_stopped().await.unwrap();
    region.shutdown().await;
}

async fn start_in_cluster(directory: &Arc<FakePodDirectory>) -> TestRegistryRegion {
    let environment = |config: &Config| NodeEnvironment {
        pod_directory: Some(directory.clone()),
        ..env_with_fake_pods(config)
    };
    TestRegistryRegion::start_with_environment("eu", "[node]\ncluster = 'eu-a'\n[lease]\nttl = '300s'\n", environment)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_of_a_killed_sidecar_ends_when_its_pod_is_deleted() {
    let directory = Arc::new(FakePodDirectory::default());
    let version = pb::ObservedVersion::default();
    *directory.pod.lock() = Some(PodSnapshot {
        pod: ClusterPod {
            namespace: "shop".parse().unwrap(),
            name: "pay-1".to_owned(),
            service_account: "pay".parse().unwrap(),
            labels: mesh::model::Labels::default(),
            addresses: vec![[127, 0, 0, 1].into()],
            has_sidecar: true,
            is_terminating: false,
        },
        version,
        memberships: pb::PodMemberships {
            version: Some(version),
            services: Vec::new(),
        },
        open_ports: None,
    });
    let region = start_in_cluster(&directory).await;
    let id = WorkloadId::for_pod(&"eu-a".parse().unwrap(), &"shop".parse().unwrap(), "pay-1");
    let svid = issue_pod_svid(&region, build_pod_token("shop/pay/pay-1"), id.as_str()).await;
    let mut workload = build_workload(id.as_str());
    workload.pod = Some(pb::OwnPod {
        name: "pay-1".to_owned(),
        address: "127.0.0.1".to_owned(),
    });
    let channel = region.channel_with_svid(svid.unwrap()).await;
    let mut agent = TestAgent::attach(channel, pb::agent_message::Kind::Attach(workload))
        .await
        .unwrap();
    while !matches!(agent.next().await.unwrap(), pb::agent_reply::Kind::Pod(_)) {}
    drop(agent);
    let has_lease = || region.running.replica().state().workload(&id).is_some();
    assert!(has_lease());
    *directory.pod.lock() = None;
    directory.changes.send_replace(());
    eventually("the lease ends", async || (!has_lease()).then_some(())).await;
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_proxy_gets_no_certificate_for_the_address_of_a_node() {
    let region = start_in_cluster(&Arc::default()).await;
    let build_object = |group: &str, kind: &str, spec: Value| {
        let metadata = json!({"name": "db", "namespace": "shop"});
        json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec}).to_string()
    };
    let selector = json!({"selector": {"app": "db"}, "accounts": [], "ports": [{"port": 80}]});
    let entry = json!({"address": "192.0.2.1", "labels": {"app": "db"}});
    let objects = vec![
        build_object("isthmus.dev", "ServiceSelector", selector),
        build_object("networking.istio.io", "WorkloadEntry", entry),
        build_object("isthmus.dev", "ServiceExport", json!({})),
    ];
    let request = admin::ApplyRequest {
        objects,
        ..admin::ApplyRequest::default()
    };
    region.connect_as_operator().await.apply(request).await.unwrap();
    eventually("the address is the reason", async || {
        let token = build_pod_token("isthmus-system/shared-proxy/s-1");
        let status = issue_svid_for_pod(&region, token, "", "shop/db@192.0.2.1@1")
            .await
            .unwrap_err();
        status.message().contains("a node, pod or Service").then_some(())
    })
    .await;
    region.shutdown().await;
}
