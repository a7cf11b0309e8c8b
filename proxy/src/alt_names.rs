//! The subject alternative names of a certificate from outside the mesh. Deterministic, no I/O.

use std::net::IpAddr;

use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// Empty for a certificate that cannot be parsed.
pub(crate) struct SubjectAltNames<'a>(Vec<GeneralName<'a>>);

impl<'a> SubjectAltNames<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Self {
        let Ok((_, certificate)) = parse_x509_certificate(der) else {
            return Self(Vec::new());
        };
        let extension = certificate.subject_alternative_name().ok().flatten();
        Self(extension.map(|it| it.value.general_names.clone()).unwrap_or_default())
    }

    /// A wildcard matches only itself.
    pub(crate) fn has_dns_name(&self, wanted: &str) -> bool {
        let mut names = self.0.iter();
        names.any(|name| matches!(name, GeneralName::DNSName(name) if name.eq_ignore_ascii_case(wanted)))
    }

    /// An IP or email address.
    pub(crate) fn has_address(&self, wanted: &str) -> bool {
        match wanted.parse() {
            Ok(IpAddr::V4(ip)) => self.0.contains(&GeneralName::IPAddress(&ip.octets())),
            Ok(IpAddr::V6(ip)) => self.0.contains(&GeneralName::IPAddress(&ip.octets())),
            Err(_) => self.0.contains(&GeneralName::RFC822Name(wanted)),
        }
    }

    pub(crate) fn has_uri(&self, wanted: &str) -> bool {
        self.0.contains(&GeneralName::URI(wanted))
    }
}
