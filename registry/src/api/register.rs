//! `isthmus.registry.v1.Register`: passes an agent's stream to ingest, with the caller's identity and name.

use std::sync::Arc;

use futures_util::{StreamExt, stream::BoxStream};
use mesh::net::grpc::{CertificateExpiry, GrpcCaller};
use proto::registry::v1::{self as pb, register_server::Register};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::discovery::ingest::AgentStreams;

pub(crate) struct RegisterApi(pub(crate) Arc<AgentStreams>);

#[tonic::async_trait]
impl Register for RegisterApi {
    type AttachStream = BoxStream<'static, Result<pb::AgentReply, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let caller = GrpcCaller::from_request(&request).cloned();
        let expiry = CertificateExpiry::from_request(&request);
        let connection = request.extensions().get().cloned().unwrap_or_default();
        let replies = self.0.accept(caller, expiry, connection, request.into_inner())?;
        Ok(Response::new(ReceiverStream::new(replies).map(|reply| *reply).boxed()))
    }
}
