//! Obtains an ID token as a public client: with PKCE and a loopback redirect (RFC 7636 and 8252), or with the device
//! flow (RFC 8628).

use std::{collections::BTreeMap, io, time::Duration};

use axum::{Router, extract::Query, routing::get};
use http::StatusCode;
use mesh::{
    identity::{TokenSecret, jwt::hash_to_base64url},
    net::oidc::OidcClient,
};
use proto::registry::v1::LoginOptions;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc};

use crate::render::{join_items, print_stderr, sanitize_text};

/// Time for a person to find a browser and a second factor.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// RFC 8628's default interval, and its increase after `slow_down`.
const POLL_SECONDS: u64 = 5;

struct LoginFlow<'a> {
    client: OidcClient,
    options: &'a LoginOptions,
    token_url: String,
    /// The encoded parameters with which both flows start.
    request: String,
}

/// The nonce binds the token to `csr`. In the device flow, providers may ignore it.
pub(super) async fn obtain_id_token(options: &LoginOptions, csr: &[u8], is_device: bool) -> Result<String, String> {
    let client = OidcClient::new(&options.ca_certificates)?;
    let scopes = options.scopes.iter().map(String::as_str).filter(|it| *it != "openid");
    let (scope, nonce) = (
        join_items(["openid"].into_iter().chain(scopes), " "),
        hash_to_base64url(csr),
    );
    let flow = LoginFlow {
        token_url: client.discover(&options.url, "token_endpoint").await?,
        request: encode_form(&[("client_id", &options.client_id), ("scope", &scope), ("nonce", &nonce)]),
        client,
        options,
    };
    let tokens = match is_device {
        true => tokio::time::timeout(LOGIN_TIMEOUT, flow.run_device_flow()).await,
        false => tokio::time::timeout(LOGIN_TIMEOUT, flow.run_code_flow()).await,
    };
    Ok(read_field(&tokens.map_err(|_| "login timed out")??, "id_token")?.to_owned())
}

impl LoginFlow<'_> {
    async fn run_code_flow(&self) -> Result<Value, String> {
        let url = self
            .client
            .discover(&self.options.url, "authorization_endpoint")
            .await?;
        let describe = |error: io::Error| format!("cannot listen on 127.0.0.1: {error}");
        let listener = TcpListener::bind("127.0.0.1:0").await.map_err(describe)?;
        let redirect = format!("http://{}/callback", listener.local_addr().map_err(describe)?);
        let (verifier, state) = (generate_secret()?, generate_secret()?);
        let query = encode_form(&[
            ("response_type", "code"),
            ("redirect_uri", &redirect),
            ("state", &state),
            ("code_challenge", &hash_to_base64url(verifier.as_bytes())),
            ("code_challenge_method", "S256"),
        ]);
        let (separator, request) = (if url.contains('?') { '&' } else { '?' }, &self.request);
        print_stderr(&format!("open in a browser: {url}{separator}{request}&{query}"));
        let response = receive_redirect(listener, state).await;
        // RFC 9207: another provider's code must not go to this one.
        if response.get("iss").is_some_and(|it| *it != self.options.url) {
            return Err(format!("the response is from another issuer, {}", response["iss"]));
        }
        let form = encode_form(&[
            ("grant_type", "authorization_code"),
            ("client_id", &self.options.client_id),
            ("code", read_field(&response, "code")?),
            ("redirect_uri", &redirect),
            ("code_verifier", &verifier),
        ]);
        self.client.post_form(&self.token_url, form).await
    }

    async fn run_device_flow(&self) -> Result<Value, String> {
        if !self.options.device_flow {
            return Err("--device needs spec.deviceFlow in the OidcIssuer".to_owned());
        }
        let url = self.client.discover(&self.options.url, "device_authorization_endpoint");
        let started = self.client.post_form(&url.await?, self.request.clone()).await?;
        let field = |key| read_field(&started, key);
        let (url, code) = (field("verification_uri")?, field("user_code")?);
        print_stderr(&sanitize_text(&format!("open {url} and enter the code {code}")));
        let form = encode_form(&[
            ("grant_type", "urn:ietf:params:oauth:grant-type:device_code"),
            ("client_id", &self.options.client_id),
            ("device_code", field("device_code")?),
        ]);
        let mut seconds = started["interval"].as_u64().unwrap_or(POLL_SECONDS).max(1);
        loop {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            let response = self.client.post_form(&self.token_url, form.clone()).await?;
            match response["error"].as_str() {
                Some("authorization_pending") => {}
                Some("slow_down") => seconds += POLL_SECONDS,
                _ => return Ok(response),
            }
        }
    }
}

/// Returns the query of the first request that has `state`. Any local process or web page can send others.
async fn receive_redirect(listener: TcpListener, state: String) -> Value {
    let (sender, mut received) = mpsc::channel(1);
    let callback = move |Query(query): Query<BTreeMap<String, String>>| async move {
        match query.get("state") == Some(&state) && sender.try_send(json!(query)).is_ok() {
            true => (StatusCode::OK, "Return to the terminal to see the result."),
            false => (StatusCode::BAD_REQUEST, "This page belongs to another login."),
        }
    };
    tokio::select! {
        query = received.recv() => query.unwrap_or_default(),
        _ = axum::serve(listener, Router::new().route("/callback", get(callback))) => Value::Null,
    }
}

fn read_field<'a>(response: &'a Value, key: &str) -> Result<&'a str, String> {
    response[key].as_str().ok_or_else(|| {
        let details = ["error", "error_description"].map(|key| response[key].as_str().map(|it| format!(": {it}")));
        format!(
            "the identity provider sent no {key}{}",
            join_items(details.iter().flatten(), "")
        )
    })
}

fn generate_secret() -> Result<String, String> {
    let secret = TokenSecret::generate().map_err(|error| format!("no random numbers: {error}"))?;
    Ok(hash_to_base64url(secret.as_bytes()))
}

fn encode_form(fields: &[(&str, &str)]) -> String {
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    let encode = |(key, value): &(&str, &str)| format!("{key}={}", String::from_iter(value.bytes().map(escape)));
    join_items(fields.iter().map(encode), "&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_values_are_escaped() {
        assert_eq!(
            encode_form(&[("a", "x y&z=+"), ("b", "é-")]),
            "a=x%20y%26z%3D%2B&b=%C3%A9-"
        );
    }

    #[test]
    fn error_quotes_the_reason_but_no_token() {
        let response = json!({"error": "access_denied", "access_token": "secret"});
        assert_eq!(
            read_field(&response, "id_token").unwrap_err(),
            "the identity provider sent no id_token: access_denied"
        );
    }
}
