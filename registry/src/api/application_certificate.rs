//! `isthmus.registry.v1.ApplicationCertificates`: issues the marked SVID that a proxy hands to its application.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::{APPLICATION_UNIT, SpiffeId},
    model::Timestamp,
    net::grpc::{CertificateExpiry, CertificateStart, GrpcCaller},
    runtime::clock,
};
use proto::registry::v1::{self as pb, application_certificates_server::ApplicationCertificates};
use tonic::{Request, Response, Status};
use tracing::info;

use super::certificate::{remaining_certificate_lifetime, sign_csr};
use crate::{
    error::RegistryApiError,
    identity::authority::CertificateSubject,
    node::context::{ApiResult, NodeContext},
    store::{catalog::SPIFFE_LEVEL, raft::propose::ProposeError},
};

pub(crate) struct ApplicationCertificateApi(pub(crate) Arc<NodeContext>);

#[tonic::async_trait]
impl ApplicationCertificates for ApplicationCertificateApi {
    async fn issue(&self, request: Request<pb::IssueRequest>) -> Result<Response<pb::IssueReply>, Status> {
        let reply = self
            .sign(&request)
            .inspect_err(|_| self.0.metrics.issue_refused.increment(1))?;
        self.0.metrics.issued_by_svid.increment(1);
        Ok(Response::new(reply))
    }
}

impl ApplicationCertificateApi {
    fn sign(&self, request: &Request<pb::IssueRequest>) -> ApiResult<pb::IssueReply> {
        let (state, now) = (self.0.replica.state(), clock::wall());
        // An older node does not know the mark, and would accept the certificate as the proxy's.
        let (needs, level) = (SPIFFE_LEVEL, state.level());
        if level < needs {
            return Err(ProposeError::Level { needs, level }.into());
        }
        let (id, name, lifetime_max) = authorize_application(&self.0, request, now)?;
        let (csr, lifetime) = (
            &request.get_ref().csr,
            self.0.certificate_lifetime(id).min(lifetime_max),
        );
        let mut subject = CertificateSubject::new(id, Some(name));
        subject.unit = Some(APPLICATION_UNIT);
        let reply = sign_csr(&state, csr, subject, lifetime, now)?;
        info!(%id, workload = name, not_after = reply.not_after_ms, "application certificate issued");
        Ok(reply)
    }
}

/// Returns the caller's SPIFFE ID and workload ID, and the longest lifetime of a credential for its application.
pub(super) fn authorize_application<'a, T>(
    context: &NodeContext,
    request: &'a Request<T>,
    now: Timestamp,
) -> ApiResult<(&'a SpiffeId, &'a str, Duration)> {
    let caller = GrpcCaller::from_request(request);
    let Some((id, name)) = caller.and_then(|caller| caller.id.as_ref().zip(caller.name.as_deref())) else {
        return Err(RegistryApiError::NotAllowed {
            caller: caller.and_then(|caller| caller.id.clone()),
            needs: "a certificate with a workload ID",
        });
    };
    let remaining = remaining_certificate_lifetime(CertificateExpiry::from_request(request), now)?;
    let start = request.extensions().get::<CertificateStart>().map(|start| start.0);
    super::oidc::check_application_certificate(&context.replica.state(), id, start.unwrap_or_default())?;
    // Where renewal needs a token, the application's access must not outlast its proxy's.
    let needs_token = super::oidc::check_self_renewal(context, id, start.unwrap_or_default()).is_err();
    Ok((id, name, if needs_token { remaining } else { Duration::MAX }))
}
