//! The production Raft transport: one gRPC channel per node. A dial continues after its caller gives up, and redials
//! back off.

use std::{collections::BTreeMap, error::Error as _, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mesh::{
    identity::{ExpectedPeer, LocalIdentity, SystemRole},
    net::grpc::{self, ChannelTimeouts, ClientCredentials, MESSAGE_BYTES_MAX},
    runtime::{ExitPolicy, ExponentialBackoff, TaskSupervisor, clock},
};
use parking_lot::Mutex;
use proto::raft::v1::{Payload, raft_client::RaftClient};
use tokio::{sync::watch, time::Instant};
use tonic::{Status, transport::Channel};

use super::{
    transport::{RaftMethod, RaftTransport, RaftTransportError, TargetNode},
    type_config::flatten_error,
};

/// Connect timeout, covering DNS, TCP and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial and maximum redial backoff.
const REDIAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

type RaftGrpcClient = RaftClient<Channel>;

/// Sends Raft RPCs over one gRPC channel per node.
pub struct GrpcTransport {
    identity: LocalIdentity,
    tasks: TaskSupervisor,
    /// The connection to each node. This lock is never held across an await.
    table: Mutex<BTreeMap<u64, Arc<NodeConnection>>>,
}

/// The connection to one node at one address.
struct NodeConnection {
    address: String,
    state: watch::Sender<NodeConnectionState>,
    backoff: Mutex<ExponentialBackoff>,
}

#[derive(Clone)]
enum NodeConnectionState {
    Down { retry_at: Instant, reason: String },
    Dialling,
    Up(RaftGrpcClient),
}

impl GrpcTransport {
    /// Connects with `identity` and spawns dials on `tasks`.
    #[must_use]
    pub fn new(identity: LocalIdentity, tasks: TaskSupervisor) -> Self {
        Self {
            identity,
            tasks,
            table: Mutex::default(),
        }
    }

    /// The node's connection, replaced if its address has changed.
    fn connection(&self, to: TargetNode<'_>) -> Arc<NodeConnection> {
        let mut table = self.table.lock();
        if let Some(connection) = table.get(&to.id).filter(|connection| connection.address == to.address) {
            return Arc::clone(connection);
        }
        let connection = Arc::new(NodeConnection {
            address: to.address.to_owned(),
            state: watch::Sender::new(NodeConnectionState::Down {
                retry_at: clock::now(),
                reason: String::new(),
            }),
            backoff: Mutex::new(ExponentialBackoff::new(REDIAL.0, REDIAL.1)),
        });
        table.insert(to.id, Arc::clone(&connection));
        connection
    }
}

impl RaftTransport for GrpcTransport {
    fn call(
        &self,
        to: TargetNode<'_>,
        method: RaftMethod,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, RaftTransportError>> {
        let (connection, identity, tasks) = (self.connection(to), self.identity.clone(), self.tasks.clone());
        Box::pin(async move {
            let mut client = connection.client(identity, &tasks).await?;
            let request = Payload { body: request };
            let reply = match method {
                RaftMethod::Append => client.append_entries(request).await,
                RaftMethod::Vote => client.vote(request).await,
                RaftMethod::Install => client.install_snapshot(request).await,
                RaftMethod::Propose => client.propose(request).await,
                RaftMethod::ReadIndex => client.read_index(request).await,
            };
            Ok(reply
                .map_err(|status| grpc_to_transport_error(&status))?
                .into_inner()
                .body)
        })
    }

    fn retain(&self, is_member: &dyn Fn(u64) -> bool) {
        self.table.lock().retain(|id, _| is_member(*id));
    }
}

impl NodeConnection {
    async fn client(
        self: Arc<Self>,
        identity: LocalIdentity,
        tasks: &TaskSupervisor,
    ) -> Result<RaftGrpcClient, RaftTransportError> {
        let mut link = self.state.subscribe();
        let begin = self.state.send_if_modified(|link| match link {
            NodeConnectionState::Down { retry_at, .. } if *retry_at <= clock::now() => {
                *link = NodeConnectionState::Dialling;
                true
            }
            _ => false,
        });
        if begin {
            // Dial in a separate task, because the caller's timeout can be shorter than a handshake on a busy machine.
            tasks.spawn("raft-dial", ExitPolicy::Ignore, Arc::clone(&self).connect(identity));
        }
        let settled = link
            .wait_for(|link| !matches!(link, NodeConnectionState::Dialling))
            .await;
        match settled.as_deref() {
            Ok(NodeConnectionState::Up(client)) => Ok(client.clone()),
            Ok(NodeConnectionState::Down { reason, .. }) => Err(RaftTransportError::NotSent(reason.clone())),
            Ok(NodeConnectionState::Dialling) | Err(_) => Err(RaftTransportError::NotSent("stopped".to_owned())),
        }
    }

    /// Dials once. On failure, callers get its error until the next attempt is due.
    async fn connect(self: Arc<Self>, identity: LocalIdentity) {
        let expect = ExpectedPeer::System(SystemRole::Registry, identity.trust_domain());
        let timeouts = ChannelTimeouts {
            connect: CONNECT_TIMEOUT,
            call: None, // each call sets its own timeout
        };
        match grpc::dial_grpc(&self.address, &ClientCredentials::from(identity), &expect, timeouts).await {
            Ok(channel) => {
                let client = RaftClient::new(channel)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX);
                self.state.send_replace(NodeConnectionState::Up(client));
            }
            Err(error) => {
                let (reason, retry_at) = (error.to_string(), clock::now() + self.backoff.lock().next_wait());
                self.state.send_replace(NodeConnectionState::Down { retry_at, reason });
            }
        }
    }
}

fn grpc_to_transport_error(status: &Status) -> RaftTransportError {
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    match causes.find(|error| error.is::<tonic::ConnectError>()) {
        Some(error) => RaftTransportError::NotSent(flatten_error(error).to_string()),
        None => status.into(),
    }
}
