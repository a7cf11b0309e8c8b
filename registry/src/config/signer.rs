//! The `[signer]` and `[rotation]` tables.

use std::{fmt, net::IpAddr, time::Duration};

use http::Uri;
use mesh::ops::ConfigSection;

use super::{BUNDLE_REFRESH_HINT, ListenConfig, read_bounded_duration, read_section};
use crate::identity::authority::{VaultLogin, VaultSigner, rotate::RotationTiming};

const DAY_SECONDS: u64 = 24 * 3600;
/// Nodes copy a new anchor to the operator's credentials and to Kubernetes only every 5 s.
const PUBLISH_SECONDS_MIN: u64 = 8;

/// The `[signer]` table: the service that signs and renews the issuing certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignerConfig {
    /// `signer.lifetime`: the lifetime to ask for. Default one year, as under the region's own root.
    pub lifetime: Duration,
    pub backend: SignerBackend,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SignerBackend {
    Vault(Box<VaultSigner>),
    /// `[signer.cert_manager]`: the `issuerRef` of the CertificateRequest.
    CertManager {
        issuer: String,
        kind: String,
        group: String,
    },
}

impl fmt::Display for SignerBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vault(vault) => write!(f, "Vault at {}, mount {}", vault.address, vault.mount),
            Self::CertManager { issuer, kind, .. } => write!(f, "cert-manager {kind} {issuer}"),
        }
    }
}

pub(super) fn read_rotation(section: &ConfigSection, listen: &ListenConfig, workload: Duration) -> RotationTiming {
    let default = RotationTiming::default();
    // Consumers of the bundle endpoint lock themselves out if they miss a new anchor.
    let least = listen
        .bundle
        .map_or(PUBLISH_SECONDS_MIN, |_| 5 * BUNDLE_REFRESH_HINT.as_secs());
    let (publish, withdraw) = (default.published_min.as_secs(), default.certificate_max.as_secs());
    RotationTiming {
        published_min: read_bounded_duration(section, "publish_wait", publish, least..=30 * DAY_SECONDS),
        certificate_max: read_bounded_duration(section, "withdraw_wait", withdraw, workload.as_secs()..=withdraw),
        ..default
    }
}

pub(super) fn read_signer(
    section: &ConfigSection,
    rotation: RotationTiming,
    workload: Duration,
) -> Option<SignerConfig> {
    // Renewal starts when a third is left, which must still cover a workload's certificate.
    let least = workload
        .saturating_mul(3)
        .saturating_add(rotation.published_min)
        .as_secs();
    let lifetime = read_bounded_duration(section, "lifetime", 365 * DAY_SECONDS, least..=3650 * DAY_SECONDS);
    let vault = section.has("vault").then(|| read_section(section, "vault", read_vault));
    let cert_manager = section
        .has("cert_manager")
        .then(|| read_section(section, "cert_manager", read_cert_manager));
    let Some(backend) = vault.xor(cert_manager) else {
        section.add_error("vault", "set exactly one of [signer.vault] and [signer.cert_manager]");
        return None;
    };
    Some(SignerConfig {
        lifetime,
        backend: backend?,
    })
}

fn read_cert_manager(section: &ConfigSection) -> Option<SignerBackend> {
    let kind = section.get_or("kind", "Issuer".to_owned());
    let group = section.get_or("group", "cert-manager.io".to_owned());
    Some(SignerBackend::CertManager {
        issuer: section.required("issuer")?,
        kind,
        group,
    })
}

fn read_vault(section: &ConfigSection) -> Option<SignerBackend> {
    let address: Option<String> = section.required("address");
    if address.as_deref().is_some_and(|address| !is_protected_url(address)) {
        section.add_error(
            "address",
            "is not an https URL; plain http is allowed only for a loopback IP address",
        );
    }
    Some(SignerBackend::Vault(Box::new(VaultSigner {
        mount: read_mount(section, "mount", "pki"),
        namespace: section.optional("namespace"),
        ca_file: section.optional("ca_file"),
        login: read_login(section)?,
        address: address?.trim_end_matches('/').to_owned(),
    })))
}

fn read_login(section: &ConfigSection) -> Option<VaultLogin> {
    match (
        section.optional("token_file"),
        section.optional("role_id"),
        section.optional("kubernetes_role"),
    ) {
        (Some(path), None, None) => Some(VaultLogin::TokenFile(path)),
        (None, Some(role_id), None) => Some(VaultLogin::AppRole {
            mount: read_mount(section, "auth_mount", "approle"),
            role_id,
            secret_id_file: section.required("secret_id_file")?,
        }),
        (None, None, Some(role)) => Some(VaultLogin::Kubernetes {
            mount: read_mount(section, "auth_mount", "kubernetes"),
            role,
            jwt_file: section.required("jwt_file")?,
        }),
        _ => {
            section.add_error(
                "token_file",
                "set exactly one of token_file, role_id and kubernetes_role",
            );
            None
        }
    }
}

fn read_mount(section: &ConfigSection, key: &str, default: &str) -> String {
    section.get_or(key, default.to_owned()).trim_matches('/').to_owned()
}

/// Whether a token may be sent to this URL, and the URL shown to readers.
fn is_protected_url(address: &str) -> bool {
    let Ok(uri) = address.parse::<Uri>() else { return false };
    let ip = uri
        .host()
        .unwrap_or_default()
        .trim_matches(['[', ']'])
        .parse::<IpAddr>();
    let is_local = uri.scheme_str() == Some("http") && ip.is_ok_and(|ip| ip.is_loopback());
    (uri.scheme_str() == Some("https") || is_local) && !address.contains(['@', '?', '#'])
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, tests::SMALLEST};

    #[test]
    fn invalid_signers_name_the_key() {
        let vault = "[signer.vault]\naddress = 'https://vault.test/'\ntoken_file = '/t'\n";
        let parse = |text: &str| Config::parse(&format!("{SMALLEST}{text}"));
        let backend = parse(vault).unwrap().signer.unwrap().backend;
        assert_eq!(backend.to_string(), "Vault at https://vault.test, mount pki");
        for (text, expected) in [
            (vault.replace("https", "http"), "signer.vault.address"),
            (vault.replace("token_file", "role_id"), "signer.vault.secret_id_file"),
            (format!("{vault}role_id = 'r'"), "exactly one of token_file"),
            (
                format!("{vault}[signer.cert_manager]\nissuer = 'i'"),
                "exactly one of [signer.vault]",
            ),
            (format!("[signer]\nlifetime = '3h'\n{vault}"), "signer.lifetime"),
            ("[rotation]\nwithdraw_wait = '10m'".to_owned(), "rotation.withdraw_wait"),
            (
                "[listen]\nbundle = '127.0.0.1:1'\n[rotation]\npublish_wait = '1m'".to_owned(),
                "rotation.publish_wait",
            ),
        ] {
            let errors = parse(&text).unwrap_err().to_string();
            assert!(errors.contains(expected), "{expected}: {errors}");
        }
    }
}
