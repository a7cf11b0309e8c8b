//! Signs with the PKI engine of Vault or OpenBao. Every attempt reads the credential files and logs in again.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use http::{Request, header};
use mesh::{
    input::load_credential,
    net::{fetch::send_request, roots::client_config_builder_for},
};
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer, pem::PemObject};
use serde_json::{Value, json};
use x509_parser::{certification_request::X509CertificationRequest, prelude::FromDer};

use super::{CaSigner, SignedChain, SignerError, external::read_certificates};

/// Allows for a key in a hardware module.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The `[signer.vault]` table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VaultSigner {
    /// `address`: the server's URL.
    pub address: String,
    /// `mount`: the path of the PKI engine. Default `pki`.
    pub mount: String,
    /// `namespace`: the Vault namespace, if any.
    pub namespace: Option<String>,
    /// `ca_file`: the roots that verify the server. Default: those of the system.
    pub ca_file: Option<PathBuf>,
    pub login: VaultLogin,
}

/// How a node gets a Vault token. `mount` is the path of the auth method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VaultLogin {
    TokenFile(PathBuf),
    AppRole {
        mount: String,
        role_id: String,
        secret_id_file: PathBuf,
    },
    Kubernetes {
        mount: String,
        role: String,
        jwt_file: PathBuf,
    },
}

impl CaSigner for VaultSigner {
    fn sign<'a>(&'a self, request: &'a str, lifetime: Duration) -> BoxFuture<'a, Result<SignedChain, SignerError>> {
        Box::pin(async move {
            self.sign_intermediate(request, lifetime)
                .await
                .map_err(SignerError::Failed)
        })
    }
}

impl VaultSigner {
    async fn sign_intermediate(&self, request: &str, lifetime: Duration) -> Result<SignedChain, String> {
        let token = self.log_in().await?;
        let body = json!({
            "csr": request,
            "common_name": read_common_name(request),
            "use_csr_values": true,
            "exclude_cn_from_sans": true,
            "max_path_length": 0,
            "ttl": format!("{}s", lifetime.as_secs()),
        });
        let signed = self
            .post(&format!("{}/root/sign-intermediate", self.mount), Some(&token), body)
            .await;
        if !matches!(self.login, VaultLogin::TokenFile(_)) {
            // If this fails, the token expires by itself.
            let _ = self.post("auth/token/revoke-self", Some(&token), json!({})).await;
        }
        let signed = signed?;
        let data = &signed["data"];
        let issuers = data["ca_chain"]
            .as_array()
            .into_iter()
            .flatten()
            .chain([&data["issuing_ca"]]);
        Ok(SignedChain {
            chain: data["certificate"]
                .as_str()
                .ok_or("Vault's response has no certificate")?
                .to_owned(),
            roots: issuers.filter_map(Value::as_str).collect(),
        })
    }

    async fn log_in(&self) -> Result<String, String> {
        let (mount, body) = match &self.login {
            VaultLogin::TokenFile(path) => return read_file(path).await,
            VaultLogin::AppRole {
                mount,
                role_id,
                secret_id_file,
            } => {
                let secret_id = read_file(secret_id_file).await?;
                (mount, json!({"role_id": role_id, "secret_id": secret_id}))
            }
            VaultLogin::Kubernetes { mount, role, jwt_file } => {
                let jwt = read_file(jwt_file).await?;
                (mount, json!({"role": role, "jwt": jwt}))
            }
        };
        let response = self.post(&format!("auth/{mount}/login"), None, body).await?;
        let token = response["auth"]["client_token"].as_str();
        Ok(token.ok_or("Vault's login response has no token")?.to_owned())
    }

    async fn post(&self, path: &str, token: Option<&str>, body: Value) -> Result<Value, String> {
        let url = format!("{}/v1/{path}", self.address);
        let key = "signer.vault.ca_file";
        let mut tls = None;
        if let Some(file) = &self.ca_file {
            let roots = read_certificates(&read_file(file).await?, key).map_err(|error| error.to_string())?;
            let builder = client_config_builder_for(roots.into_iter().map(CertificateDer::from).collect(), key)?;
            tls = Some(Arc::new(builder.with_no_client_auth()));
        }
        let mut request = Request::post(url.as_str()).header(header::CONTENT_TYPE, "application/json");
        for (name, value) in [
            ("x-vault-token", token),
            ("x-vault-namespace", self.namespace.as_deref()),
        ] {
            if let Some(value) = value {
                request = request.header(name, value.as_bytes());
            }
        }
        let request = request
            .body(body.to_string())
            .map_err(|error| format!("POST {url}: {error}"))?;
        let sent = Box::pin(send_request(request, CALL_TIMEOUT, tls)).await;
        let (status, body) = sent.map_err(|error| format!("POST {url}: {}", error.explain(&url, key)))?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if status.is_success() {
            return Ok(body);
        }
        if status.is_redirection() {
            return Err(format!(
                "POST {url} returned {status}; set signer.vault.address to the active node"
            ));
        }
        let errors = body["errors"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        Err(errors.fold(format!("POST {url} returned {status}"), |text, error| {
            text + ": " + error
        }))
    }
}

async fn read_file(path: &Path) -> Result<String, String> {
    let text = load_credential(path).await;
    Ok(text
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?
        .trim()
        .to_owned())
}

fn read_common_name(pem: &str) -> Option<String> {
    let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, request) = X509CertificationRequest::from_der(&der).ok()?;
    let name = request.certification_request_info.subject.iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}
