//! Adds the certificate that a trusted ingress has verified to `x-forwarded-client-cert`, in Envoy's format.
//! Deterministic, no I/O.

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderValue};
use mesh::identity::{SpiffeId, certificate_fingerprint};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

use crate::http::headers::{CLIENT_CERT, get_header_str, has_confusable_prefix, remove_matching_headers};

/// Where an ingress puts the certificate (RFC 9440).
const SOURCE_HEADER: &str = "client-cert";

/// Does nothing unless the workload trusts some ingress. Then no other sender's `client-cert` passes.
pub(super) fn forward_client_cert(headers: &mut HeaderMap, sender: Option<&SpiffeId>, trusted: &[SpiffeId]) {
    if trusted.is_empty() {
        return;
    }
    if !sender.is_some_and(|it| trusted.contains(it)) {
        let is_source = |name: &str| name.len() == SOURCE_HEADER.len() && has_confusable_prefix(name, SOURCE_HEADER);
        remove_matching_headers(headers, |name| is_source(name.as_str()));
    } else if let Some(value) = prepend_element(headers) {
        headers.insert(CLIENT_CERT, value);
    }
}

fn prepend_element(headers: &HeaderMap) -> Option<HeaderValue> {
    let encoded = get_header_str(headers, SOURCE_HEADER)?.trim_matches(':');
    let der = STANDARD.decode(encoded).ok()?;
    let (_, leaf) = parse_x509_certificate(&der).ok()?;
    let lines = Vec::from_iter(encoded.as_bytes().chunks(64).map(String::from_utf8_lossy)).join("%0A");
    let body = lines.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
    let mut fields = vec![
        format!("Hash={}", certificate_fingerprint(&der)),
        format!("Cert=\"-----BEGIN%20CERTIFICATE-----%0A{body}%0A-----END%20CERTIFICATE-----%0A\""),
        format!("Subject=\"{}\"", format_subject(leaf.subject()).unwrap_or_default()),
    ];
    // A client may choose its names, so none may look like a further field.
    let is_plain = |name: &str| {
        name.bytes()
            .all(|it| it.is_ascii_graphic() && !b",;=\"\\".contains(&it))
    };
    let names = leaf.subject_alternative_name().ok().flatten();
    for name in names.iter().flat_map(|it| &it.value.general_names) {
        match name {
            GeneralName::URI(uri) if is_plain(uri) => fields.push(format!("URI={uri}")),
            GeneralName::DNSName(host) if is_plain(host) => fields.push(format!("DNS={host}")),
            _ => {}
        }
    }
    let own = get_header_str(headers, CLIENT_CERT)?;
    HeaderValue::try_from(format!("{},{own}", fields.join(";"))).ok()
}

/// Formats a name as in RFC 2253, with its hexadecimal escapes. `None` if a value is not text.
fn format_subject(name: &x509_parser::x509::X509Name<'_>) -> Option<String> {
    use x509_parser::objects::{oid_registry, oid2abbrev};
    let escape = |byte: u8| match byte {
        b' '..=b'~' if !b",;=\"\\+<>#".contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\{byte:02X}"),
    };
    let mut parts = Vec::new();
    for attribute in name.iter_attributes() {
        let oid = attribute.attr_type();
        let key = oid2abbrev(oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned);
        let value: String = attribute.as_str().ok()?.bytes().map(escape).collect();
        parts.push(format!("{key}={value}"));
    }
    parts.reverse();
    Some(parts.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clients_names_cannot_add_fields() {
        let mut params = rcgen::CertificateParams::new(["a.example", "b;URI=c"].map(str::to_owned)).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "a\";URI=b");
        let leaf = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let mut headers = HeaderMap::new();
        headers.insert(CLIENT_CERT, HeaderValue::from_static("By=own"));
        headers.insert(
            SOURCE_HEADER,
            format!(":{}:", STANDARD.encode(leaf.der())).parse().unwrap(),
        );
        let value = prepend_element(&headers).unwrap();
        let end = r#";Subject="CN=a\22\3BURI\3Db";DNS=a.example,By=own"#;
        assert!(value.to_str().unwrap().ends_with(end), "{value:?}");
    }
}
