//! `isthmus.registry.v1.Register`: passes an agent's stream to ingest, with the caller's identity and name.

use std::sync::Arc;

use mesh::net::grpc::{CertificateExpiry, GrpcCaller};
use proto::registry::v1::{self as pb, register_server::Register};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::discovery::ingest::AgentStreams;

pub(crate) struct RegisterApi(pub(crate) Arc<AgentStreams>);

#[tonic::async_trait]
impl Register for RegisterApi {
    type AttachStream = ReceiverStream<Result<pb::AgentReply, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let caller = GrpcCaller::from_request(&request).cloned();
        let expiry = CertificateExpiry::from_request(&request);
        let replies = self.0.accept(caller, expiry, request.into_inner())?;
        Ok(Response::new(ReceiverStream::new(replies)))
    }
}
