//! The `[jwt]` table.

use std::{net::IpAddr, path::PathBuf};

use http::Uri;
use mesh::ops::ConfigSection;

/// How OpenID Connect clients find the keys of JWT-SVIDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JwtIssuerConfig {
    /// `jwt.issuer`, exactly as written, because verifiers compare it as text.
    pub(crate) url: String,
    pub(crate) host: String,
    /// Without a trailing slash.
    pub(crate) path: String,
    /// `jwt.certificate` and `jwt.key`.
    pub(crate) tls_files: Option<[PathBuf; 2]>,
}

impl JwtIssuerConfig {
    pub(super) fn read(section: &ConfigSection) -> Option<Self> {
        let has_files = section.has("certificate") || section.has("key");
        let files: Option<[Option<PathBuf>; 2]> =
            has_files.then(|| ["certificate", "key"].map(|key| section.required(key)));
        let url: String = section.required("issuer")?;
        let Some((host, path)) = split_issuer(&url) else {
            section.add_error(
                "issuer",
                "is not an https URL with a DNS name and a plain path; write for example \"https://id.example.com/eu\"",
            );
            return None;
        };
        let tls_files = files.and_then(|[certificate, key]| Some([certificate?, key?]));
        Some(Self {
            url,
            host,
            path,
            tls_files,
        })
    }
}

/// Returns the host and the path. The host selects the certificate by SNI, and the path becomes part of a route.
fn split_issuer(url: &str) -> Option<(String, String)> {
    let uri: Uri = url.parse().ok()?;
    let (host, path) = (uri.host()?, uri.path().trim_end_matches('/'));
    let is_plain = |text: &str| text.chars().all(|it| it.is_ascii_alphanumeric() || "-._/".contains(it));
    let is_name = !host.is_empty() && is_plain(host) && host.parse::<IpAddr>().is_err();
    let is_valid = url.starts_with("https://") && !url.contains(['@', '?', '#']) && is_name && is_plain(path);
    is_valid.then(|| (host.to_owned(), path.to_owned()))
}

#[cfg(test)]
mod tests {
    use crate::config::{ExtendedConfig, tests::SMALLEST};

    #[test]
    fn issuer_is_kept_as_written_and_errors_name_the_key() {
        let parse = |text: &str| ExtendedConfig::parse(&format!("{SMALLEST}[jwt]\n{text}"));
        let jwt = parse("issuer = 'https://id.test:8/eu/'").unwrap().jwt.unwrap();
        assert_eq!(
            [jwt.url, jwt.host, jwt.path],
            ["https://id.test:8/eu/", "id.test", "/eu"]
        );
        for (text, key) in [
            ("issuer = 'http://id.test'", "jwt.issuer"),
            ("issuer = 'https://192.0.2.1'", "jwt.issuer"),
            ("issuer = 'https://id.test/{a}'", "jwt.issuer"),
            ("issuer = 'https://id.test?a'", "jwt.issuer"),
            ("issuer = 'https://id.test'\ncertificate = '/c'", "jwt.key"),
        ] {
            let errors = parse(text).unwrap_err().to_string();
            assert!(errors.contains(key), "{text}: {errors}");
        }
    }
}
