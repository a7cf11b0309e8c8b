//! PeerAuthentication: whether clients must use mTLS. Mesh clients always do, so this only affects other clients whose
//! traffic is redirected to the proxy. Deterministic, no I/O.

use std::{collections::BTreeMap, fmt};

use super::{is_root_namespace, read_selector};
use crate::{
    model::Labels,
    rules::{ObjectMetadata, SpecField},
    spiffe::SpiffeId,
};

pub(in crate::rules) const MIN_TLS_VERSION: &str = "isthmus.dev/min-tls-version";
pub(in crate::rules) const CLIENT_CERT_FROM: &str = "isthmus.dev/client-cert-from";

/// The mTLS mode of a PeerAuthentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MtlsMode {
    /// Mutual TLS only.
    Strict,
    /// Mutual TLS or plaintext.
    Permissive,
    /// Plaintext only. Enforced like `Permissive`.
    Disable,
}

impl fmt::Display for MtlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Strict => "STRICT",
            Self::Permissive => "PERMISSIVE",
            Self::Disable => "DISABLE",
        })
    }
}

/// A parsed PeerAuthentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAuthenticationSpec {
    /// Selects workloads by label. Empty selects the whole namespace.
    pub selector: Labels,
    /// `None` inherits from the next wider scope.
    pub mode: Option<MtlsMode>,
    /// Overrides by application port.
    pub ports: BTreeMap<u16, Option<MtlsMode>>,
    pub(crate) requires_tls13: bool,
    /// The ingresses whose `client-cert` header is believed.
    pub(crate) client_cert_sources: Vec<SpiffeId>,
}

impl PeerAuthenticationSpec {
    /// Whether the object exists only for its annotations. It must then not hide a newer object's mode.
    pub(crate) fn has_only_annotations(&self) -> bool {
        self.mode.is_none() && self.ports.is_empty() && (self.requires_tls13 || !self.client_cert_sources.is_empty())
    }
}

/// Parses a PeerAuthentication's `spec` and annotations.
pub(in crate::rules) fn read_peer_authentication(
    object: &SpecField<'_>,
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
) -> PeerAuthenticationSpec {
    let selector = read_selector(spec);
    let ports = spec.get("portLevelMtls");
    if ports.is_some() && selector.is_empty() {
        ports.reject("needs a selector: port settings apply to specific workloads");
    }
    if ports.is_some() && ports.entries().is_empty() {
        ports.reject("is empty; leave it out");
    }
    if !selector.is_empty() && is_root_namespace(&metadata.namespace) {
        let text = format!(
            "has no effect: objects in {} apply to the whole mesh",
            metadata.namespace
        );
        spec.get("selector").warn_keep_checking(text);
    }
    let read_port = |(key, field): (&str, SpecField<'_>)| {
        let port = key.parse::<u16>().ok().filter(|port| *port > 0);
        let port = port.or_else(|| field.reject_as_none(format!("{key:?} is not a port from 1 to 65535")))?;
        Some((port, read_mtls_mode(&field.get("mode"))))
    };
    let annotation = |key: &str| object.get("metadata").get("annotations").get(key);
    let version = metadata.annotations.get(MIN_TLS_VERSION);
    if !matches!(version, None | Some("1.2" | "1.3")) {
        annotation(MIN_TLS_VERSION).reject("is not a supported version; write \"1.2\" or \"1.3\"");
    }
    let sources = metadata
        .annotations
        .get(CLIENT_CERT_FROM)
        .into_iter()
        .flat_map(|list| list.split(','));
    let sources = sources.filter_map(|id| annotation(CLIENT_CERT_FROM).ok_or_reject(SpiffeId::parse(id.trim())));
    PeerAuthenticationSpec {
        requires_tls13: version == Some("1.3"),
        client_cert_sources: sources.collect(),
        mode: read_mtls_mode(&spec.get("mtls").get("mode")),
        ports: ports.entries().into_iter().filter_map(read_port).collect(),
        selector,
    }
}

fn read_mtls_mode(mode: &SpecField<'_>) -> Option<MtlsMode> {
    let read = match mode.text()? {
        "UNSET" => return None,
        "STRICT" => MtlsMode::Strict,
        "PERMISSIVE" => MtlsMode::Permissive,
        "DISABLE" => MtlsMode::Disable,
        other => {
            return mode.reject_as_none(format!("{other} is not one of STRICT, PERMISSIVE, DISABLE and UNSET"));
        }
    };
    if read == MtlsMode::Disable {
        mode.warn_keep_checking("is treated as PERMISSIVE: mesh clients keep using mutual TLS");
    }
    Some(read)
}
