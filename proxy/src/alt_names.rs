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

    /// Whether a name with a wildcard in its first label covers `wanted`, as in Envoy.
    pub(crate) fn has_wildcard_for(&self, wanted: &str) -> bool {
        let is_host = wanted
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
        let covers = |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(it) if matches_wildcard(it, wanted));
        is_host && wanted.parse::<IpAddr>().is_err() && self.0.iter().any(covers)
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

fn matches_wildcard(pattern: &str, host: &str) -> bool {
    let (pattern, host) = (pattern.to_ascii_lowercase(), host.to_ascii_lowercase());
    let Some(((first, parent), (label, domain))) = pattern.split_once('.').zip(host.split_once('.')) else {
        return false;
    };
    let covered = first
        .split_once('*')
        .and_then(|(start, end)| label.strip_prefix(start)?.strip_suffix(end));
    // A part of an internationalized label has no meaning (RFC 6125, 6.4.3).
    parent == domain && covered.is_some_and(|it| !it.is_empty()) && (first == "*" || !label.starts_with("xn--"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_covers_only_the_first_label_of_a_host() {
        for (name, wanted, expected) in [
            ("*.shop.example", "Till.shop.example", true),
            ("till*.shop.example", "till7.shop.example", true),
            ("till*.shop.example", "door.shop.example", false),
            ("*.shop.example", "a.b.shop.example", false),
            ("*.shop.example", "shop.example", false),
            ("a.*.example", "a.shop.example", false),
            ("*.example", "till@shop.example", false),
            ("*.example", "spiffe://shop.example", false),
            ("*.0.2.1", "192.0.2.1", false),
        ] {
            let names = SubjectAltNames(vec![GeneralName::DNSName(name)]);
            assert_eq!(names.has_wildcard_for(wanted), expected, "{name} {wanted}");
        }
    }
}
