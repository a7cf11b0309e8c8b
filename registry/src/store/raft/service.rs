//! The Raft gRPC service. Identifies the caller and dispatches the payload. `Join` needs no certificate and is
//! delegated to [`JoinHandler`].

use std::sync::Arc;

use futures_util::future::BoxFuture;
use mesh::{identity::LocalIdentity, net::grpc::GrpcCaller};
use proto::raft::v1::{JoinReply, JoinRequest, Payload, raft_server::Raft as RaftApi};
use tonic::{Request, Response, Status};

use super::{core::ReplicaCore, transport::RaftMethod};

/// Authorizes nodes that ask to join the region.
pub trait JoinHandler: Send + Sync + 'static {
    /// Exchanges a join token for a certificate and membership.
    fn join(&self, request: JoinRequest) -> BoxFuture<'_, Result<JoinReply, Status>>;
}

pub struct RaftGrpcService {
    pub(super) core: Arc<ReplicaCore>,
    pub(super) identity: LocalIdentity,
    pub(super) admit: Arc<dyn JoinHandler>,
}

impl RaftGrpcService {
    async fn dispatch(&self, method: RaftMethod, request: Request<Payload>) -> Result<Response<Payload>, Status> {
        let role = GrpcCaller::from_request(&request).and_then(|caller| caller.role(&self.identity.trust_domain()));
        let request = request.into_inner().body;
        let body = Box::pin(self.core.handle_rpc(method, role, &request)).await?;
        Ok(Response::new(Payload { body }))
    }
}

#[tonic::async_trait]
impl RaftApi for RaftGrpcService {
    async fn append_entries(&self, request: Request<Payload>) -> Result<Response<Payload>, Status> {
        self.dispatch(RaftMethod::Append, request).await
    }

    async fn vote(&self, request: Request<Payload>) -> Result<Response<Payload>, Status> {
        self.dispatch(RaftMethod::Vote, request).await
    }

    async fn install_snapshot(&self, request: Request<Payload>) -> Result<Response<Payload>, Status> {
        self.dispatch(RaftMethod::Install, request).await
    }

    async fn propose(&self, request: Request<Payload>) -> Result<Response<Payload>, Status> {
        self.dispatch(RaftMethod::Propose, request).await
    }

    async fn read_index(&self, request: Request<Payload>) -> Result<Response<Payload>, Status> {
        self.dispatch(RaftMethod::ReadIndex, request).await
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        self.admit.join(request.into_inner()).await.map(Response::new)
    }
}
