//! The self-signed trust anchor of an externally signed issuing certificate.

use rcgen::{DistinguishedName, DnType, DnValue, KeyIdMethod, KeyPair, string::BmpString};
use x509_parser::{
    certificate::X509Certificate,
    der_parser::asn1_rs::Tag,
    extensions::{GeneralName, ParsedExtension},
    x509::AttributeTypeAndValue,
};

use super::{ChainError, ExternalCaContext, parse, parse_issuing, public_key};
use crate::{
    identity::authority::certificate::{ROOT_LIFETIME, backdate_for_skew, build_ca_params},
    store::catalog::{AuthorityRecord, CatalogState},
};

const UNSUPPORTED_SUBJECT: &str = "has a repeated or unsupported attribute in its subject; keep that of the request";

pub(super) fn create_anchor(record: &AuthorityRecord, context: &ExternalCaContext<'_>) -> Result<Vec<u8>, ChainError> {
    let issuing = parse_issuing(record)?;
    let span = backdate_for_skew(context.now)..record.not_after.max(context.now.plus(ROOT_LIFETIME));
    let mut params = build_ca_params("issuing", context.region, context.domain, 0, span)?;
    params.distinguished_name = copy_subject(&issuing)?;
    if let Some(id) = key_identifier(&issuing) {
        params.key_identifier_method = KeyIdMethod::PreSpecified(id);
    }
    let anchor = params.self_signed(&KeyPair::try_from(record.key.as_slice())?)?;
    let anchor = find_own_anchor(record, [anchor.der().to_vec()]);
    anchor.ok_or_else(|| ChainError::in_certificate(&issuing, UNSUPPORTED_SUBJECT))
}

/// The anchor that directly verifies what `record` issues. OpenSSL also compares the key identifier.
pub(crate) fn find_own_anchor<T: AsRef<[u8]>>(
    record: &AuthorityRecord,
    anchors: impl IntoIterator<Item = T>,
) -> Option<T> {
    let issuing = parse_issuing(record).ok()?;
    let fits = |anchor: X509Certificate<'_>| {
        public_key(&anchor) == public_key(&issuing)
            && anchor.subject().as_raw() == issuing.subject().as_raw()
            && key_identifier(&issuing).is_none_or(|id| Some(id) == key_identifier(&anchor))
    };
    anchors.into_iter().find(|der| parse(der.as_ref()).is_ok_and(fits))
}

/// Describes an anchor through which others can sign this region's names.
pub(crate) fn describe_shared_anchor(state: &CatalogState) -> Option<String> {
    let (own, issuing) = (state.own_bundle()?, parse_issuing(state.authority()?).ok()?);
    own.anchors().find_map(|der| {
        let anchor = parse(&der).ok()?;
        let has_key = |der: &[u8]| parse(der).is_ok_and(|other| public_key(&other) == public_key(&anchor));
        let mut peers = state.bundles().filter(|bundle| bundle.region() != own.region());
        let subject = anchor.subject().to_string();
        if let Some(peer) = peers.find(|bundle| bundle.anchors().any(|der| has_key(&der))) {
            let peer = peer.region();
            return Some(format!(
                "region {peer} has the same trust anchor {subject:?}, so it can sign this region's names"
            ));
        }
        let is_own = has_uri_name(&anchor) || public_key(&anchor) == public_key(&issuing);
        (!is_own).then(|| format!("{subject:?} is a trust anchor, so every CA under it can sign this region's names"))
    })
}

/// An anchor with a URI name belongs to this trust domain; no other name is accepted.
fn has_uri_name(anchor: &X509Certificate<'_>) -> bool {
    let names = anchor.subject_alternative_name().ok().flatten();
    names.is_some_and(|names| {
        names
            .value
            .general_names
            .iter()
            .any(|name| matches!(name, GeneralName::URI(_)))
    })
}

/// Keeps the string types, because verifiers compare names byte for byte.
pub(super) fn copy_subject(certificate: &X509Certificate<'_>) -> Result<DistinguishedName, ChainError> {
    let mut subject = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let copy = copy_attribute(attribute);
        let (kind, value) = copy.ok_or_else(|| ChainError::in_certificate(certificate, UNSUPPORTED_SUBJECT))?;
        subject.push(kind, value);
    }
    Ok(subject)
}

fn copy_attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<(DnType, DnValue)> {
    let oid: Vec<u64> = attribute.attr_type().iter()?.collect();
    let bytes = attribute.attr_value().data;
    let text = std::str::from_utf8(bytes).ok();
    let value = match attribute.attr_value().header.tag() {
        Tag::Utf8String => DnValue::Utf8String(text?.to_owned()),
        Tag::PrintableString => DnValue::PrintableString(text?.try_into().ok()?),
        Tag::Ia5String => DnValue::Ia5String(text?.try_into().ok()?),
        Tag::T61String => DnValue::TeletexString(text?.try_into().ok()?),
        Tag::BmpString => DnValue::BmpString(BmpString::from_utf16be(bytes.to_vec()).ok()?),
        _ => return None,
    };
    Some((DnType::from_oid(&oid), value))
}

fn key_identifier(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate
        .extensions()
        .iter()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        })
}
