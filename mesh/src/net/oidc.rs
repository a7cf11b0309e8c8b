//! Requests to an OpenID Connect provider, over HTTPS only.

use std::{sync::Arc, time::Duration};

use http::{Request, StatusCode, header};
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::Value;

use super::{fetch, roots::client_config_builder_for};
use crate::rules::oidc::is_https_url;

/// Providers respond within a second, and one that hangs delays the keys of the others.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const CA_SETTING: &str = "the OidcIssuer's spec.caCertificates";

pub struct OidcClient {
    tls: Option<Arc<ClientConfig>>,
    /// For each request.
    pub timeout: Duration,
}

impl OidcClient {
    /// Trusts these PEM roots, or the system's if the text is empty.
    pub fn new(roots: &str) -> Result<Self, String> {
        let timeout = DEFAULT_TIMEOUT;
        if roots.is_empty() {
            return Ok(Self { tls: None, timeout });
        }
        let roots = CertificateDer::pem_slice_iter(roots.as_bytes()).flatten().collect();
        let builder = client_config_builder_for(roots, "spec.caCertificates")?;
        let tls = Some(Arc::new(builder.with_no_client_auth()));
        Ok(Self { tls, timeout })
    }

    /// Looks up an endpoint, such as `jwks_uri`, in the issuer's discovery document.
    pub async fn discover(&self, issuer: &str, endpoint: &str) -> Result<String, String> {
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        read_endpoint(&self.fetch(&url).await?, issuer, endpoint)
    }

    pub async fn fetch(&self, url: &str) -> Result<Value, String> {
        let body = Box::pin(fetch::fetch_document_with_tls(url, self.timeout, self.tls.clone())).await;
        let body = body.map_err(|error| format!("{url}: {}", error.explain(url, CA_SETTING)))?;
        serde_json::from_slice(&body).map_err(|_| format!("{url} did not return JSON"))
    }

    /// Also returns a rejection, because OAuth explains it in the body. An outage or a rate limit is an error.
    pub async fn post_form(&self, url: &str, form: String) -> Result<Value, String> {
        let request = Request::post(url).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let request = request.header(header::ACCEPT, "application/json").body(form);
        let request = request.map_err(|error| format!("{url}: {error}"))?;
        let response = Box::pin(fetch::send_request(request, self.timeout, self.tls.clone())).await;
        let (status, body) = response.map_err(|error| format!("{url}: {}", error.explain(url, CA_SETTING)))?;
        read_form_response(url, status, &body)
    }
}

fn read_form_response(url: &str, status: StatusCode, body: &[u8]) -> Result<Value, String> {
    let response: Value = serde_json::from_slice(body).map_err(|_| format!("{url} returned {status} without JSON"))?;
    let is_transient = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
    if is_transient && response["error"] != "slow_down" {
        let reason = response["error"].as_str().unwrap_or("no reason given");
        return Err(format!("{url} returned {status}: {reason}"));
    }
    Ok(response)
}

fn read_endpoint(document: &Value, issuer: &str, endpoint: &str) -> Result<String, String> {
    if document["issuer"] != issuer {
        return Err(format!(
            "the discovery document is for {}, not {issuer:?}",
            document["issuer"]
        ));
    }
    let url = document[endpoint].as_str().filter(|url| is_https_url(url));
    url.map(str::to_owned)
        .ok_or_else(|| format!("{issuer} publishes no {endpoint} with HTTPS"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_needs_the_exact_issuer_and_https() {
        let document =
            serde_json::json!({"issuer": "https://a.test", "good": "https://b.test", "plain": "http://b.test"});
        assert_eq!(
            read_endpoint(&document, "https://a.test", "good").unwrap(),
            "https://b.test"
        );
        assert!(read_endpoint(&document, "https://a.test/", "good").is_err());
        assert!(read_endpoint(&document, "https://a.test", "plain").is_err());
    }

    #[test]
    fn outage_is_an_error_even_with_a_json_body() {
        for (status, error, is_error) in [
            (503, "server_error", true),
            (429, "rate_limited", true),
            (429, "slow_down", false),
            (400, "access_denied", false),
        ] {
            let body = serde_json::json!({"error": error}).to_string();
            let response = read_form_response("a", StatusCode::from_u16(status).unwrap(), body.as_bytes());
            assert_eq!(response.is_err(), is_error, "{status} {error}");
        }
    }
}
