//! Checks that a CA certificate permits everything that the region issues. Proxies stop at the region's own anchor, so
//! the external CA's constraints are enforced here. Deterministic, no I/O.

use mesh::{
    identity::{TrustDomain, system},
    model::Timestamp,
    rules::expiry::format_time,
};
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, GeneralSubtree, NameConstraints, ParsedExtension},
};

use super::is_self_issued;
use crate::identity::authority::certificate::{SKEW, validity_period};

/// Returns the certificate's expiry, or its problem. `depth` is the number of CAs below it.
pub(super) fn check_ca_certificate(
    certificate: &X509Certificate<'_>,
    depth: usize,
    domain: &TrustDomain,
    now: Timestamp,
) -> Result<Timestamp, String> {
    let is_root = is_self_issued(certificate);
    if depth == 0 && is_root {
        return Err("has the same subject as its issuer; keep the subject of the request".to_owned());
    }
    let is_version_1_root = is_root && certificate.version().0 == 0;
    if !certificate.is_ca() && !is_version_1_root {
        return Err("is not a CA; sign it as a subordinate CA, with basicConstraints CA:TRUE".to_owned());
    }
    let usage = certificate.key_usage().ok().flatten();
    if !usage.map_or(depth > 0, |usage| usage.value.key_cert_sign()) {
        return Err("may not sign certificates; give it the key usage keyCertSign".to_owned());
    }
    let validity = validity_period(certificate);
    if validity.not_after <= now {
        return Err(format!("expired at {}; renew it", format_time(validity.not_after)));
    }
    if validity.not_before > now.plus(SKEW) {
        return Err(format!(
            "is not valid before {}; check the clocks",
            format_time(validity.not_before)
        ));
    }
    let id = domain.id();
    let is_foreign = |name: &GeneralName<'_>| matches!(name, GeneralName::URI(uri) if *uri != id.as_str());
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(it) if it.path_len_constraint.is_some_and(|max| depth > max as usize) => {
                return Err(format!(
                    "has too small a path length; sign under a CA with pathlen {depth} or more"
                ));
            }
            ParsedExtension::ExtendedKeyUsage(it) if !(it.server_auth && it.client_auth) => {
                return Err("has an extended key usage without serverAuth and clientAuth; allow both".to_owned());
            }
            ParsedExtension::SubjectAlternativeName(it) if !is_root && it.general_names.iter().any(is_foreign) => {
                return Err(format!(
                    "has a URI name other than {id}, which proxies reject; remove it"
                ));
            }
            ParsedExtension::NameConstraints(it) => check_name_constraints(it, domain)?,
            ParsedExtension::UnsupportedExtension { .. } | ParsedExtension::ParseError { .. } if extension.critical => {
                return Err(format!(
                    "has the unknown critical extension {}; remove it",
                    extension.oid
                ));
            }
            _ => {}
        }
    }
    Ok(validity.not_after)
}

fn check_name_constraints(constraints: &NameConstraints<'_>, domain: &TrustDomain) -> Result<(), String> {
    let permitted = constraints.permitted_subtrees.as_deref().unwrap_or_default();
    let excluded = constraints.excluded_subtrees.as_deref().unwrap_or_default();
    let allowed = match_uri_subtrees(permitted, domain);
    let is_permitted = allowed.is_empty() || allowed.contains(&true);
    if !is_permitted || match_uri_subtrees(excluded, domain).contains(&true) {
        return Err(format!(
            "has name constraints that exclude the trust domain; permit URI:{domain}"
        ));
    }
    let limits_names =
        |it: &GeneralSubtree<'_>| matches!(it.base, GeneralName::DNSName(_) | GeneralName::DirectoryName(_));
    let excluded = excluded.iter().filter(|it| !is_unused_dns_domain(&it.base));
    if permitted.iter().chain(excluded).any(limits_names) {
        return Err(format!(
            "has name constraints on DNS or directory names, but a workload's certificate has its ID as a DNS name \
             and no company subject; constrain only URI:{domain}"
        ));
    }
    Ok(())
}

/// Whether a certificate constrains URI names. TLS handshakes cannot verify a path through such a CA.
pub(crate) fn has_uri_constraint(der: &[u8]) -> bool {
    let Ok(certificate) = super::parse(der) else {
        return false;
    };
    let Ok(Some(found)) = certificate.name_constraints() else {
        return false;
    };
    let lists = found
        .value
        .permitted_subtrees
        .iter()
        .chain(&found.value.excluded_subtrees);
    lists.flatten().any(|it| matches!(it.base, GeneralName::URI(_)))
}

/// The DNS names that the region issues have a single label, except the controller's.
fn is_unused_dns_domain(base: &GeneralName<'_>) -> bool {
    matches!(base, GeneralName::DNSName(name) if name.contains('.') && !system::CONTROLLER_HOST.ends_with(&name.to_ascii_lowercase()))
}

/// For each URI subtree, whether it contains the trust domain. A leading dot means subdomains (RFC 5280, 4.2.1.10).
fn match_uri_subtrees(subtrees: &[GeneralSubtree<'_>], domain: &TrustDomain) -> Vec<bool> {
    let matches = subtrees.iter().filter_map(|subtree| match subtree.base {
        GeneralName::URI(base) if base.starts_with('.') => Some(domain.as_str().ends_with(&base.to_ascii_lowercase())),
        GeneralName::URI(base) => Some(domain.as_str().eq_ignore_ascii_case(base)),
        _ => None,
    });
    matches.collect()
}
