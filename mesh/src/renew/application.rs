//! Requests the SVID that a proxy hands to its application.

use proto::registry::v1::{self as pb, application_certificates_client::ApplicationCertificatesClient};
use tonic::transport::Channel;

use super::call_any_node;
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
    let credentials = identity.clone().into();
    let reply = Box::pin(call_any_node(nodes, &credentials, &identity.trust_domain(), issue)).await;
    let chain = reply.map_err(|error| error.to_string())?.chain;
    key.complete(chain.iter().map(|der| der.to_vec()).collect())
        .map_err(|error| error.to_string())
}
