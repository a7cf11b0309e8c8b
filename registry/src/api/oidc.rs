//! Admits machines and people by their OpenID Connect tokens.

use std::time::Duration;

use mesh::{
    identity::{RevocationId, SpiffeId, system},
    model::{Timestamp, WorkloadId},
    runtime::clock,
};
use proto::registry::v1 as pb;

use super::fields::invalid_field;
use crate::{
    error::RegistryApiError,
    identity::authority::{
        attest::{AttestationProof, approve_identity},
        oidc::{OidcCaller, OidcError, OidcGrant, verify_token},
    },
    node::context::{ApiResult, NodeContext},
    store::{
        catalog::{
            CatalogState, REMOVALS_LEVEL, RevocationChange, TokenGrant, WorkloadAccount, cutoff::CredentialCutoff,
        },
        raft::propose::ProposeError,
    },
};

/// Long enough for the next fetch, and shorter than a proxy's timeout.
const KEY_WAIT: Duration = Duration::from_secs(4);
const KEY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A certificate is valid from this long before it is issued.
const BACKDATING_MS: i64 = 60_000;

/// Verifies a token. If its key is unknown, requests a fetch and waits for it.
pub(super) async fn authenticate(context: &NodeContext, token: &str, caller: OidcCaller<'_>) -> ApiResult<OidcGrant> {
    // A node that is cut off could have missed the removal of a binding.
    context.replica.linearize().await?;
    let state = context.replica.state();
    let issuer = match verify_token(&state, token, caller, context.now()) {
        Err(OidcError::UnknownKey(issuer)) => issuer,
        result => return Ok(result?),
    };
    context.stale_issuers.lock().insert(issuer.clone());
    let revision = |state: &CatalogState| state.oidc_issuers().get(&issuer).map(|it| it.revision);
    let deadline = clock::now() + KEY_WAIT;
    while clock::now() < deadline && revision(&context.replica.state()) == revision(&state) {
        tokio::time::sleep(KEY_CHECK_INTERVAL).await;
    }
    Ok(verify_token(&context.replica.state(), token, caller, context.now())?)
}

pub(super) async fn admit_machine(
    context: &NodeContext,
    token: &str,
    workload: Option<&WorkloadId>,
) -> ApiResult<(SpiffeId, OidcGrant)> {
    let (domain, workload) = (&context.trust_domain, workload.map(WorkloadId::as_str));
    let grant = authenticate(context, token, OidcCaller::Machine { domain, workload }).await?;
    let account = TokenGrant::Workload {
        namespace: grant.binding.namespace.clone().ok_or(RegistryApiError::Unexpected)?,
        service_account: grant
            .binding
            .service_account
            .clone()
            .ok_or(RegistryApiError::Unexpected)?,
    };
    let id = approve_identity(AttestationProof::Token(&account), domain)?.id;
    if system::parse_system_role(&id).is_some() == workload.is_some() {
        return Err(invalid_field(
            "workload_id",
            format!("a proxy needs one and a gateway has none; the token is for {id}"),
        ));
    }
    Ok((id, grant))
}

/// Fails if only a token can replace this certificate.
pub(super) fn check_self_renewal(context: &NodeContext, id: &SpiffeId, not_before: Timestamp) -> Result<(), OidcError> {
    let account = id
        .workload()
        .map(|(namespace, name)| WorkloadAccount { namespace, name });
    match account.is_some_and(|it| context.replica.state().renewal_needs_token(&it, not_before)) {
        true => Err(OidcError::TokenRequired),
        false => Ok(()),
    }
}

/// Records when a new certificate expires if only a token can replace it, so that its holder's connections end with it.
pub(super) async fn record_renewal(
    context: &NodeContext,
    id: &SpiffeId,
    name: Option<&str>,
    not_after: Timestamp,
) -> ApiResult<()> {
    let state = context.replica.state();
    let Some(name) = name.filter(|_| state.level() >= REMOVALS_LEVEL) else {
        return Ok(());
    };

    let notice = RevocationId::lapse_notice(id, name);
    let not_before = Timestamp(context.now().0 - BACKDATING_MS);
    let due_at = check_self_renewal(context, id, not_before)
        .is_err()
        .then_some(not_after);
    if due_at == state.cutoff(CredentialCutoff::LapseDue(&notice)) && state.revocation(&notice).is_none() {
        return Ok(());
    }

    match context
        .replica
        .propose(RevocationChange::RecordRenewal { notice, due_at }.into())
        .await
    {
        // Renewals continue on a full disk. The notice then comes too early, and spares the new certificate.
        Ok(_) | Err(ProposeError::DiskFull { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Fails if a new certificate for the application would prolong access that has been ended.
pub(super) fn check_application_certificate(
    state: &CatalogState,
    id: &SpiffeId,
    not_before: Timestamp,
) -> Result<(), OidcError> {
    let account = id
        .workload()
        .map(|(namespace, name)| WorkloadAccount { namespace, name });
    match account.is_some_and(|it| state.has_lost_token_binding(&it, not_before)) {
        true => Err(OidcError::TokenRequired),
        false => Ok(()),
    }
}

pub(super) fn find_login_options(state: &CatalogState, asked: &str) -> ApiResult<pb::LoginOptions> {
    let offered = || {
        state
            .oidc_issuers()
            .iter()
            .filter(|(_, it)| it.spec.client_id.is_some())
    };
    let mut found = offered().filter(|(name, _)| asked.is_empty() || asked == *name);
    let (Some((_, record)), None) = (found.next(), found.next()) else {
        let names: Vec<_> = offered().map(|(name, _)| name).collect();
        return Err(invalid_field(
            "issuer",
            format!("must be an OidcIssuer with a clientId, which an administrator applies; this region has {names:?}"),
        ));
    };
    let issuer = record.spec.clone();
    Ok(pb::LoginOptions {
        url: issuer.url,
        client_id: issuer.client_id.unwrap_or_default(),
        scopes: issuer.scopes,
        ca_certificates: issuer.ca_certificates.unwrap_or_default(),
        device_flow: issuer.device_flow,
    })
}
