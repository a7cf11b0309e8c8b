//! `isthmus.registry.v1.Register`: passes an agent's stream to ingest, with the caller's identity and name.

mod history;

use std::{future::ready, sync::Arc};

use futures_util::{StreamExt, stream::BoxStream};
use mesh::net::grpc::{CertificateExpiry, FINDS_QUORUM_HEADER, GrpcCaller};
use proto::registry::v1::{self as pb, register_server::Register};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::history::LeaseStreamGuard;
use crate::{discovery::ingest::AgentStreams, node::context::NodeContext};

pub(crate) struct RegisterApi(pub(crate) Arc<AgentStreams>, pub(crate) Arc<NodeContext>);

#[tonic::async_trait]
impl Register for RegisterApi {
    type AttachStream = BoxStream<'static, Result<pb::AgentReply, Status>>;

    async fn get_quorum(&self, _: Request<pb::QuorumRequest>) -> Result<Response<pb::QuorumStatus>, Status> {
        let has_quorum = self.0.has_quorum().await;
        Ok(Response::new(pb::QuorumStatus { has_quorum }))
    }

    async fn attach(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let caller = GrpcCaller::from_request(&request).cloned();
        let expiry = CertificateExpiry::from_request(&request);
        let connection = request.extensions().get().cloned().unwrap_or_default();
        let finds_quorum = request.metadata().contains_key(FINDS_QUORUM_HEADER);
        let (mut guard, metadata) = LeaseStreamGuard::admit(&self.1, caller.as_ref(), request.metadata()).await?;
        let replies = self
            .0
            .accept(caller, expiry, connection, finds_quorum, request.into_inner())?;
        let replies = ReceiverStream::new(replies).map(|reply| *reply);
        let replies = replies.take_while(move |reply| ready(reply.as_ref().map_or(true, |it| guard.may_send(it))));
        Ok(Response::from_parts(metadata, replies.boxed(), Default::default()))
    }
}
