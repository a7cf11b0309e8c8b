//! The gRPC service `isthmus.registry.v1.Certificates`.

use std::sync::Arc;

use mesh::net::grpc::{CertificateExpiry, CertificateStart, GrpcCaller};
use proto::registry::v1::{self as pb, certificates_server::Certificates};
use tonic::{Request, Response, Status};

use super::{admin::AdminHandler, certificate::CertificateApi, oidc::find_login_options};
use crate::{error::RegistryApiError, identity::authority::oidc::OidcError};

#[tonic::async_trait]
impl Certificates for CertificateApi {
    async fn issue(&self, request: Request<pb::IssueRequest>) -> Result<Response<pb::IssueReply>, Status> {
        let caller = GrpcCaller::from_request(&request).cloned();
        let start = request.extensions().get().map(|CertificateStart(at)| *at);
        let expiry = CertificateExpiry::from_request(&request);
        let answer = self.handle_issue(caller, start, expiry, request.into_inner()).await;
        // Asking for a token is a normal step of such a renewal.
        if !matches!(answer, Ok(_) | Err(RegistryApiError::Oidc(OidcError::TokenRequired))) {
            self.0.metrics.issue_refused.increment(1);
        }
        Ok(Response::new(answer?))
    }

    async fn get_login_options(
        &self,
        request: Request<pb::LoginOptionsRequest>,
    ) -> Result<Response<pb::LoginOptions>, Status> {
        Ok(find_login_options(&self.0.replica.state(), &request.get_ref().issuer)?.into())
    }

    async fn login(&self, request: Request<pb::LoginRequest>) -> Result<Response<pb::IssueReply>, Status> {
        let from = GrpcCaller::from_request(&request).map(|it| it.address.ip().to_string());
        let handler = AdminHandler::new(Arc::clone(&self.0));
        let reply = handler.log_in(request.into_inner(), from).await;
        Ok(reply.inspect_err(|_| self.0.metrics.issue_refused.increment(1))?.into())
    }
}
