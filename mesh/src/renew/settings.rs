//! The `[identity]` section: where a daemon stores its certificate and how it obtains the first one. Used by all
//! daemons except the registry.

use std::{
    io,
    path::{Path, PathBuf},
};

use rustls_pki_types::{CertificateDer, pem::PemObject};
use thiserror::Error;

use super::{
    ObtainIdentityOptions, PodCredentials,
    oidc::{OidcCredentials, OidcTokenSource},
};
use crate::{
    identity::{TrustBundle, TrustDomain},
    model::RegionId,
    net::nodes::RegistryNodes,
    ops::ConfigSection,
};

/// The `[identity]` configuration section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityConfig {
    /// `identity.directory`: where certificate and key are kept. Default `<data_dir>/identity`.
    pub directory: PathBuf,
    /// `identity.token_file`: a file with the join token, needed at the first start only. Default none.
    pub token_file: Option<PathBuf>,
    /// `identity.token`: the join token itself. Default none.
    pub token: Option<String>,
    /// `identity.pod_token_file`: a Kubernetes service account token with audience `isthmus`, used instead of a join
    /// token. Requires `identity.anchors` (the region's root certificates as PEM), and `identity.trust_domain` if that
    /// differs from the region name. Default none.
    pub pod: Option<PodCredentials>,
    /// `identity.oidc_token_file` or `identity.oidc_token_command`: the platform's OpenID Connect token, used instead of
    /// a join token. Has the same requirements as `pod`. Default none.
    #[doc(hidden)]
    pub oidc: Option<OidcCredentials>,
}

/// The token file cannot be read.
#[derive(Debug, Error)]
#[error("cannot read identity.token_file {path}")]
pub struct TokenFileError {
    path: PathBuf,
    source: io::Error,
}

impl IdentityConfig {
    /// Reads the `[identity]` section. `data_dir` and `region` supply defaults.
    #[must_use]
    pub fn read(file: &ConfigSection, data_dir: &Path, region: Option<&RegionId>) -> Self {
        let section = file.section("identity");
        let trust = read_trust(&section, region);
        let settings = Self {
            directory: section.get_or("directory", data_dir.join("identity")),
            token_file: section.optional("token_file"),
            token: section.optional("token"),
            pod: read_pod_credentials(&section, trust.clone()),
            oidc: read_oidc_credentials(&section, trust),
        };
        let has_token = settings.token.is_some() || settings.token_file.is_some();
        if settings.token.is_some() && settings.token_file.is_some() {
            section.add_error("token", "cannot be combined with token_file; keep one of them");
        }
        if settings.pod.is_some() && has_token {
            let error = "cannot be combined with a join token; keep one of them";
            section.add_error("pod_token_file", error);
        }
        if settings.oidc.is_some() && (has_token || settings.pod.is_some()) {
            let given = [
                ("token", settings.token.is_some()),
                ("pod_token_file", settings.pod.is_some()),
            ];
            let key = given.iter().find(|it| it.1).map_or("token_file", |it| it.0);
            section.add_error(key, "cannot be combined with an OpenID Connect token; keep one of them");
        }
        section.finish_section();
        settings
    }

    /// Builds the options for obtaining an identity.
    ///
    /// # Errors
    /// Fails if the token file cannot be read. A missing file is allowed after the first start.
    pub async fn obtain_options(&self, nodes: RegistryNodes) -> Result<ObtainIdentityOptions, TokenFileError> {
        let token = match &self.token_file {
            None => self.token.clone(),
            Some(path) => match crate::input::load_credential(path).await {
                Ok(text) => Some(text),
                Err(error) if error.kind() == io::ErrorKind::NotFound && self.directory.exists() => None,
                Err(source) => {
                    let path = path.clone();
                    return Err(TokenFileError { path, source });
                }
            },
        };
        let mut obtain = ObtainIdentityOptions::new(Some(self.directory.clone()), token, nodes);
        obtain.pod = self.pod.clone();
        obtain.oidc = self.oidc.clone();
        Ok(obtain)
    }

    /// Returns a copy with the join token redacted.
    #[must_use]
    pub fn redacted(&self) -> Self {
        Self {
            token: self.token.as_ref().map(|_| "(given, not shown)".to_owned()),
            ..self.clone()
        }
    }
}

/// What a join token contains and a JWT does not: the region, its trust domain and its DER roots.
type RegionTrust = (RegionId, TrustDomain, Vec<Vec<u8>>);

fn read_trust(section: &ConfigSection, region: Option<&RegionId>) -> Option<RegionTrust> {
    let trust_domain = section.optional("trust_domain");
    let anchors = section.optional::<String>("anchors").map(|text| {
        let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        read.unwrap_or_default().iter().map(|der| der.to_vec()).collect()
    });
    if anchors.as_ref().is_some_and(Vec::is_empty) {
        section.add_error("anchors", "is not PEM; it begins with -----BEGIN CERTIFICATE-----");
    }
    // The caller reports a missing or invalid region, so add no second error here.
    let region = region?;
    let trust_domain = trust_domain.or_else(|| TrustDomain::parse(region.as_str()).ok())?;
    Some((region.clone(), trust_domain, anchors.unwrap_or_default()))
}

fn read_pod_credentials(section: &ConfigSection, trust: Option<RegionTrust>) -> Option<PodCredentials> {
    let (token_file, (region, trust_domain, anchors)) = (section.optional("pod_token_file")?, trust?);
    Some(PodCredentials {
        token_file,
        region,
        trust_domain,
        anchors,
        stands_for: None,
    })
}

fn read_oidc_credentials(section: &ConfigSection, trust: Option<RegionTrust>) -> Option<OidcCredentials> {
    let file = section.optional("oidc_token_file").map(OidcTokenSource::File);
    let command = section.optional("oidc_token_command").map(OidcTokenSource::Command);
    if file.is_some() && command.is_some() {
        section.add_error(
            "oidc_token_file",
            "cannot be combined with oidc_token_command; keep one of them",
        );
    }
    let (source, (region, domain, anchors)) = (file.or(command)?, trust?);
    let bundle = TrustBundle::new(domain, region, 0, anchors).ok();
    let Some(bundle) = bundle.filter(|it| it.anchors().len() > 0).map(Into::into) else {
        section.add_error("anchors", "must hold the region's roots, which verify the registry");
        return None;
    };
    Some(OidcCredentials { source, bundle })
}
