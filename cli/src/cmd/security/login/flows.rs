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

use crate::{
    args::LoginArgs,
    render::{join_items, print_stderr, sanitize_text},
};

/// Time for a person to find a browser and a second factor.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// A code can be redeemed only once, so a slow response is worth waiting for.
const TOKEN_TIMEOUT_MIN: Duration = Duration::from_secs(60);
/// RFC 8628's default interval, and its increase after `slow_down`.
const POLL_SECONDS: u64 = 5;

struct LoginFlow<'a> {
    client: OidcClient,
    options: &'a LoginOptions,
    args: &'a LoginArgs,
    token_url: String,
    /// The encoded parameters with which both flows start.
    request: String,
}

/// The nonce binds the token to `csr`. In the device flow, providers may ignore it.
pub(super) async fn obtain_id_token(
    options: &LoginOptions,
    csr: &[u8],
    args: &LoginArgs,
    timeout: Duration,
) -> Result<String, String> {
    let mut client = OidcClient::new(&options.ca_certificates)?;
    client.timeout = timeout;
    let scopes = options.scopes.iter().map(String::as_str).filter(|it| *it != "openid");
    let (scope, nonce) = (
        join_items(["openid"].into_iter().chain(scopes), " "),
        hash_to_base64url(csr),
    );
    let mut flow = LoginFlow {
        token_url: client.discover(&options.url, "token_endpoint").await?,
        request: encode_form(&[("client_id", &options.client_id), ("scope", &scope), ("nonce", &nonce)]),
        client,
        options,
        args,
    };
    let tokens = match args.device {
        true => tokio::time::timeout(LOGIN_TIMEOUT, flow.run_device_flow()).await,
        false => tokio::time::timeout(LOGIN_TIMEOUT, flow.run_code_flow()).await,
    };
    Ok(read_field(&tokens.map_err(|_| "login timed out")??, "id_token")?.to_owned())
}

impl LoginFlow<'_> {
    async fn run_code_flow(&mut self) -> Result<Value, String> {
        let url = self
            .client
            .discover(&self.options.url, "authorization_endpoint")
            .await?;
        let describe = |error: io::Error| format!("cannot listen on 127.0.0.1: {error}");
        let listener = bind_redirect_port(self.args.redirect_port).await.map_err(describe)?;
        let redirect = format!("http://{}/callback", listener.local_addr().map_err(describe)?);
        let (verifier, state) = (generate_secret()?, generate_secret()?);
        let query = encode_form(&[
            ("response_type", "code"),
            ("redirect_uri", &redirect),
            ("state", &state),
        ]);
        let challenge = encode_challenge(&verifier);
        let (separator, request) = (if url.contains('?') { '&' } else { '?' }, &self.request);
        print_stderr(&format!(
            "open in a browser: {url}{separator}{request}&{query}&{challenge}"
        ));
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
        self.client.timeout = self.client.timeout.max(TOKEN_TIMEOUT_MIN);
        self.post_form(&self.token_url, form).await
    }

    async fn run_device_flow(&mut self) -> Result<Value, String> {
        if !self.options.device_flow {
            return Err("--device needs spec.deviceFlow in the OidcIssuer".to_owned());
        }
        let url = self.client.discover(&self.options.url, "device_authorization_endpoint");
        let (url, mut proof) = (url.await?, String::new());
        let mut started = self.post_form(&url, self.request.clone()).await?;
        // PKCE is no part of this flow. Keycloak can require it, while Google rejects a verifier that it does not expect.
        if started["error"] == "invalid_request" {
            let verifier = generate_secret()?;
            let request = format!("{}&{}", self.request, encode_challenge(&verifier));
            started = self.post_form(&url, request).await?;
            proof = format!("&code_verifier={verifier}");
        }

        let field = |key| read_field(&started, key);
        let code = field("user_code")?;
        // Google uses the name from a draft of the RFC.
        let url = field("verification_url").or_else(|_| field("verification_uri"))?;
        print_stderr(&sanitize_text(&format!("open {url} and enter the code {code}")));
        let form = encode_form(&[
            ("grant_type", "urn:ietf:params:oauth:grant-type:device_code"),
            ("client_id", &self.options.client_id),
            ("device_code", field("device_code")?),
        ]);
        let mut seconds = started["interval"].as_u64().unwrap_or(POLL_SECONDS).max(1);
        self.client.timeout = self.client.timeout.max(TOKEN_TIMEOUT_MIN);
        loop {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            match self.post_form(&self.token_url, format!("{form}{proof}")).await {
                Ok(response) if response["error"] == "authorization_pending" => {}
                Ok(response) if response["error"] == "slow_down" => seconds += POLL_SECONDS,
                Ok(response) => return Ok(response),
                Err(error) => {
                    print_stderr(&sanitize_text(&format!("{error}; retrying")));
                    seconds *= 2;
                }
            }
        }
    }

    async fn post_form(&self, url: &str, mut form: String) -> Result<Value, String> {
        if let Some(secret) = self.args.client_secret.as_deref().filter(|it| !it.is_empty()) {
            form = format!("{form}&{}", encode_form(&[("client_secret", secret)]));
        }
        self.client.post_form(url, form).await
    }
}

/// Okta and Dex accept only the registered port. Providers that follow RFC 8252 accept any.
async fn bind_redirect_port(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind(("127.0.0.1", port)).await {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            print_stderr(&format!(
                "port {port} is in use; if the provider rejects the redirect URI, free it or set --redirect-port"
            ));
            TcpListener::bind("127.0.0.1:0").await
        }
        bound => bound,
    }
}

fn encode_challenge(verifier: &str) -> String {
    let challenge = hash_to_base64url(verifier.as_bytes());
    format!("code_challenge={challenge}&code_challenge_method=S256")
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
        let fix = match response["error"].as_str() {
            Some("invalid_scope") => {
                "; remove the scope from the OidcIssuer's spec.scopes, or define it at the provider"
            }
            Some("invalid_client" | "unauthorized_client") => {
                "; check the OidcIssuer's spec.clientId, and --client-secret"
            }
            _ => "",
        };
        let details = ["error", "error_description"].map(|key| response[key].as_str().map(|it| format!(": {it}")));
        format!(
            "the identity provider sent no {key}{}{fix}",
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
