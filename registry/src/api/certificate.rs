//! `isthmus.registry.v1.Certificates`: issues an SVID in exchange for a token or a valid SVID. A token yields only the
//! identity that it was created for (a shared proxy's token, also that of an endpoint that it may serve), and a renewal
//! only the presented identity. The CSR supplies nothing but the key.

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use mesh::{
    identity::{JoinToken, SpiffeId, SystemRole, TokenKind, TokenSecret, jwt::OIDC_TOKEN_PREFIX, system},
    model::{Namespace, Timestamp, WorkloadId},
    net::grpc::GrpcCaller,
    runtime::clock,
};
use prost::Message;
use proto::registry::v1 as pb;
use sha2::{Digest, Sha256};
use tracing::info;

use super::{
    oidc,
    rejoin::{ReturningMachine, is_certificate_chain},
};
use crate::{
    api::fields::{invalid_field, parse_optional},
    discovery::direct::FrontedAddress,
    error::RegistryApiError,
    identity::authority::{
        CertificateSubject, IssuingCa, OPERATOR_LIFETIME,
        attest::{self, AttestationProof},
        pods::{PodAuthError, PodIdentity, is_pod_token},
    },
    node::context::{ApiResult, NodeContext},
    registration::RegistrationError,
    store::{
        catalog::{
            CatalogCommand, CatalogState, CommandRejection, CommandReply, LONG_ACCOUNTS_LEVEL, REPEATED_JOIN_LEVEL,
            TokenDigest, TokenGrant,
        },
        raft::propose::ProposeError,
    },
};

/// Far more than a CSR with one key needs.
const CSR_BYTES_MAX: usize = 16 * 1024;

/// A Kubernetes viewer's certificate cannot be revoked with the RBAC binding, so it lasts only one working day.
const VIEWER_LIFETIME: Duration = Duration::from_secs(12 * 3_600);

/// The SPIFFE ID and the optional workload or operator name of a certificate.
type NamedIdentity = (SpiffeId, Option<Arc<str>>);

pub(crate) struct CertificateApi(pub(crate) Arc<NodeContext>);

impl CertificateApi {
    pub(super) async fn handle_issue(
        &self,
        caller: Option<GrpcCaller>,
        start: Option<Timestamp>,
        expiry: Option<Timestamp>,
        request: pb::IssueRequest,
    ) -> ApiResult<pb::IssueReply> {
        if request.csr.is_empty() || request.csr.len() > CSR_BYTES_MAX {
            return Err(invalid_field("csr", "is missing or longer than 16 KiB"));
        }
        let workload: Option<WorkloadId> = parse_optional("workload_id", &request.workload_id)?;
        let context = &self.0;
        let (now, mut operator_lifetime) = (clock::wall(), OPERATOR_LIFETIME);
        let from = caller.as_ref().map(|it| it.address.ip().to_string());
        let (from, mut oidc_grant) = (from.unwrap_or_default(), None);
        let (id, name) = if request.join_token.is_empty() {
            let renewed = self.renewal_identity(caller, workload)?;
            oidc::check_self_renewal(context, &renewed.0, start.unwrap_or_default())?;
            // An operator's access must end, so a renewal may change the key but not the expiry.
            operator_lifetime = remaining_certificate_lifetime(expiry, now)?;
            context.metrics.issued_by_svid.increment(1);
            renewed
        } else if is_certificate_chain(&request.join_token) {
            let machine = ReturningMachine::verify(context, &request.join_token, &request.csr)?;
            if !machine.is_proxy_or_gateway(context.pods.is_some()) {
                return Err(token_error(
                    "only a proxy or gateway outside Kubernetes can rejoin with its key",
                ));
            }
            machine.admit(context, &from).await?;
            context.metrics.issued_by_svid.increment(1);
            (machine.id, machine.name)
        } else if let Some(token) = request.join_token.strip_prefix(OIDC_TOKEN_PREFIX) {
            let (id, grant) = oidc::admit_machine(context, token, workload.as_ref()).await?;
            oidc_grant = Some(grant);
            context.metrics.issued_by_token.increment(1);
            let name = context.replica.state().system_certificate_name(&id);
            (id, name.or(workload.map(|it| it.as_str().into())))
        } else if is_pod_token(&request.join_token) {
            let of_pod = self.pod_identity(&request.join_token, &request.pod, workload).await?;
            if system::parse_system_role(&of_pod.0) == Some(SystemRole::OperatorRead) {
                operator_lifetime = VIEWER_LIFETIME;
            }
            context.metrics.issued_by_token.increment(1);
            of_pod
        } else {
            let is_workload = |grant: &TokenGrant| matches!(grant, TokenGrant::Workload { .. });
            let digest = compute_token_digest(&request.join_token)?;
            self.check_token_holder(digest, workload.as_ref())?;
            let grant = redeem_token(context, digest, &request, is_workload).await?;
            let id = attest::approve_identity(AttestationProof::Token(&grant), &context.trust_domain)?.id;
            context.metrics.issued_by_token.increment(1);
            // Operator names are assigned by whoever adds the operator, not by the requester.
            let name = workload.filter(|_| system::parse_system_role(&id).is_none());
            let name = name.map(|name| Arc::<str>::from(name.as_str()));
            let name = name.or_else(|| context.replica.state().system_certificate_name(&id));
            (id, name)
        };
        let lifetime = if system::parse_system_role(&id).is_some_and(SystemRole::is_operator) {
            operator_lifetime
        } else {
            context.certificate_lifetime(&id)
        };
        let subject = CertificateSubject::new(&id, name.as_deref());
        let reply = sign_csr(&context.replica.state(), &request.csr, subject, lifetime, now)?;
        info!(%id, ?name, not_after = reply.not_after_ms, "certificate issued");
        oidc::record_renewal(context, &id, name.as_deref(), Timestamp(reply.not_after_ms)).await?;
        if let Some(grant) = oidc_grant {
            let (binding, subject) = (grant.name, grant.claims.text(&["sub"]));
            info!(target: "audit", %id, name = name.as_deref(), binding, subject, from, "joined with a platform's token");
        }
        Ok(reply)
    }

    /// Fails early for a revoked holder or an expired CA, so that retries do not use up the token. Signing checks again.
    fn check_token_holder(&self, digest: TokenDigest, workload: Option<&WorkloadId>) -> ApiResult<()> {
        let state = self.0.replica.state();
        let Some(TokenGrant::Workload {
            namespace,
            service_account,
        }) = state.token(&digest).map(|token| &token.grant)
        else {
            return Ok(());
        };
        let id = self.0.trust_domain.workload_id(namespace, service_account);
        load_issuing_ca(&state)?.check_not_expired(&id, clock::wall())?;
        check_token_usable(&state, &id, workload)
    }

    /// Returns the identity and name for a renewal, both unchanged. An unnamed certificate from an older release may
    /// adopt the name of a known workload.
    fn renewal_identity(&self, caller: Option<GrpcCaller>, workload: Option<WorkloadId>) -> ApiResult<NamedIdentity> {
        let (id, name) = caller.map_or((None, None), |caller| (caller.id, caller.name));
        let needs = "a join token, or a valid certificate of this region";
        let Some(shown) = id.as_ref().filter(|id| id.workload().is_some()) else {
            return Err(RegistryApiError::NotAllowed { caller: id, needs });
        };
        let id = attest::approve_identity(AttestationProof::Svid(shown), &self.0.trust_domain)?.id;
        // Only workloads may request a name for their certificate; gateways and operators may not.
        let workload = workload.filter(|_| system::parse_system_role(&id).is_none());
        let Some(workload) = workload.filter(|workload| name.as_deref() != Some(workload.as_str())) else {
            return Ok((id, name));
        };
        let state = self.0.replica.state();
        let is_free = self.0.config.limits.unnamed_workloads || !state.enforces_accounts();
        if name.is_none() && (is_free || state.is_legacy_workload(&workload, &id)) {
            return Ok((id, Some(workload.as_str().into())));
        }
        Err(RegistrationError::name_mismatch(&id, &workload, name.as_deref()).into())
    }

    /// Derives the identity and name from a pod's service account token. A pod gets only its own workload ID; only a
    /// shared proxy may request another pod's.
    async fn pod_identity(&self, token: &str, pod: &str, workload: Option<WorkloadId>) -> ApiResult<NamedIdentity> {
        let mut holder = review_pod_token(&self.0, token).await?;
        if !pod.is_empty() {
            holder = delegated_pod_identity(&self.0, &holder, pod).await?;
        } else if holder.is_shared_proxy() {
            let id = self
                .0
                .trust_domain
                .workload_id(&holder.namespace, &holder.service_account);
            return Ok((id, None));
        }
        // Other proofs of such an account cannot be stored below this level.
        let (needs, level) = (LONG_ACCOUNTS_LEVEL, self.0.replica.state().level());
        if level < needs && !holder.service_account.is_label() {
            return Err(ProposeError::Level { needs, level }.into());
        }
        let id = attest::approve_identity(AttestationProof::Token(&holder.grant()), &self.0.trust_domain)?.id;
        match system::parse_system_role(&id) {
            // Registry nodes get their certificates by joining the region, not through this call.
            Some(SystemRole::Registry) => {
                let text = "is for a registry node, which gets its certificate when it joins";
                return Err(token_error(text));
            }
            Some(SystemRole::Controller) => return Ok((id, Some(system::CONTROLLER_HOST.into()))),
            Some(_) => {
                let name = self.0.replica.state().system_certificate_name(&id);
                return Ok((id, name));
            }
            None => {}
        }
        let (cluster, namespace) = (&self.0.config.node.cluster, &holder.namespace);
        let own = holder.pod.map(|pod| WorkloadId::for_pod(cluster, namespace, &pod));
        if let (Some(own), Some(workload)) = (&own, workload)
            && *own != workload
        {
            let text = format!("belongs to workload {own}, not {workload}; both must be in cluster {cluster}");
            return Err(token_error(text));
        }
        Ok((id, own.map(|own| own.as_str().into())))
    }
}

/// Fails if the certificate that a token for `id` would yield is revoked.
pub(super) fn check_token_usable(state: &CatalogState, id: &SpiffeId, workload: Option<&WorkloadId>) -> ApiResult<()> {
    let name = state.system_certificate_name(id);
    check_not_revoked(state, id, name.as_deref().or(workload.map(WorkloadId::as_str)))
}

pub(super) fn check_not_revoked(state: &CatalogState, id: &SpiffeId, name: Option<&str>) -> ApiResult<()> {
    let found = state.find_revocation(id, name);
    found.map_or(Ok(()), |found| Err(RegistryApiError::Revoked(found.subject())))
}

pub(super) fn token_error(reason: impl ToString) -> RegistryApiError {
    RegistryApiError::Token(reason.to_string())
}

/// How long the client's certificate is still valid, up to [`OPERATOR_LIFETIME`]. Fails when it expired after the connection was opened.
pub(super) fn remaining_certificate_lifetime(expiry: Option<Timestamp>, now: Timestamp) -> ApiResult<Duration> {
    match expiry {
        Some(expiry) if expiry > now => Ok(expiry.since(now).min(OPERATOR_LIFETIME)),
        _ => Err(RegistryApiError::NotAllowed {
            caller: None,
            needs: "a certificate that has not expired",
        }),
    }
}

/// Asks Kubernetes which pod and service account a token belongs to.
pub(super) async fn review_pod_token(context: &NodeContext, token: &str) -> ApiResult<PodIdentity> {
    let text = "is a pod token, but this registry does not run in Kubernetes; create one with `isthmus token`";
    let pods = context.pods.as_ref().ok_or_else(|| token_error(text))?;
    Ok(pods.whose(token).await?)
}

/// Returns the identity under which a shared proxy acts for a pod without a sidecar, or for an endpoint that is not a pod.
async fn delegated_pod_identity(context: &NodeContext, proxy: &PodIdentity, pod: &str) -> ApiResult<PodIdentity> {
    if !proxy.is_shared_proxy() {
        let account = &proxy.service_account;
        let text = format!("belongs to {account}, which cannot get a certificate for pod {pod}");
        return Err(token_error(text));
    }
    let own = context
        .trust_domain
        .workload_id(&proxy.namespace, &proxy.service_account);
    check_not_revoked(&context.replica.state(), &own, None)?;
    let named = pod.split_once('/');
    let named = named.and_then(|(namespace, name)| Some((namespace.parse::<Namespace>().ok()?, name)));
    let named = named.filter(|(namespace, _)| namespace.as_str() != system::NAMESPACE);
    let (Some((namespace, name)), Some(pods)) = (named, context.pods.as_ref()) else {
        return Err(invalid_field("pod", "is not NAMESPACE/NAME of an application's pod"));
    };
    let mut holder = match FrontedAddress::parse(&namespace, name) {
        Some(fronted) => fronted_address_identity(context, &fronted)?,
        None => pods.bare(&namespace, name).await?,
    };
    // Make the workload ID unique per shared proxy and pod instance, and distinct from the ID that a sidecar would use.
    let ids = proxy.pod.as_ref().zip(holder.pod);
    holder.pod = ids.map(|(proxy, pod)| format!("{name}/{proxy}/{pod}"));
    Ok(holder)
}

/// An endpoint that is not a pod gets the account that is named after its service, which may serve it without a grant.
fn fronted_address_identity(context: &NodeContext, fronted: &FrontedAddress<'_>) -> ApiResult<PodIdentity> {
    let (service, address) = (&fronted.service, fronted.address);
    let refused = |reason: &str| token_error(format!("is for {address} in service {service}, but {reason}"));
    let checked = fronted.check(&context.replica.state(), &context.config.node.cluster);
    checked.map_err(refused)?;
    // The shared proxy may reach every namespace, so it must not lead around a NetworkPolicy.
    let directory = context.pod_directory.as_ref();
    let directory = directory.ok_or_else(|| refused("the registry does not know the cluster's addresses"))?;
    let pod = directory.pod_by_address(address);
    let is_taken = pod.and_then(|pod| {
        Ok(pod.is_some() || directory.is_cluster_ip(address)? || directory.is_node_address(address)?)
    });
    if is_taken.map_err(|error| PodAuthError::Away(error.to_string()))? {
        return Err(refused("a node, pod or Service of the cluster has that address"));
    }
    let account = service.name().parse();
    Ok(PodIdentity {
        namespace: service.namespace().clone(),
        service_account: account.map_err(|_| refused("no service account can have that name"))?,
        pod: Some(fronted.version.to_owned()),
    })
}

/// Consumes one use of a token and returns its grant. Unknown tokens are rejected without a Raft proposal, so that
/// unauthenticated floods cannot reach the log. A token of the wrong kind is not consumed. Neither is a second
/// use, if a client repeats its `request` because it got no response.
pub(super) async fn redeem_token(
    context: &NodeContext,
    digest: TokenDigest,
    request: &impl Message,
    is_right_kind: fn(&TokenGrant) -> bool,
) -> ApiResult<TokenGrant> {
    // A request is longer than a secret, so no secret has this digest.
    let request = Sha256::digest(request.encode_to_vec()).into();
    let grant = |state: &CatalogState| Some(state.token(&digest).or(state.token(&request))?.grant.clone());
    let mut found = grant(&context.replica.state());
    if found.is_none() {
        // The token may have just been created through another node.
        context.replica.linearize().await?;
        found = grant(&context.replica.state());
    }
    let found = found.ok_or_else(|| CommandRejection::Token("unknown or already used".to_owned()))?;
    if !is_right_kind(&found) {
        let text = "is the wrong kind of token; workloads, peers and nodes each have their own";
        return Err(token_error(text));
    }
    let command = match context.replica.state().level() >= REPEATED_JOIN_LEVEL {
        true => CatalogCommand::RedeemTokenFor { digest, request },
        false => CatalogCommand::RedeemToken { digest, region: None },
    };
    match context.propose(command).await?.reply {
        CommandReply::Granted(grant) => Ok(grant),
        _ => Err(RegistryApiError::Unexpected),
    }
}

/// The digest of an encoded token or of its bare secret.
pub(crate) fn compute_token_digest(token: &str) -> ApiResult<TokenDigest> {
    if token.contains('.') {
        let token = JoinToken::decode(token, TokenKind::Workload).map_err(token_error)?;
        return Ok(token.secret.digest());
    }
    compute_secret_digest(token)
}

/// The digest of a secret in base64url.
pub(crate) fn compute_secret_digest(secret: &str) -> ApiResult<TokenDigest> {
    let bytes = URL_SAFE_NO_PAD.decode(secret);
    let bytes = bytes.map_err(|_| token_error("is not a token; copy all of it"))?;
    Ok(TokenSecret::from_bytes(&bytes).map_err(token_error)?.digest())
}

/// Signs `csr` with the region's CA. Returns the chain with the trust bundles.
pub(super) fn sign_csr(
    state: &CatalogState,
    csr: &[u8],
    subject: CertificateSubject<'_>,
    lifetime: Duration,
    now: Timestamp,
) -> ApiResult<pb::IssueReply> {
    check_not_revoked(state, subject.id, subject.name)?;
    let authority = load_issuing_ca(state)?;
    let chain = authority.issue_for(csr, subject, lifetime, now)?;
    Ok(pb::IssueReply {
        chain: chain.into_iter().map(Into::into).collect(),
        bundles: list_trust_bundles(state),
        spiffe_id: subject.id.to_string(),
        not_after_ms: now.plus(lifetime).min(authority.not_after_for(subject.id)).0,
    })
}

pub(super) fn load_issuing_ca(state: &CatalogState) -> ApiResult<IssuingCa> {
    let (Some(record), Some(bundle)) = (state.authority(), state.own_bundle()) else {
        return Err(RegistryApiError::Empty);
    };
    Ok(IssuingCa::from_record(record, bundle.trust_domain())?.anchored_in(bundle))
}

/// All trust bundles, the local one first.
pub(crate) fn list_trust_bundles(state: &CatalogState) -> Vec<pb::TrustBundle> {
    let own = state.own_bundle();
    let domain = own.map(|bundle| bundle.trust_domain());
    let others = state.bundles().filter(|bundle| domain != Some(bundle.trust_domain()));
    own.into_iter().chain(others).map(|it| (**it).clone().into()).collect()
}
