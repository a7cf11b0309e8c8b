//! Verifies an OpenID Connect token and finds its binding. Callers are anonymous, so errors name a claim but never the
//! value that a binding requires. Deterministic, no I/O.

use std::sync::Arc;

use mesh::{
    identity::{
        TrustDomain,
        jwt::{JwtError, KeySet, hash_to_base64url},
        jwt_svid::WORKLOAD_CLAIM,
    },
    model::{Timestamp, WorkloadId},
    rules::oidc::{OidcBinding, OidcIssuer, RequiredClaim},
};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use thiserror::Error;

use crate::store::catalog::CatalogState;

/// An ID token without a nonce is a bearer token, so it must be recent.
const UNBOUND_AGE_SECONDS_MAX: f64 = 300.0;

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum OidcError {
    #[error(transparent)]
    Invalid(JwtError),
    #[error("no key of OidcIssuer {0} verifies the token; `isthmus doctor` shows whether its keys can be fetched")]
    UnknownKey(String),
    #[error("claim {0} {1}")]
    Claim(String, String),
    #[error("the token matches the bindings {0}; narrow their claims, or log in with --binding")]
    Ambiguous(String),
    #[error(
        "this certificate can only be replaced with a platform's token, because of an OidcBinding's renewWithToken"
    )]
    TokenRequired,
}

impl OidcError {
    /// Whether a newer token or newer keys can help.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::UnknownKey(_) | Self::Invalid(JwtError::Expired | JwtError::Early)
        )
    }
}

fn claim_error(claim: &str, problem: impl Into<String>) -> OidcError {
    OidcError::Claim(claim.to_owned(), problem.into())
}

#[derive(Clone, Copy)]
pub(crate) enum OidcCaller<'a> {
    Machine {
        domain: &'a TrustDomain,
        workload: Option<&'a str>,
    },
    /// An empty `binding` stands for any.
    Person { csr: &'a [u8], binding: &'a str },
}

/// A verified token and its binding.
pub(crate) struct OidcGrant {
    pub(crate) name: String,
    pub(crate) binding: Arc<OidcBinding>,
    pub(crate) claims: VerifiedClaims,
}

pub(crate) fn verify_token(
    state: &CatalogState,
    token: &str,
    caller: OidcCaller<'_>,
    now: Timestamp,
) -> Result<OidcGrant, OidcError> {
    let url = KeySet::claimed_issuer(token).ok_or(OidcError::Invalid(JwtError::Malformed))?;
    let found = state
        .oidc_issuers()
        .iter()
        .find(|(_, it)| url.as_ref() == Some(&it.spec.url));
    let (issuer, record) = found.ok_or_else(|| claim_error("iss", "is not the URL of an OidcIssuer of this region"))?;
    let (keys, now) = (KeySet::parse(record.jwks.as_bytes()), now.0 as f64 / 1000.0);
    let claims = match keys.unwrap_or_default().verify(token, now) {
        Ok(claims) => VerifiedClaims(claims),
        // Without a key ID, a new key shows as a bad signature.
        Err(JwtError::UnknownKey | JwtError::Signature) => return Err(OidcError::UnknownKey(issuer.clone())),
        Err(error) => return Err(OidcError::Invalid(error)),
    };
    claims.check_purpose(&record.spec, caller, now)?;
    let (name, binding) = select_binding(state, issuer, &claims, caller)?;
    if let (OidcCaller::Machine { workload, .. }, Some(claim)) = (caller, &binding.name_claim) {
        let own = claims.text(claim).ok_or_else(|| claims.explain_mismatch(claim))?;
        if !WorkloadId::for_machine(&own).is_ok_and(|id| workload == Some(id.as_str())) {
            return Err(claim_error(
                &claim.join("."),
                format!("is {own:?}; workload.id must equal it"),
            ));
        }
    }
    Ok(OidcGrant { name, binding, claims })
}

/// Without a match, the error is that of the binding with the fewest unmet claims.
fn select_binding(
    state: &CatalogState,
    issuer: &str,
    claims: &VerifiedClaims,
    caller: OidcCaller<'_>,
) -> Result<(String, Arc<OidcBinding>), OidcError> {
    let candidates = || {
        let of_issuer = state
            .oidc_bindings()
            .iter()
            .filter(|(name, it)| it.issuer == issuer && !state.is_binding_suspended(name));
        of_issuer.filter(|(name, it)| match caller {
            OidcCaller::Machine { .. } => it.role.is_none(),
            OidcCaller::Person { binding, .. } => it.role.is_some() && (binding.is_empty() || binding == *name),
        })
    };
    let count_unmet = |binding: &OidcBinding| binding.claims.iter().filter(|it| !claims.meets(it)).count();
    let closest = candidates().min_by_key(|(_, it)| count_unmet(it));
    let (name, binding) = closest.ok_or_else(|| {
        claim_error(
            "iss",
            "has no OidcBinding for this request; apply one, or check --binding",
        )
    })?;
    if let Some(unmet) = binding.claims.iter().find(|it| !claims.meets(it)) {
        return Err(claims.explain_mismatch(&unmet.claim));
    }
    let matching: Vec<_> = candidates().filter(|(_, it)| count_unmet(it) == 0).collect();
    let effect = |it: &OidcBinding| OidcBinding {
        claims: Vec::new(),
        ..it.clone()
    };
    if matching.iter().any(|(_, it)| effect(it) != effect(binding)) {
        let names: Vec<_> = matching.iter().map(|(name, _)| name.as_str()).collect();
        return Err(OidcError::Ambiguous(names.join(", ")));
    }
    Ok((name.clone(), Arc::clone(binding)))
}

pub(crate) struct VerifiedClaims(Map<String, Value>);

impl VerifiedClaims {
    pub(crate) fn text(&self, claim: &[impl AsRef<str>]) -> Option<String> {
        format_scalar(self.find(claim)?)
    }

    /// Depends only on `iss` and `sub`, so that a new email address does not evade a revocation.
    pub(crate) fn operator_name(&self) -> String {
        let [issuer, subject] = ["iss", "sub"].map(|claim| self.text(&[claim]).unwrap_or_default());
        let digest = Sha256::digest(format!("{issuer} {subject}"));
        let hash: String = digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        let stem: String = subject.chars().filter(char::is_ascii_alphanumeric).take(24).collect();
        format!("oidc-{}-{hash}", stem.to_ascii_lowercase())
    }

    /// Checks that the token was made for this region and this kind of caller.
    fn check_purpose(&self, issuer: &OidcIssuer, caller: OidcCaller<'_>, now: f64) -> Result<(), OidcError> {
        // An application chooses its token's audience, and must not obtain a proxy's certificate with it.
        if self.0.contains_key(WORKLOAD_CLAIM) {
            return Err(claim_error(
                WORKLOAD_CLAIM,
                "marks an application's JWT-SVID, which registries refuse",
            ));
        }
        for claim in ["exp", "sub"] {
            self.text(&[claim])
                .filter(|it| !it.is_empty())
                .ok_or_else(|| claim_error(claim, "is missing"))?;
        }
        let audience = match caller {
            OidcCaller::Machine { domain, .. } => issuer.audience.clone().or_else(|| Some(format!("isthmus:{domain}"))),
            OidcCaller::Person { .. } => issuer.client_id.clone(),
        };
        let audience = audience.ok_or_else(|| claim_error("iss", "names an OidcIssuer without a clientId"))?;
        if !self.contains(&["aud"], &audience) {
            return Err(claim_error("aud", format!("does not contain {audience:?}")));
        }
        let OidcCaller::Person { csr, .. } = caller else {
            return match issuer.client_id.as_ref().is_some_and(|it| self.contains(&["aud"], it)) {
                true => Err(claim_error("aud", "contains the clientId, which is for people")),
                false => Ok(()),
            };
        };
        if self.0.get("azp").is_some_and(|client| *client != audience) {
            return Err(claim_error("azp", "names another client"));
        }
        let issued_at = self.0.get("iat").and_then(Value::as_f64).unwrap_or_default();
        match self.0.get("nonce") {
            Some(nonce) if *nonce == hash_to_base64url(csr) => Ok(()),
            Some(_) => Err(claim_error("nonce", "is for another key")),
            None if !issuer.device_flow => Err(claim_error("nonce", "is missing, and deviceFlow is off")),
            None if now - issued_at > UNBOUND_AGE_SECONDS_MAX => Err(claim_error("iat", "is too long ago")),
            None => Ok(()),
        }
    }

    fn find(&self, claim: &[impl AsRef<str>]) -> Option<&Value> {
        let mut keys = claim.iter().map(AsRef::as_ref);
        let outermost = self.0.get(keys.next()?)?;
        keys.try_fold(outermost, |value, key| value.get(key))
    }

    fn contains(&self, claim: &[impl AsRef<str>], expected: &str) -> bool {
        let is_expected = |value: &Value| format_scalar(value).is_some_and(|it| it == expected);
        match self.find(claim) {
            Some(Value::Array(items)) => items.iter().any(is_expected),
            other => other.is_some_and(is_expected),
        }
    }

    fn is_unverified_email(&self, claim: &[String]) -> bool {
        claim == ["email"] && !self.contains(&["email_verified"], "true")
    }

    fn meets(&self, required: &RequiredClaim) -> bool {
        self.contains(&required.claim, &required.value) && !self.is_unverified_email(&required.claim)
    }

    fn explain_mismatch(&self, claim: &[String]) -> OidcError {
        let name = claim.join(".");
        let problem = match self.find(claim) {
            Some(_) if self.is_unverified_email(claim) => "counts only with email_verified",
            Some(_) => "has no value that an OidcBinding accepts",
            None if self.find(&["_claim_names", &name]).is_some() => {
                "was left out by the provider, as Entra ID does above 200 groups; bind to an application role"
            }
            None => &format!("is missing; the token has {:?}", Vec::from_iter(self.0.keys())),
        };
        claim_error(&name, problem)
    }
}

fn format_scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
