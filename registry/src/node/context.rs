//! The handles and state that a node's tasks and API handlers share. `app` builds it.

mod addresses;
mod drill_traffic;
mod lifetimes;
mod peer_queries;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

pub use addresses::Addresses;
use arc_swap::ArcSwap;
use mesh::{
    identity::{LocalIdentity, TrustDomain},
    model::{NodeId, OverrideId, Timestamp},
    runtime::{TaskSupervisor, WallClock},
    subscribe::ViewReader,
};
use parking_lot::Mutex;
use proto::admin::v1::{self as admin_pb, admin_client::AdminClient};
use tokio::sync::Semaphore;
use tonic::transport::Channel;

use crate::{
    config::{Config, JwtIssuerConfig},
    error::RegistryApiError,
    federation::{self, FederationHandle},
    identity::{authority::PodAuthenticator, pod_directory::PodDirectory},
    measurements::{
        drill_traffic::DrillTrafficStore, events::EventRecorder, health_cache::HealthCache, load::LoadStore,
        lockouts::LockoutTable, objectives::SloTracker, traffic::TrafficStore,
    },
    metrics::RegistryMetrics,
    node::history::HistoryMonitor,
    registration::{DuplicateIdDetector, LostClients},
    store::{
        catalog::{CatalogCommand, CommandReply},
        raft::{RaftReplica, propose::CommittedProposal, storage::FileSystem},
        watch::WatchHub,
    },
};

/// The result of an operation whose error is reported to an API client.
pub(crate) type ApiResult<T> = Result<T, RegistryApiError>;

/// Connections to the other nodes, by API address. A leaf lock.
pub(crate) type NodeConnections = Mutex<BTreeMap<String, AdminClient<Channel>>>;

/// The components and state shared across a registry node.
pub(crate) struct NodeContext {
    pub(crate) config: Config,
    pub(crate) jwt_issuer: Option<JwtIssuerConfig>,
    pub(crate) trust_domain: TrustDomain,
    pub(crate) node: NodeId,
    pub(crate) identity: LocalIdentity,
    pub(crate) replica: RaftReplica,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) views: ViewReader,
    pub(crate) federation: FederationHandle,
    pub(crate) history: Arc<HistoryMonitor>,
    pub(crate) metrics: RegistryMetrics,
    pub(crate) duplicate_ids: DuplicateIdDetector,
    pub(crate) lost_clients: Arc<LostClients>,
    pub(crate) traffic: TrafficStore,
    pub(crate) loads: LoadStore,
    pub(crate) lockouts: LockoutTable,
    /// The OpenID Connect issuers whose keys this node should fetch. A leaf lock.
    pub(crate) stale_issuers: Mutex<BTreeSet<String>>,
    pub(crate) drill_traffic: DrillTrafficStore,
    /// For collecting the `drill_traffic` of the other nodes.
    pub(crate) drill_connections: NodeConnections,
    pub(crate) objectives: SloTracker,
    pub(crate) events: EventRecorder,
    pub(crate) health_cache: HealthCache,
    /// The newest measurements of the drills that this node runs as the leader.
    pub(crate) live_drills: Mutex<BTreeMap<OverrideId, admin_pb::DrillMeasurements>>,
    pub(crate) tasks: TaskSupervisor,
    /// The replica's data directory.
    pub(crate) files: Arc<dyn FileSystem>,
    /// Verifies pod tokens; `None` outside Kubernetes.
    pub(crate) pods: Option<Arc<dyn PodAuthenticator>>,
    /// The cluster's pods and EndpointSlices; `None` outside Kubernetes.
    pub(crate) pod_directory: Option<Arc<dyn PodDirectory>>,
    /// Whether pods must attach elsewhere, because this node's `pod_directory` is stale and another node's is not.
    pub(crate) redirects_pods: tokio::sync::watch::Sender<bool>,
    /// Whether a proxy or peer of the region is too old to enforce revocations.
    pub(crate) has_outdated_verifiers: AtomicBool,
    /// The public zone as this node serves it. Empty if it serves none.
    pub(crate) public_dns: ArcSwap<admin_pb::PublicDnsStatus>,
    /// The listener addresses, set once they are bound.
    pub(crate) addresses: OnceLock<Addresses>,
    /// Limits concurrent `Diagnose` calls.
    pub(crate) diagnose_permits: Arc<Semaphore>,
}

impl NodeContext {
    /// The local region, as the interface that federation uses.
    pub(crate) fn local_region(&self) -> Arc<dyn federation::LocalRegion> {
        Arc::new(federation::RaftLocalRegion::new(self.replica.clone(), Vec::new()))
    }

    pub(crate) fn clock(&self) -> WallClock {
        self.replica.clock()
    }

    /// The current time on the node's wall clock.
    pub(crate) fn now(&self) -> Timestamp {
        self.clock().wall()
    }

    /// Proposes a command, turning a catalog rejection into an error.
    pub(crate) async fn propose(&self, command: CatalogCommand) -> ApiResult<CommittedProposal> {
        let committed = self.replica.propose(command).await?;
        match committed.reply {
            CommandReply::Refused(refusal) => Err(refusal.into()),
            _ => Ok(committed),
        }
    }

    /// Status of this node's watch subscribers.
    pub(crate) fn list_subscribers(&self) -> Vec<admin_pb::Subscriber> {
        let subscribers = self.hub.subscribers().list(self.now()).into_iter();
        let rows = subscribers.map(|subscriber| admin_pb::Subscriber {
            name: subscriber.name,
            version: subscriber.version,
            acknowledged_revision: subscriber.acknowledged.0,
            lag_ms: u64::try_from(subscriber.lag.as_millis()).unwrap_or(u64::MAX),
        });
        rows.collect()
    }
}
