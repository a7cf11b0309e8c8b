//! Fetches the keys of OpenID Connect issuers and commits them, so that every node verifies tokens without the issuer.
//! The leader polls, and any node fetches after it has seen an unknown key.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use mesh::{identity::jwt::KeySet, net::oidc::OidcClient, rules::oidc::OidcIssuer, runtime::clock};
use proto::admin::v1::NodeFinding;
use tracing::warn;

use crate::{
    node::{context::NodeContext, environment::delayed_interval},
    store::catalog::{CatalogCommand, CatalogState, OidcIssuerRecord},
};

/// Limits the fetches that anonymous callers can cause.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Spares an issuer that is failing.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Bounds how long a withdrawn key stays trusted.
const POLL_INTERVAL: Duration = Duration::from_secs(300);
/// A key set with certificates has tens of kilobytes.
const JWKS_BYTES_MAX: usize = 256 * 1024;
/// Error texts can quote the remote server.
const ERROR_CHARS_MAX: usize = 512;

pub(crate) async fn poll_oidc_keys(context: Arc<NodeContext>) {
    let mut tick = delayed_interval(FETCH_INTERVAL_MIN);
    let mut timers = [POLL_INTERVAL, RETRY_INTERVAL].map(|interval| (interval, clock::now()));
    loop {
        tick.tick().await;
        let (is_leader, now) = (context.replica.position().is_leader, clock::now());
        let [is_poll_due, is_retry_due] = timers.each_mut().map(|(interval, due)| {
            let is_due = is_leader && now >= *due;
            *due = if is_due { now + *interval } else { *due };
            is_due
        });
        let (wanted, mut fetches) = (std::mem::take(&mut *context.stale_issuers.lock()), Vec::new());
        for (name, record) in context.replica.state().oidc_issuers() {
            let is_due = match record.error.is_empty() {
                true => is_poll_due || (is_leader && record.jwks.is_empty()),
                false => is_retry_due,
            };
            if record.spec.jwks.is_none() && (is_due || wanted.contains(name)) {
                fetches.push(Box::pin(refresh_keys(&context, name.clone(), Arc::clone(record))));
            }
        }
        join_all(fetches).await;
    }
}

/// A failed fetch keeps the stored keys, and one without news commits nothing.
async fn refresh_keys(context: &NodeContext, name: String, stored: Arc<OidcIssuerRecord>) {
    let (jwks, error) = match fetch_keys(&stored.spec).await {
        Ok(jwks) => (jwks, String::new()),
        Err(error) => (stored.jwks.clone(), error.chars().take(ERROR_CHARS_MAX).collect()),
    };
    if (&jwks, &error) == (&stored.jwks, &stored.error) {
        return;
    }
    if !error.is_empty() {
        warn!(
            issuer = name,
            ?error,
            "cannot fetch an issuer's keys; keeping the last ones"
        );
    }
    let command = CatalogCommand::PutOidcKeys {
        name: name.clone(),
        expected: stored.revision,
        jwks,
        error,
    };
    if let Err(error) = context.propose(command).await {
        warn!(issuer = name, %error, "cannot store an issuer's keys; retrying");
        context.stale_issuers.lock().insert(name);
    }
}

async fn fetch_keys(issuer: &OidcIssuer) -> Result<String, String> {
    let client = OidcClient::new(issuer.ca_certificates.as_deref().unwrap_or_default())?;
    let url = match &issuer.jwks_uri {
        Some(url) => url.clone(),
        None => client.discover(&issuer.url, "jwks_uri").await?,
    };
    let document = client.fetch(&url).await?;
    // An empty set is valid: it withdraws all keys.
    let jwks = Some(document.to_string()).filter(|it| document["keys"].is_array() && it.len() <= JWKS_BYTES_MAX);
    jwks.ok_or_else(|| format!("{url} did not return a JWK set of at most {JWKS_BYTES_MAX} bytes"))
}

pub(crate) fn list_oidc_findings(state: &CatalogState) -> Vec<NodeFinding> {
    let finding = |is_fault, seen, next: &str| NodeFinding {
        name: "oidc-issuer".to_owned(),
        is_fault,
        seen,
        next: next.to_owned(),
    };
    let mut findings = Vec::new();
    for (name, record) in state.oidc_issuers() {
        let (has_none, error) = (KeySet::parse(record.jwks.as_bytes()).is_none(), &record.error);
        let seen = match (has_none, error.is_empty()) {
            (false, true) => continue,
            (false, false) => format!("OidcIssuer {name} uses its last known keys: {error}"),
            (true, true) => format!("OidcIssuer {name} has no keys, so its tokens are refused"),
            (true, false) => format!("OidcIssuer {name} has no keys, so its tokens are refused: {error}"),
        };
        let next = "check its URL, spec.caCertificates and HTTPS_PROXY on the registry nodes, or set spec.jwks";
        findings.push(finding(has_none, seen, next));
    }
    for (name, binding) in state.oidc_bindings() {
        if !state.oidc_issuers().contains_key(&binding.issuer) {
            let seen = format!("OidcBinding {name} names the unknown OidcIssuer {:?}", binding.issuer);
            findings.push(finding(false, seen, "apply the issuer, or delete the binding"));
        } else if state.is_binding_suspended(name) {
            let seen = format!("OidcBinding {name} admits nobody, because its tenant or issuer was removed");
            findings.push(finding(
                false,
                seen,
                "delete the binding, or apply it again if it is still right",
            ));
        } else if let Some(issuer) = state.oidc_issuers().get(&binding.issuer)
            && let Some((seen, next)) = binding.check_shared_issuer(name, &issuer.spec)
        {
            findings.push(finding(false, seen, &next));
        }
    }
    findings
}
