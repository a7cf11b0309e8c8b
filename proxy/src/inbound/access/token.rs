//! Tokens: finds the one that a request carries, verifies it with its issuer's keys, and hands the application what it is to read. Keys come
//! from their addresses in the background; the last good ones are kept.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderValue, Method, header, request};
use mesh::{
    identity::jwt::{Bad, KeySet},
    rules::access::{Claims, Issuer, Keys, Place, Presence},
    runtime::{OnExit, Tasks, clock},
};
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tracing::{info, warn};

use super::{
    fetch::{FetchError, fetch},
    with_target,
};
use crate::hop::headers;

/// Keys are looked for again after this long.
const REFRESH: Duration = Duration::from_secs(600);
/// And after this long where they did not come, or a token names one that is not known.
const AGAIN: Duration = Duration::from_secs(10);

/// The keys of all issuers of this workload.
#[derive(Default)]
pub(super) struct Keyring {
    /// Guards the table only.
    sets: Mutex<BTreeMap<Keys, Arc<Slot>>>,
}

struct Slot {
    /// None until the first ones came.
    current: watch::Sender<Option<Arc<KeySet>>>,
    /// Somebody met a key that is not known.
    wanted: Notify,
}

impl Keyring {
    fn sets(&self) -> MutexGuard<'_, BTreeMap<Keys, Arc<Slot>>> {
        // A table of keys: a panic leaves nothing half done.
        self.sets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Holds the keys of these issuers from now on, and no others.
    pub(super) fn hold(&self, issuers: &[Issuer], tasks: &Tasks) {
        let mut sets = self.sets();
        sets.retain(|keys, _| issuers.iter().any(|issuer| issuer.keys == *keys));
        for issuer in issuers {
            if sets.contains_key(&issuer.keys) {
                continue;
            }
            let given = match &issuer.keys {
                Keys::Given(set) => Some(Arc::new(KeySet::read(set.as_bytes()).unwrap_or_default())),
                Keys::At(_) | Keys::Discovered(_) => None,
            };
            let is_given = given.is_some();
            let slot = Arc::new(Slot {
                current: watch::Sender::new(given),
                wanted: Notify::new(),
            });
            if !is_given {
                let refresh = refresh(Arc::downgrade(&slot), issuer.keys.clone(), issuer.timeout);
                let stop = tasks.stop().clone();
                tasks.spawn("inbound-keys", OnExit::Ignore, async move {
                    tokio::select! {
                        () = stop.ordered() => {}
                        () = refresh => {}
                    }
                });
            }
            sets.insert(issuer.keys.clone(), slot);
        }
    }

    /// Looks at the token of a request. None = it has none, which policies judge.
    ///
    /// # Errors
    /// Why it is not taken.
    pub(super) async fn read(&self, issuers: &[Issuer], head: &mut request::Parts) -> Result<Option<Claims>, Bad> {
        // What the application reads about a token is written here and nowhere else.
        for issuer in issuers {
            for name in issuer
                .payload_to
                .iter()
                .chain(issuer.claims_to.iter().map(|(name, _)| name))
            {
                head.headers.remove(name);
            }
        }
        let is_preflight = head.method == Method::OPTIONS
            && head.headers.contains_key(header::ORIGIN)
            && head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
        if is_preflight {
            return Ok(None);
        }
        let mut fault = None;
        for issuer in issuers {
            for place in &issuer.places {
                let Some(token) = find(place, head) else { continue };
                match self.verify(issuer, &token).await {
                    Ok(claims) => {
                        let is_missing = |other: &Issuer| other.presence == Presence::Required && other != issuer;
                        if issuers.iter().any(is_missing) {
                            return Err(Bad::Missing);
                        }
                        write(issuer, place, &claims, &token, head);
                        return Ok(Some(claims));
                    }
                    Err(_) if issuer.presence == Presence::Ignored => {}
                    // That another issuer's token is not this one's says the least.
                    Err(bad) if fault.is_none() || bad != Bad::Issuer => fault = Some(bad),
                    Err(_) => {}
                }
            }
        }
        if fault.is_none() && issuers.iter().any(|issuer| issuer.presence == Presence::Required) {
            return Err(Bad::Missing);
        }
        fault.map_or(Ok(None), Err)
    }

    async fn verify(&self, issuer: &Issuer, token: &str) -> Result<Claims, Bad> {
        let says = KeySet::claimed_issuer(token).ok_or(Bad::Malformed)?;
        if issuer.name.as_deref().is_some_and(|name| Some(name) != says.as_deref()) {
            return Err(Bad::Issuer);
        }
        let slot = self.sets().get(&issuer.keys).cloned().ok_or(Bad::NoKeys)?;
        let mut current = slot.current.subscribe();
        // Its sender is here.
        let came = tokio::time::timeout(issuer.timeout, current.wait_for(Option::is_some)).await;
        let keys = came.ok().and_then(|keys| keys.ok()?.clone()).ok_or(Bad::NoKeys)?;
        let verified = keys.verify(token, clock::wall().0 as f64 / 1e3);
        if verified == Err(Bad::UnknownKey) {
            slot.wanted.notify_one();
        }
        let claims = Claims::new(verified?).with_spaced(&issuer.spaced);
        let mut audiences = issuer.audiences.iter();
        if issuer.audiences.is_empty() || audiences.any(|audience| claims.has_audience(audience)) {
            Ok(claims)
        } else {
            Err(Bad::Audience)
        }
    }
}

/// Gets keys again and again, as long as somebody holds them.
async fn refresh(slot: std::sync::Weak<Slot>, keys: Keys, timeout: Duration) {
    loop {
        let came = get(&keys, timeout).await;
        let Some(slot) = slot.upgrade() else { return };
        let pause = match came {
            Ok(Some(set)) => {
                slot.current.send_replace(Some(Arc::new(set)));
                info!(?keys, "keys of an issuer of tokens are here");
                REFRESH
            }
            Ok(None) => {
                warn!(
                    ?keys,
                    "no key that is known in what an issuer of tokens publishes; the last good ones stay"
                );
                AGAIN
            }
            Err(error) => {
                warn!(
                    ?keys,
                    error = &error as &dyn std::error::Error,
                    "keys of an issuer of tokens did not come; the last good ones stay"
                );
                AGAIN
            }
        };
        // Not more often, however many tokens name unknown keys.
        tokio::time::sleep(AGAIN.min(pause)).await;
        tokio::select! {
            () = slot.wanted.notified() => {}
            () = tokio::time::sleep(pause.saturating_sub(AGAIN)) => {}
        }
    }
}

async fn get(keys: &Keys, timeout: Duration) -> Result<Option<KeySet>, FetchError> {
    let address = match keys {
        Keys::Given(set) => return Ok(KeySet::read(set.as_bytes())),
        Keys::At(address) => address.to_string(),
        Keys::Discovered(issuer) => {
            let about = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
            let about: Option<Value> = serde_json::from_slice(&fetch(&about, timeout).await?).ok();
            let Some(address) = about.as_ref().and_then(|about| about["jwks_uri"].as_str()) else {
                return Ok(None);
            };
            address.to_owned()
        }
    };
    Ok(KeySet::read(&fetch(&address, timeout).await?))
}

fn find(place: &Place, head: &request::Parts) -> Option<String> {
    match place {
        Place::Header(name, prefix) => {
            let text = head.headers.get(name)?.to_str().ok()?;
            let is_behind = |start: &str| start.eq_ignore_ascii_case(prefix);
            text.get(..prefix.len())
                .filter(|start| is_behind(start))
                .map(|_| text[prefix.len()..].trim().to_owned())
        }
        Place::Query(name) => {
            let mut pairs = head.uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
            pairs
                .find(|(key, _)| **key == **name)
                .map(|(_, value)| value.to_owned())
        }
        Place::Cookie(name) => headers::cookie(&head.headers, name).map(str::to_owned),
    }
}

/// What the application reads of a good token.
fn write(issuer: &Issuer, place: &Place, claims: &Claims, token: &str, head: &mut request::Parts) {
    match place {
        Place::Header(name, _) if issuer.is_forwarded => {
            // The one that was verified, and no second one.
            if let Some(first) = head.headers.get(name).cloned() {
                head.headers.insert(name, first);
            }
        }
        _ if issuer.is_forwarded => {}
        Place::Header(name, _) => {
            head.headers.remove(name);
        }
        Place::Query(name) => {
            let pairs = head.uri.query().unwrap_or_default().split('&');
            let left: Vec<_> = pairs
                .filter(|pair| pair.split_once('=').is_none_or(|(key, _)| *key != **name))
                .collect();
            let query = Some(left.join("&")).filter(|query| !query.is_empty());
            if let Some(uri) = with_target(&head.uri, head.uri.path(), query.as_deref()) {
                head.uri = uri;
            }
        }
        // Other cookies stand beside it.
        Place::Cookie(_) => {}
    }
    let payload = token
        .split('.')
        .nth(1)
        .and_then(|payload| HeaderValue::from_str(payload).ok());
    if let (Some(name), Some(payload)) = (&issuer.payload_to, payload) {
        head.headers.insert(name, payload);
    }
    for (name, claim) in &issuer.claims_to {
        let value = claims.value(claim).map(|value| match value {
            Value::Array(_) | Value::Object(_) => URL_SAFE_NO_PAD.encode(value.to_string()),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        });
        if let Some(value) = value.and_then(|value| HeaderValue::from_str(&value).ok()) {
            head.headers.insert(name, value);
        }
    }
}
