//! JWT authentication: finds a request's tokens, verifies each against its issuer's keys and passes claims to the
//! application as headers. Keys are fetched in the background, and the last good set is kept.

mod locate;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderValue, Method, Uri, header, request};
use mesh::{
    identity::jwt::{JwtError, KeySet},
    net::{
        fetch::{FetchError, fetch_document_through},
        service_dialer::ServiceDialer,
    },
    route::AuthServiceEgress,
    rules::access::{JwksSource, JwtClaims, JwtRequirement, JwtRule, header_names_collide},
    runtime::{ExitPolicy, ExponentialBackoff, TaskSupervisor, clock, handover::add_takeover_conditions},
};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tracing::{info, warn};

use crate::http::headers::remove_matching_headers;

/// Maximum JWTs per request, since each one costs a signature check.
const TOKENS_MAX: usize = 16;
/// How often an issuer's signing keys (JWKS) are refetched.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// Minimum delay before refetching after a failure or an unknown key ID.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Verifies JWTs, caching the keys of this workload's issuers.
pub(super) struct JwtAuthenticator {
    sets: Arc<Mutex<BTreeMap<JwksSource, Arc<JwksCacheEntry>>>>,
}

impl Default for JwtAuthenticator {
    fn default() -> Self {
        let authenticator = Self { sets: Arc::default() };
        let sets = Arc::clone(&authenticator.sets);
        add_takeover_conditions(move || {
            let sets = sets.lock();
            let missing = sets.iter().filter(|(_, slot)| slot.current.borrow().is_none());
            let describe = |source: &JwksSource| {
                let (JwksSource::Given(origin) | JwksSource::At(origin) | JwksSource::Discovered(origin)) = source;
                format!("the JWT keys of {origin}")
            };
            missing.map(|(source, _)| describe(source)).collect()
        });
        authenticator
    }
}

struct JwksCacheEntry {
    /// The issuer's signing keys; `None` until the first successful fetch.
    current: watch::Sender<Option<Arc<KeySet>>>,
    /// Notified when a token uses an unknown key.
    refresh_requested: Notify,
}

impl JwtAuthenticator {
    /// Starts caching keys for `issuers` and drops all other keys.
    pub(super) fn set_issuers(
        &self,
        issuers: &[JwtRule],
        egress: &Arc<ArcSwap<AuthServiceEgress>>,
        dialer: &ServiceDialer,
        tasks: &TaskSupervisor,
    ) {
        let mut sets = self.sets.lock();
        sets.retain(|keys, _| issuers.iter().any(|issuer| issuer.keys == *keys));
        for issuer in issuers {
            if sets.contains_key(&issuer.keys) {
                continue;
            }
            let inline = match &issuer.keys {
                JwksSource::Given(set) => Some(Arc::new(KeySet::parse(set.as_bytes()).unwrap_or_default())),
                JwksSource::At(_) | JwksSource::Discovered(_) => None,
            };
            let is_inline = inline.is_some();
            let slot = Arc::new(JwksCacheEntry {
                current: watch::Sender::new(inline),
                refresh_requested: Notify::new(),
            });
            if !is_inline {
                let refresh = refresh_keys(
                    Arc::downgrade(&slot),
                    issuer.keys.clone(),
                    issuer.timeout,
                    Arc::clone(egress),
                    dialer.clone(),
                );
                tasks.spawn_until_shutdown("inbound-keys", ExitPolicy::Ignore, refresh);
            }
            sets.insert(issuer.keys.clone(), slot);
        }
    }

    /// Verifies every token in a request, since the application may read any of them. Returns the first token's claims,
    /// or `None` if there is no token, which is left to authorization policies.
    ///
    /// Fails if no issuer accepts one of the tokens, or a required token is missing.
    pub(super) async fn authenticate(
        &self,
        issuers: &[JwtRule],
        head: &mut request::Parts,
    ) -> Result<Option<JwtClaims>, JwtError> {
        remove_output_headers(issuers, &mut head.headers);
        let is_preflight = head.method == Method::OPTIONS
            && head.headers.contains_key(header::ORIGIN)
            && head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
        if is_preflight {
            return Ok(None);
        }
        // Issuers may share a token location. One of them must accept the token.
        let mut results: BTreeMap<_, Result<(), JwtError>> = BTreeMap::new();
        let (mut accepted, mut ignored, mut is_missing) = (Vec::new(), Vec::new(), false);
        for issuer in issuers {
            let (before, is_required) = (accepted.len(), issuer.presence == JwtRequirement::Required);
            for place in &issuer.places {
                let tokens = locate::find_tokens(place, head);
                if tokens.len() > TOKENS_MAX {
                    return Err(JwtError::Malformed);
                }
                for (location, token) in tokens {
                    let known = results.get(&location).copied();
                    if known == Some(Ok(())) && !is_required {
                        continue;
                    }
                    match self.verify(issuer, &token).await {
                        Ok(claims) => {
                            results.insert(location, Ok(()));
                            accepted.push((issuer, place, claims, token));
                        }
                        Err(_) if known == Some(Ok(())) => {}
                        Err(error) if issuer.presence == JwtRequirement::Ignored => ignored.push((location, error)),
                        // An issuer mismatch is the least useful error, so keep the earlier one.
                        Err(JwtError::Issuer) if known.is_some() => {}
                        Err(error) => drop(results.insert(location, Err(error))),
                    }
                }
            }
            is_missing |= is_required && accepted.len() == before;
        }
        // If an issuer's tokens are set to be ignored, an invalid one is harmless alone. Next to a valid token it is
        // rejected, since the application could assume that both were verified.
        if !accepted.is_empty()
            && let Some((_, error)) = ignored.iter().find(|(location, _)| !results.contains_key(location))
        {
            return Err(*error);
        }
        results.into_values().collect::<Result<(), JwtError>>()?;
        if is_missing {
            return Err(JwtError::Missing);
        }
        // Iterate in reverse, so that the application and the policies see the claims of the same token.
        for (issuer, place, claims, token) in accepted.iter().rev() {
            if !issuer.is_forwarded {
                locate::remove_tokens(place, head);
            }
            write_claim_headers(issuer, claims, token, head);
        }
        Ok(accepted.into_iter().next().map(|(_, _, claims, _)| claims))
    }

    async fn verify(&self, issuer: &JwtRule, token: &str) -> Result<JwtClaims, JwtError> {
        let claimed = KeySet::claimed_issuer(token).ok_or(JwtError::Malformed)?;
        if issuer.name.is_some() && issuer.name.as_deref() != claimed.as_deref() {
            return Err(JwtError::Issuer);
        }
        let slot = self.sets.lock().get(&issuer.keys).cloned().ok_or(JwtError::NoKeys)?;
        let mut current = slot.current.subscribe();
        // The sender outlives this wait, so only the timeout can fail it.
        let result = tokio::time::timeout(issuer.timeout, current.wait_for(Option::is_some)).await;
        let keys = result.ok().and_then(|keys| keys.ok()?.clone());
        let keys = keys.ok_or(JwtError::NoKeys)?;
        let verified = keys.verify(token, clock::wall().0 as f64 / 1e3);
        if verified == Err(JwtError::UnknownKey) {
            slot.refresh_requested.notify_one();
        }
        let claims = JwtClaims::new(verified?).with_space_delimited(&issuer.spaced);
        let mut audiences = issuer.audiences.iter();
        if issuer.audiences.is_empty() || audiences.any(|audience| claims.has_audience(audience)) {
            Ok(claims)
        } else {
            Err(JwtError::Audience)
        }
    }
}

/// Refetches keys periodically until the cache entry is dropped.
async fn refresh_keys(
    slot: std::sync::Weak<JwksCacheEntry>,
    keys: JwksSource,
    timeout: Duration,
    egress: Arc<ArcSwap<AuthServiceEgress>>,
    dialer: ServiceDialer,
) {
    let mut backoff = ExponentialBackoff::new(Duration::from_millis(250), RETRY_INTERVAL);
    loop {
        let result = fetch_keys(&keys, timeout, &egress.load_full(), &dialer).await;
        let Some(slot) = slot.upgrade() else { return };
        let pause = match result {
            Ok(Some(set)) => {
                slot.current.send_replace(Some(Arc::new(set)));
                info!(?keys, "fetched JWT issuer keys");
                REFRESH_INTERVAL
            }
            Ok(None) => {
                warn!(
                    ?keys,
                    "JWT issuer publishes no supported key; keeping the last good keys"
                );
                RETRY_INTERVAL
            }
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                warn!(?keys, error, "cannot fetch JWT issuer keys; keeping the last good keys");
                RETRY_INTERVAL
            }
        };
        // Without keys, every token is refused.
        let pause = if slot.current.borrow().is_none() {
            backoff.next_wait()
        } else {
            pause
        };
        // Rate-limit refetches, however many tokens use unknown keys.
        tokio::time::sleep(RETRY_INTERVAL.min(pause)).await;
        tokio::select! {
            () = slot.refresh_requested.notified() => {}
            () = tokio::time::sleep(pause.saturating_sub(RETRY_INTERVAL)) => {}
        }
    }
}

async fn fetch_keys(
    keys: &JwksSource,
    timeout: Duration,
    egress: &AuthServiceEgress,
    dialer: &ServiceDialer,
) -> Result<Option<KeySet>, FetchError> {
    let check = |url: &Uri| {
        let checked = egress.check_key_url(keys, url, clock::wall());
        checked.map_err(|guardrail| FetchError::Denied(url.to_string(), Box::new(guardrail.clone())))
    };
    let address = match keys {
        JwksSource::Given(set) => return Ok(KeySet::parse(set.as_bytes())),
        JwksSource::At(address) => address.to_string(),
        JwksSource::Discovered(issuer) => {
            let discovery = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
            let discovery = fetch_document_through(dialer, &discovery, timeout, None, &check).await?;
            let discovery: Option<Value> = serde_json::from_slice(&discovery).ok();
            let Some(address) = discovery.as_ref().and_then(|discovery| discovery["jwks_uri"].as_str()) else {
                return Ok(None);
            };
            address.to_owned()
        }
    };
    let document = fetch_document_through(dialer, &address, timeout, None, &check).await?;
    Ok(KeySet::parse(&document))
}

/// Removes client-supplied copies of the headers that carry verified claims, including look-alike spellings.
pub(super) fn remove_output_headers(issuers: &[JwtRule], headers: &mut HeaderMap) {
    remove_matching_headers(headers, |name| {
        let mut outputs = issuers.iter().flat_map(|issuer| {
            let claims = issuer.claims_to.iter().map(|(name, _)| name);
            issuer.payload_to.iter().chain(claims)
        });
        outputs.any(|output| header_names_collide(output, name))
    });
}

/// Writes the headers that describe a verified token to the application.
fn write_claim_headers(issuer: &JwtRule, claims: &JwtClaims, token: &str, head: &mut request::Parts) {
    let payload = token.split('.').nth(1).map(str::as_bytes).map(HeaderValue::from_bytes);
    if let (Some(name), Some(Ok(payload))) = (&issuer.payload_to, payload) {
        head.headers.insert(name, payload);
    }
    for (name, claim) in &issuer.claims_to {
        let value = claims.nested_claim(claim).map(format_claim);
        if let Some(value) = value.and_then(|value| HeaderValue::from_bytes(value.as_bytes()).ok()) {
            head.headers.insert(name, value);
        }
    }
}

/// Returns a claim as a header value, encoded as Envoy does.
fn format_claim(claim: &Value) -> String {
    match claim {
        Value::Array(_) | Value::Object(_) => STANDARD.encode(claim.to_string()),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lists_and_objects_are_passed_as_padded_standard_base64() {
        for (claim, header) in [
            (json!([]), "W10="),
            (json!({"a": "???"}), "eyJhIjoiPz8/In0="),
            (json!("ann"), "ann"),
            (json!(true), "true"),
        ] {
            assert_eq!(format_claim(&claim), header);
        }
    }
}
