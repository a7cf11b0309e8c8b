//! OidcIssuer and OidcBinding: whose OpenID Connect tokens get which identity. The registry stores these structs, so
//! a new field needs a new record version. Deterministic, no I/O.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::expiry;
use crate::{
    limits,
    model::{Namespace, ServiceAccount, TenantId},
    rules::{ObjectMetadata, SpecField},
    spiffe::{SystemRole, jwt::KeySet, system},
};

/// Claims that have the same value for every user of an issuer, or that the user chooses.
const UNSELECTIVE_CLAIMS: [&str; 4] = ["iss", "aud", "nonce", "email_verified"];

/// Issuers that all customers of a platform share, and the claims that identify one customer, the best first. GitHub's
/// `job_workflow_ref` does not, because any repository can call a public workflow.
const SHARED_ISSUERS: [(&str, &str); 4] = [
    (
        "https://token.actions.githubusercontent.com",
        "repository_id repository repository_owner_id repository_owner enterprise_id enterprise workflow_ref sub",
    ),
    (
        "https://gitlab.com",
        "project_id project_path namespace_id namespace_path groups_direct email sub",
    ),
    (
        "https://app.terraform.io",
        "terraform_organization_id terraform_organization_name terraform_project_id terraform_workspace_id \
         terraform_full_workspace sub",
    ),
    (
        "https://accounts.google.com",
        "sub email hd project_id project_number instance_id",
    ),
];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OidcIssuer {
    /// The exact value of `iss`.
    pub url: String,
    /// The `aud` of machines' tokens. Default `isthmus:<trust domain>`.
    pub audience: Option<String>,
    pub jwks_uri: Option<String>,
    /// Fixed keys. With them, the registry fetches nothing.
    pub jwks: Option<String>,
    pub ca_certificates: Option<String>,
    /// The `aud` of ID tokens. Required for `isthmus login`.
    pub client_id: Option<String>,
    pub scopes: Vec<String>,
    /// Whether to accept ID tokens without a nonce, which are not bound to a key.
    pub device_flow: bool,
}

/// Has either a namespace and an account, for machines, or a role, for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OidcBinding {
    pub issuer: String,
    pub claims: Vec<RequiredClaim>,
    /// The claim that a machine's workload ID must equal, or that shows a person in the audit log.
    pub name_claim: Option<Vec<String>>,
    pub namespace: Option<Namespace>,
    pub service_account: Option<ServiceAccount>,
    pub renew_with_token: bool,
    pub role: Option<String>,
    pub tenant: Option<TenantId>,
}

impl OidcBinding {
    /// The problem and its fix, if other customers of a shared issuer can get a token that matches.
    #[doc(hidden)]
    #[must_use]
    pub fn check_shared_issuer(&self, name: &str, issuer: &OidcIssuer) -> Option<(String, String)> {
        let (url, identifying) = SHARED_ISSUERS.into_iter().find(|(url, _)| issuer.url == *url)?;
        let mut required = self.claims.iter().filter_map(|it| it.claim.last());
        if required.any(|claim| identifying.split(' ').any(|it| it == claim)) {
            return None;
        }
        Some((
            format!("OidcBinding {name} admits other customers of {url}, because none of its claims identifies you"),
            format!("also require one of {}", identifying.replace(' ', ", ")),
        ))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequiredClaim {
    /// Nested keys, outermost first. One key can contain dots and slashes.
    pub claim: Vec<String>,
    pub value: String,
}

/// Whether `url` is an HTTPS URL without a user name, which could disguise its host.
#[must_use]
pub fn is_https_url(url: &str) -> bool {
    url.parse::<http::Uri>()
        .is_ok_and(|it| it.scheme_str() == Some("https") && it.authority().is_some_and(|it| !it.as_str().contains('@')))
}

/// Leaves out the fields that are not set.
pub(super) fn render_spec(spec: &impl Serialize) -> Value {
    let mut spec = json!(spec);
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|_, value| ![Value::Null, json!(false), json!([])].contains(value));
    }
    spec
}

pub(in crate::rules) fn read_issuer(object: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<Box<OidcIssuer>> {
    let spec = read_spec(object, metadata)?;
    let text = |key| read_text(&spec.get(key));
    let issuer = OidcIssuer {
        url: read_text(&spec.get("url").required())?,
        audience: text("audience"),
        jwks_uri: text("jwksUri"),
        jwks: text("jwks"),
        ca_certificates: text("caCertificates"),
        client_id: text("clientId"),
        scopes: spec.get("scopes").read_items(read_text),
        device_flow: spec.get("deviceFlow").flag(),
    };
    let needs_discovery = issuer.client_id.is_some() || (issuer.jwks.is_none() && issuer.jwks_uri.is_none());
    for key in ["jwksUri"].into_iter().chain(needs_discovery.then_some("url")) {
        if text(key).is_some_and(|url| !is_https_url(&url)) {
            spec.get(key).reject("must start with https:// and have no user name");
        }
    }
    spec.get("jwks").reject_if_combined(&spec.get("jwksUri"));
    if text("jwks").is_some_and(|it| KeySet::parse(it.as_bytes()).is_none()) {
        spec.get("jwks").reject("is not a JWK set with a public signing key");
    }
    let is_pem = |all: Vec<pem::Pem>| !all.is_empty() && all.iter().all(|it| it.tag() == "CERTIFICATE");
    if text("caCertificates").is_some_and(|it| !pem::parse_many(it).is_ok_and(is_pem)) {
        spec.get("caCertificates").reject("must be PEM certificates");
    }
    if issuer.client_id.is_none() {
        reject_keys(&spec, &["scopes", "deviceFlow"], "needs clientId");
    } else if issuer.client_id == issuer.audience {
        spec.get("audience")
            .reject("equals clientId, so people could join as machines");
    }
    Some(issuer.into())
}

pub(in crate::rules) fn read_binding(object: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<Box<OidcBinding>> {
    let spec = read_spec(object, metadata)?;
    let binding = OidcBinding {
        issuer: read_text(&spec.get("issuer").required())?,
        claims: spec.get("claims").read_items(|item| {
            let claim = read_claim_name(&item.get("claim"));
            let value = read_text(&item.get("value").required())?;
            Some(RequiredClaim { claim, value })
        }),
        name_claim: spec.get("nameClaim").optional(read_claim_name),
        namespace: spec.get("namespace").parse(),
        service_account: spec.get("serviceAccount").parse(),
        renew_with_token: spec.get("renewWithToken").flag(),
        role: spec
            .get("role")
            .present()
            .and_then(|it| it.one_of(&["read", "operate", "administer"]))
            .map(str::to_owned),
        tenant: spec.get("tenant").parse(),
    };
    let mut names = binding.claims.iter().filter_map(|it| it.claim.first());
    if names.all(|name| UNSELECTIVE_CLAIMS.contains(&name.as_str())) {
        let text = "would admit every user of the issuer; require a claim such as sub, a project or a group";
        spec.get("claims").reject(text);
    }
    if spec.get("role").is_some() {
        let text = "is for machines, and role is for people; write two bindings";
        reject_keys(&spec, &["namespace", "serviceAccount", "renewWithToken"], text);
    } else {
        for key in ["namespace", "serviceAccount"] {
            spec.get(key)
                .reject_if_absent("is missing; for people, set role instead");
        }
    }
    if binding.role.as_deref().is_none_or(|role| role == "administer") {
        reject_keys(&spec, &["tenant"], "needs the role read or operate");
    }
    if spec.get("namespace").text() == Some(system::NAMESPACE) {
        reject_keys(
            &spec,
            &["nameClaim"],
            "has no effect: a gateway's certificate has no name",
        );
        if spec.get("serviceAccount").text() != Some(SystemRole::Gateway.as_str()) {
            spec.get("serviceAccount").reject("must be gateway in this namespace");
        }
    }
    Some(binding.into())
}

/// Rejects an expiry, because its record holds a copy of the object and reaches proxies. `None` if a field is too large.
fn read_spec<'a>(object: &SpecField<'a>, metadata: &ObjectMetadata) -> Option<SpecField<'a>> {
    if metadata.annotations.get(expiry::ANNOTATION).is_some() {
        let annotation = object.get("metadata").get("annotations").get(expiry::ANNOTATION);
        annotation.reject("is not supported for this kind");
    }

    let spec = object.get("spec");
    for (key, value) in spec.peek().and_then(Value::as_object).into_iter().flatten() {
        if let Err(error) = check_field_size(key, value) {
            spec.mark_all_read();
            return spec.get(key).reject_as_none(error.to_string());
        }
    }
    Some(spec)
}

fn check_field_size(key: &str, value: &Value) -> Result<(), limits::LimitError> {
    if let ("claims", Some(claims)) = (key, value.as_array()) {
        limits::OIDC_CLAIMS.check(claims.len())?;
    }
    match key {
        "jwks" | "caCertificates" => limits::OIDC_KEYS_SIZE.check(value.to_string().len()),
        _ => limits::OIDC_FIELD_SIZE.check(value.to_string().len()),
    }
}

fn reject_keys(spec: &SpecField<'_>, keys: &[&str], text: &str) {
    keys.iter().for_each(|key| spec.get(key).reject_if_present(text));
}

fn read_text(field: &SpecField<'_>) -> Option<String> {
    match field.text()? {
        "" => field.reject_as_none("is empty"),
        text => Some(text.to_owned()),
    }
}

fn read_claim_name(field: &SpecField<'_>) -> Vec<String> {
    let keys = match field.peek() {
        Some(Value::Array(_)) => field.read_items(read_text),
        _ => Vec::from_iter(read_text(field)),
    };
    if keys.is_empty() {
        field.reject("must be the name of a claim, or a list of nested names");
    } else if keys.iter().any(|key| key == "request_tags") {
        field.reject("is chosen by whoever requests the token from AWS; use sub");
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Spec, parse_object, testing::assert_finding};

    fn build_object(kind: &str, changes: &Value) -> Value {
        let mut spec = match kind {
            "OidcIssuer" => json!({"url": "https://id.example"}),
            _ => {
                json!({"issuer": "a", "claims": [{"claim": "sub", "value": "x"}], "namespace": "shop", "serviceAccount": "pay"})
            }
        };
        spec.as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        json!({"apiVersion": "isthmus.dev/v1", "kind": kind, "metadata": {"name": "a"}, "spec": spec})
    }

    #[test]
    fn objects_survive_rendering_and_cannot_expire() {
        for kind in ["OidcIssuer", "OidcBinding"] {
            let mut object = build_object(kind, &json!({}));
            let Spec::Record(record) = parse_object(&object).0.unwrap().1 else {
                panic!("{kind}")
            };
            assert_eq!(record.to_object()["spec"].get("role"), None);
            assert_eq!(parse_object(&record.to_object()).0.unwrap().1, Spec::Record(record));
            object["metadata"]["annotations"] = json!({expiry::ANNOTATION: "2099-01-01T00:00:00Z"});
            assert!(parse_object(&object).0.is_none());
        }
    }

    #[test]
    fn unsafe_bindings_are_rejected() {
        for (changes, path, text) in [
            (json!({"claims": []}), "spec.claims", "every user"),
            (
                json!({"claims": [{"claim": "aud", "value": "x"}]}),
                "spec.claims",
                "every user",
            ),
            (
                json!({"nameClaim": ["aws", "request_tags", "id"]}),
                "spec.nameClaim",
                "chosen",
            ),
            (json!({"role": "read"}), "spec.namespace", "two bindings"),
            (json!({"tenant": "acme"}), "spec.tenant", "role"),
            (
                json!({"namespace": "isthmus-system", "serviceAccount": "operator"}),
                "spec.serviceAccount",
                "gateway",
            ),
        ] {
            assert_finding(&build_object("OidcBinding", &changes), "refused", path, text);
        }
    }

    #[test]
    fn shared_issuer_needs_a_claim_that_identifies_the_customer() {
        let (github, google) = ("token.actions.githubusercontent.com", "accounts.google.com");
        for (host, claims, warns) in [
            (github, "environment ref job_workflow_ref", true),
            (github, "environment repository", false),
            ("token.actions.githubusercontent.com/acme", "environment", false),
            (google, "google.compute_engine.instance_name", true),
            (google, "google.compute_engine.project_id", false),
            ("app.terraform.io", "terraform_full_workspace", false),
        ] {
            let require = |name: &str| RequiredClaim {
                claim: name.split('.').map(str::to_owned).collect(),
                value: "x".to_owned(),
            };
            let binding = OidcBinding {
                claims: claims.split(' ').map(require).collect(),
                ..OidcBinding::default()
            };
            let issuer = OidcIssuer {
                url: format!("https://{host}"),
                ..OidcIssuer::default()
            };
            assert_eq!(binding.check_shared_issuer("a", &issuer).is_some(), warns, "{claims}");
        }
    }

    #[test]
    fn unsafe_issuers_are_rejected() {
        for (changes, path, text) in [
            (json!({"url": "http://id.example"}), "spec.url", "https"),
            (json!({"jwksUri": "https://a@id.example"}), "spec.jwksUri", "user name"),
            (json!({"jwks": "{}"}), "spec.jwks", "JWK set"),
            (json!({"caCertificates": "ca.pem"}), "spec.caCertificates", "PEM"),
            (json!({"audience": ""}), "spec.audience", "empty"),
            (json!({"audience": "a", "clientId": "a"}), "spec.audience", "clientId"),
        ] {
            assert_finding(&build_object("OidcIssuer", &changes), "refused", path, text);
        }
    }
}
