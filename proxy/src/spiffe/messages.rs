//! The X.509 responses of the SPIFFE Workload API. Certificate lists are concatenated DER. Deterministic, no I/O.

use std::collections::BTreeMap;

use prost::Message;
use rustls_pki_types::CertificateDer;

use super::credentials::ApplicationCredentials;

#[derive(Message)]
struct X509SvidResponse {
    #[prost(message, repeated, tag = "1")]
    svids: Vec<X509Svid>,
    #[prost(btree_map = "string, bytes", tag = "3")]
    federated_bundles: BTreeMap<String, Vec<u8>>,
}

#[derive(Message)]
struct X509Svid {
    #[prost(string, tag = "1")]
    spiffe_id: String,
    #[prost(bytes = "vec", tag = "2")]
    chain: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    bundle: Vec<u8>,
}

#[derive(Message)]
struct X509BundlesResponse {
    #[prost(btree_map = "string, bytes", tag = "2")]
    bundles: BTreeMap<String, Vec<u8>>,
}

pub(super) fn encode_svid_response(credentials: &ApplicationCredentials) -> Vec<u8> {
    let (svid, mut federated_bundles) = (&credentials.svid, encode_bundles(credentials));
    let own_bundle = federated_bundles.remove(svid.id().trust_domain().id().as_str());
    let svids = vec![X509Svid {
        spiffe_id: svid.id().to_string(),
        chain: concatenate(svid.chain().iter().cloned()),
        key: svid.key_pkcs8().to_vec(),
        bundle: own_bundle.unwrap_or_default(),
    }];
    X509SvidResponse {
        svids,
        federated_bundles,
    }
    .encode_to_vec()
}

pub(super) fn encode_bundles_response(credentials: &ApplicationCredentials) -> Vec<u8> {
    let bundles = encode_bundles(credentials);
    X509BundlesResponse { bundles }.encode_to_vec()
}

fn encode_bundles(credentials: &ApplicationCredentials) -> BTreeMap<String, Vec<u8>> {
    let bundles = credentials.bundles.iter();
    bundles
        .map(|(domain, bundle)| (domain.id().to_string(), concatenate(bundle.anchors())))
        .collect()
}

fn concatenate<'a>(certificates: impl Iterator<Item = CertificateDer<'a>>) -> Vec<u8> {
    certificates.flat_map(|der| der.to_vec()).collect()
}
