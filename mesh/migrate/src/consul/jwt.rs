//! JWT providers, and the tokens that intentions require. Deterministic, no I/O.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{
    entries::ConfigEntries,
    permissions::{Action, Condition, Permission},
};
use crate::{output::non_empty, pattern::is_policy_literal, source::Field};

/// Reads a provider as an item of `jwtRules`.
pub(super) fn read_provider(body: &Field<'_>) -> Option<Value> {
    let keys = body.get("jsonWebKeySet").required();
    let (local, remote) = (keys.get("local"), keys.get("remote"));
    if let Some(file) = local.get("filename").nonzero() {
        file.error("is not converted: proxies read no key files; put the keys into jwks");
    }
    let jwks = local.get("jwks").nonempty_text().and_then(|text| {
        let decoded = STANDARD
            .decode(text)
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok());
        decoded.or_else(|| local.get("jwks").fail("is not base64"))
    });
    for key in [
        "requestTimeoutMs",
        "cacheDuration",
        "fetchAsynchronously",
        "retryPolicy",
    ] {
        remote
            .get(key)
            .note_if_nonzero("is left out: the proxy's defaults apply");
    }
    body.get("cacheConfig").ignore();
    let skew = body.get("clockSkewSeconds");
    if skew.integer() != Some(60) {
        skew.note("is always 60; Consul's default is 30");
    }
    let forwarding = body.get("forwarding");
    forwarding
        .get("padForwardPayloadHeader")
        .note_if_nonzero("is not configurable");
    let (mut headers, mut forwards) = (Vec::new(), false);
    let (mut parameters, mut cookies) = (Vec::<&str>::new(), Vec::<&str>::new());
    for location in body.get("locations").items() {
        if let Some(header) = location.get("header").present() {
            headers
                .push(json!({"name": header.get("name").text(), "prefix": header.get("valuePrefix").nonempty_text()}));
            forwards |= header.get("forward").is_true();
        }
        parameters.extend(location.get("queryParam").get("name").text());
        cookies.extend(location.get("cookie").get("name").text());
    }
    let rule = json!({
        "issuer": body.get("issuer").required().text(),
        "audiences": non_empty(body.get("audiences").texts()),
        "jwks": jwks,
        "jwksUri": remote.get("uri").nonempty_text(),
        "fromHeaders": non_empty(headers),
        "fromParams": non_empty(parameters),
        "fromCookies": non_empty(cookies),
        "forwardOriginalToken": forwards.then_some(true),
        "outputPayloadToHeader": forwarding.get("headerName").nonempty_text(),
    });
    body.is_clean().then_some(rule)
}

/// The claims of each kind of token that is accepted.
pub(super) type AcceptedTokens = Vec<Vec<Condition>>;

/// Returns `None` if `jwt` requires no token, and accepts none if it has an error. Adds its providers to `rules`.
pub(super) fn read_accepted_tokens(
    entries: &ConfigEntries<'_>,
    jwt: &Field<'_>,
    rules: &mut Vec<Value>,
) -> Option<AcceptedTokens> {
    let providers = jwt.nonzero()?.get("providers");
    let tokens = providers.read_items(|it| read_requirement(entries, it, rules));
    Some(if jwt.is_clean() { tokens } else { Vec::new() })
}

/// Makes each allowing permission deny unless the request has a token of one of the providers in `jwt`. Adds those
/// providers to `rules`.
pub(super) fn require_token(
    entries: &ConfigEntries<'_>,
    jwt: &Field<'_>,
    permissions: Vec<Permission>,
    rules: &mut Vec<Value>,
) -> Vec<Permission> {
    let Some(tokens) = read_accepted_tokens(entries, jwt, rules) else {
        return permissions;
    };
    let mut required = Vec::new();
    for Permission { action, conditions } in permissions {
        for token in tokens.iter().filter(|_| action == Action::Allow) {
            let conditions = conditions.iter().chain(token).cloned().collect();
            required.push(Permission { action, conditions });
        }
        required.push(Permission {
            action: Action::Deny,
            conditions,
        });
    }
    required
}

fn read_requirement(entries: &ConfigEntries<'_>, field: &Field<'_>, rules: &mut Vec<Value>) -> Option<Vec<Condition>> {
    let Some(provider) = entries.follow("jwtprovider", &field.get("name")) else {
        field.ignore();
        return None;
    };
    let rule = read_provider(provider).or_else(|| field.fail("names a provider with errors, so it denies"))?;
    // A policy tells providers apart only by their issuer.
    if !rules.contains(&rule) {
        if rules.iter().any(|other| other["issuer"] == rule["issuer"]) {
            return field.fail("has the issuer of another provider, so it denies; merge the two");
        }
        rules.push(rule);
    }
    let mut claims = vec![(vec!["iss"], provider.get("issuer").text()?)];
    for claim in field.get("verifyClaims").items() {
        claims.push((
            claim.get("path").required().texts(),
            claim.get("value").required().text()?,
        ));
    }
    let mut conditions = Vec::new();
    for (path, value) in claims {
        if !is_policy_literal(value) || path.iter().any(|key| key.contains(['[', ']'])) {
            return field.fail("has a claim that a policy cannot match literally, so it denies");
        }
        conditions.push(Condition::new(
            &format!("request.auth.claims[{}]", path.join("][")),
            &[value],
        ));
    }
    Some(conditions)
}
