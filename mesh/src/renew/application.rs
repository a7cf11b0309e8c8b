//! Requests the SVIDs that a proxy hands to its application.

use proto::registry::v1::{self as pb, application_certificates_client::ApplicationCertificatesClient};
use tonic::{Code, Response, Status, transport::Channel};

use super::{call_any_node, error::CertIssueError};
use crate::{
    identity::{KeyRequest, LocalIdentity, Svid},
    net::nodes::RegistryNodes,
};

/// Generates a key and has it signed for the workload of `identity`. The caller must verify the result.
pub async fn request_application_svid(identity: &LocalIdentity, nodes: &RegistryNodes) -> Result<Svid, String> {
    let key = KeyRequest::generate().map_err(|error| error.to_string())?;
    let request = pb::IssueRequest {
        csr: key.der().to_vec().into(),
        ..pb::IssueRequest::default()
    };
    let issue = |channel: Channel| async move { ApplicationCertificatesClient::new(channel).issue(request).await };
    let reply = call_registry(identity, nodes, issue).await;
    let chain = reply.map_err(|status| status.message().to_owned())?.chain;
    key.complete(chain.iter().map(|der| der.to_vec()).collect())
        .map_err(|error| error.to_string())
}

/// Makes a call on any node. The error is `UNAVAILABLE`, unless the workload is refused or the node is too old.
pub async fn call_registry<R, F: Future<Output = Result<Response<R>, Status>>>(
    identity: &LocalIdentity,
    nodes: &RegistryNodes,
    call: impl Clone + FnOnce(Channel) -> F,
) -> Result<R, Status> {
    let credentials = identity.clone().into();
    let reply = Box::pin(call_any_node(nodes, &credentials, &identity.trust_domain(), call)).await;
    reply.map_err(|error| match &error {
        CertIssueError::Status(status) if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented) => {
            Status::new(status.code(), error.to_string())
        }
        _ => Status::unavailable(error.to_string()),
    })
}
