//! RequestAuthentication: which JWTs are accepted. By default an invalid token is rejected and a missing one is
//! allowed, leaving authorization policies to require it. Deterministic, no I/O.

use std::time::Duration;

use http::{HeaderName, Uri};
use serde_json::Value;

use super::{PolicyTarget, target::read_selector_or_targets};
use crate::{
    model::Labels,
    rules::{
        SpecField,
        routing::fields::{is_reserved_header, parse_header_name},
    },
};

/// Default timeout for fetching a JWKS.
const JWKS_TIMEOUT: Duration = Duration::from_secs(5);

/// A parsed RequestAuthentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestAuthenticationSpec {
    /// Selects workloads by label. Empty selects the whole namespace.
    pub selector: Labels,
    /// The Gateways and Services that it applies to, in place of the selector.
    pub targets: Vec<PolicyTarget>,
    /// The accepted issuers.
    pub issuers: Vec<JwtRule>,
}

/// One `jwtRules` entry: an issuer and how its tokens are validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtRule {
    /// The required `iss` claim. `None` accepts any.
    pub name: Option<Box<str>>,
    /// `aud` must contain one of these. Empty accepts any.
    pub audiences: Vec<Box<str>>,
    /// The source of the signing keys.
    pub keys: JwksSource,
    /// Where to look for the token in a request.
    pub places: Vec<TokenLocation>,
    /// Whether to forward the token to the application.
    pub is_forwarded: bool,
    /// Header in which to pass the base64-encoded claims to the application.
    pub payload_to: Option<HeaderName>,
    /// Headers in which to pass individual claims.
    pub claims_to: Vec<(HeaderName, Box<[Box<str>]>)>,
    /// Timeout for fetching the JWKS.
    pub timeout: Duration,
    /// Space-delimited claims, in addition to `scope` and `permission`.
    pub spaced: Vec<Box<[Box<str>]>>,
    /// How to treat requests without a valid token.
    pub presence: JwtRequirement,
}

/// Whether a request needs a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JwtRequirement {
    /// A missing token is allowed, and an invalid one is rejected.
    #[default]
    Optional,
    /// A valid token is required.
    Required,
    /// An invalid token is treated as missing.
    Ignored,
}

/// Where an issuer's signing keys come from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum JwksSource {
    /// An inline JWK set.
    Given(Box<str>),
    /// The URI of a JWK set.
    At(Box<str>),
    /// An issuer URL for OpenID Connect discovery.
    Discovered(Box<str>),
}

/// Where a JWT is carried in a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLocation {
    /// In this header, following this prefix, such as `Bearer `.
    Header(HeaderName, Box<str>),
    Query(Box<str>),
    Cookie(Box<str>),
}

/// Parses a RequestAuthentication's `spec`.
pub(in crate::rules) fn read_request_authentication(spec: &SpecField<'_>) -> RequestAuthenticationSpec {
    let rules = spec.get("jwtRules");
    let issuers = rules.read_items(read_issuer);
    let is_required = |issuer: &&JwtRule| issuer.presence == JwtRequirement::Required;
    if issuers.iter().filter(is_required).count() > 1 {
        rules.reject("requires more than one token, which is not supported; require one of them");
    }
    let (selector, targets) = read_selector_or_targets(spec);
    RequestAuthenticationSpec {
        selector,
        targets,
        issuers,
    }
}

fn read_nonempty_string(item: &SpecField<'_>) -> Option<Box<str>> {
    let text = item.text()?;
    if text.is_empty() {
        item.reject("is empty");
    }
    Some(text.into())
}

/// Splits a nested claim name such as `a.b` into its keys.
fn split_claim_path(text: &str) -> Box<[Box<str>]> {
    text.split('.').map(Into::into).collect()
}

fn read_issuer(rule: &SpecField<'_>) -> Option<JwtRule> {
    let issuer = rule.get("issuer");
    let payload_to = rule.get("outputPayloadToHeader");
    let claims_to = rule.get("outputClaimToHeaders").items();
    let read_claim = |item: &SpecField<'_>| {
        let claim = item.get("claim");
        if claim.text().is_none_or(str::is_empty) {
            claim.reject("is missing");
        }
        Some((read_header(&item.get("header"))?, split_claim_path(claim.text()?)))
    };
    let text = "has no effect: policies read claims without it";
    rule.warn_keys(&["failedStatusInMetadata", "payloadToMetadata"], text);
    let read_claim_path = |item: &SpecField<'_>| Some(split_claim_path(&read_nonempty_string(item)?));
    Some(JwtRule {
        keys: read_jwks_source(rule, issuer.text())?,
        name: issuer.text().map(Into::into),
        audiences: rule.get("audiences").read_items(read_nonempty_string),
        places: read_token_locations(rule),
        is_forwarded: rule.get("forwardOriginalToken").flag(),
        payload_to: payload_to.present().and_then(|field| read_header(&field)),
        claims_to: claims_to.iter().filter_map(read_claim).collect(),
        timeout: rule.get("timeout").duration().unwrap_or(JWKS_TIMEOUT),
        spaced: rule.get("spaceDelimitedClaims").read_items(read_claim_path),
        presence: match rule.get("presence").one_of(&["OPTIONAL", "REQUIRED", "IGNORED"]) {
            Some("REQUIRED") => JwtRequirement::Required,
            Some("IGNORED") => JwtRequirement::Ignored,
            _ => JwtRequirement::Optional,
        },
    })
}

fn read_jwks_source(rule: &SpecField<'_>, issuer: Option<&str>) -> Option<JwksSource> {
    let (given, at) = (rule.get("jwks"), rule.get("jwksUri"));
    let alias = rule.get("jwks_uri");
    alias.reject_if_combined(&at);
    let at = alias.present().unwrap_or(at);
    at.reject_if_combined(&given);
    if let Some(text) = given.text() {
        let set: Option<Value> = serde_json::from_str(text).ok();
        let has_none = |set: Value| set["keys"].as_array().is_none_or(Vec::is_empty);
        if set.is_none_or(has_none) {
            given.reject("is not a JWK set; it is JSON of the form {\"keys\": [{\"kty\": …}]}");
        }
        return Some(JwksSource::Given(text.into()));
    }
    let (field, text, source): (_, _, fn(Box<str>) -> JwksSource) = match (at.text(), issuer) {
        (Some(text), _) => (at, text, JwksSource::At),
        (None, Some(text)) if at.is_some() => (rule.get("issuer"), text, JwksSource::At),
        (None, Some(text)) => (rule.get("issuer"), text, JwksSource::Discovered),
        (None, None) => {
            return rule.reject_as_none("has neither issuer nor jwksUri; without keys no token can be verified");
        }
    };
    let is_web = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
    if !text.parse().is_ok_and(is_web) {
        return field.reject_as_none(format!(
            "{text} is not an HTTP(S) URL to fetch keys from; set jwksUri or jwks"
        ));
    }
    Some(source(text.into()))
}

fn read_token_locations(rule: &SpecField<'_>) -> Vec<TokenLocation> {
    let read = |item: &SpecField<'_>| {
        let prefix = item.get("prefix").text().unwrap_or_default();
        Some(TokenLocation::Header(read_header(&item.get("name"))?, prefix.into()))
    };
    let mut locations: Vec<TokenLocation> = rule.get("fromHeaders").read_items(read);
    let names = |key| rule.get(key).read_items(read_nonempty_string).into_iter();
    locations.extend(names("fromParams").map(TokenLocation::Query));
    locations.extend(names("fromCookies").map(TokenLocation::Cookie));
    if locations.is_empty() {
        locations.push(TokenLocation::Header(http::header::AUTHORIZATION, "Bearer ".into()));
        locations.push(TokenLocation::Query("access_token".into()));
    }
    locations
}

fn read_header(field: &SpecField<'_>) -> Option<HeaderName> {
    let name = parse_header_name(field, field.text().unwrap_or_default())?;
    if is_reserved_header(&name) || name == http::header::HOST {
        return field.reject_as_none("is a header that rules may not write");
    }
    Some(name)
}
