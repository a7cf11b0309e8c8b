//! The keys that sign JWT-SVIDs. Each is derived from an issuing key, so all nodes agree on them and none is stored.
//!
//! A new key signs once it has been published for half of `rotation.publish_wait`. Its predecessor's tokens expire
//! within the other half, because the catalog may then drop the old issuing key. A renewal uses [`RENEWAL_OVERLAP`].

use std::time::Duration;

use aws_lc_rs::{
    agreement, hmac,
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use mesh::{identity::jwt::hash_to_base64url, model::Timestamp};
use serde_json::{Value, json};

use super::{
    certificate::{SKEW, validity_period},
    external::external_issuer,
};
use crate::store::catalog::{AuthorityRecord, CatalogState, RotationStage};

pub(crate) const JWT_ALGORITHM: &str = "ES256";
/// These labels and the derivation must never change: nodes of different releases have to agree.
const SEED_LABEL: &[u8] = b"jwt-svid seed 1";
const PAD_LABEL: &[u8] = b"jwt-svid previous seed 1";
/// Makes a serial number positive, and one byte longer than a random one.
const SERIAL_PREFIX: u8 = 0x40;
/// Not a setting, because raising it would bring back a withdrawn key.
const RENEWAL_OVERLAP: Duration = Duration::from_secs(48 * 3600);

/// The keys that are published at one moment.
pub(crate) struct JwtKeyRing {
    /// Oldest first.
    keys: Vec<EcdsaKeyPair>,
    signer: usize,
    /// When the signing key may be withdrawn, if it has a successor.
    pub(crate) signer_ends: Option<Timestamp>,
}

impl JwtKeyRing {
    /// `None` if the region has no CA yet.
    pub(crate) fn load(state: &CatalogState, publish_wait: Duration, now: Timestamp) -> Option<Self> {
        let authority = state.authority()?;
        let current = derive_secret(&authority.key, SEED_LABEL);
        // Each seed but the last has an entry in `successors`: when the next one was published, and their overlap.
        let (mut seeds, mut successors) = (vec![current], Vec::new());
        if let Some((previous, at)) = recover_previous_seed(authority) {
            seeds.insert(0, previous);
            successors.push((at, RENEWAL_OVERLAP));
        }
        if let Some(RotationStage::Published { at, .. }) = state.rotation().map(|rotation| rotation.stage)
            && let Some(next) = state.next_root().filter(|next| next.authority.key != authority.key)
        {
            seeds.push(derive_secret(&next.authority.key, SEED_LABEL));
            successors.push((at, publish_wait));
        }
        let count_past = |divisor: u32| {
            let last = successors
                .iter()
                .rposition(|&(at, overlap)| now >= at.plus(overlap / divisor));
            last.map_or(0, |index| index + 1)
        };
        let (withdrawn, retired) = (count_past(1), count_past(2));
        Some(Self {
            keys: seeds
                .into_iter()
                .skip(withdrawn)
                .map(derive_key_pair)
                .collect::<Option<_>>()?,
            signer: retired - withdrawn,
            signer_ends: successors[retired..]
                .iter()
                .map(|&(at, overlap)| at.plus(overlap))
                .min(),
        })
    }

    /// The public keys as JWKs. OpenID Connect, SPIFFE bundles and the Workload API each expect another `use`.
    pub(crate) fn public_keys(&self, usage: Option<&str>) -> Vec<Value> {
        let encode = |key: &EcdsaKeyPair| {
            let point = key.public_key().as_ref();
            let [x, y] = [&point[1..33], &point[33..]].map(|part| URL_SAFE_NO_PAD.encode(part));
            let mut jwk =
                json!({"kty": "EC", "crv": "P-256", "alg": JWT_ALGORITHM, "kid": key_id(key), "x": x, "y": y});
            if let Some(usage) = usage {
                jwk["use"] = usage.into();
            }
            jwk
        };
        self.keys.iter().map(encode).collect()
    }

    pub(crate) fn sign(&self, claims: &Value) -> Option<String> {
        let key = self.keys.get(self.signer)?;
        let header = json!({"alg": JWT_ALGORITHM, "kid": key_id(key), "typ": "JWT"});
        let signed = [&header, claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = key.sign(&SystemRandom::new(), signed.as_bytes()).ok()?;
        Some(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref())))
    }
}

/// The serial number of a renewed issuing certificate. A renewal replaces the issuing key at once, but the old JWT key
/// must sign until verifiers know the new one. So this is the old seed, encrypted with a one-time pad from the new key.
pub(super) fn build_renewal_serial(old_key: &[u8], new_key: &[u8]) -> Vec<u8> {
    let encrypted = derive_secret(old_key, SEED_LABEL) ^ derive_secret(new_key, PAD_LABEL);
    [SERIAL_PREFIX].into_iter().chain(encrypted.to_be_bytes()).collect()
}

/// Reverses [`build_renewal_serial`], and returns the time of the renewal too.
fn recover_previous_seed(authority: &AuthorityRecord) -> Option<(u128, Timestamp)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(authority.chain.first()?).ok()?;
    let encrypted: [u8; 16] = certificate
        .raw_serial()
        .strip_prefix(&[SERIAL_PREFIX])?
        .try_into()
        .ok()?;
    let seed = u128::from_be_bytes(encrypted) ^ derive_secret(&authority.key, PAD_LABEL);
    let renewed_at = validity_period(&certificate).not_before.plus(SKEW);
    external_issuer(authority).is_none().then_some((seed, renewed_at))
}

/// 128 bits are the strength of P-256, and fit into a serial number.
fn derive_secret(issuing_key: &[u8], label: &[u8]) -> u128 {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, issuing_key), label);
    u128::from_be_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

fn derive_key_pair(seed: u128) -> Option<EcdsaKeyPair> {
    let seed = hmac::Key::new(hmac::HMAC_SHA256, &seed.to_be_bytes());
    // One number in four billion is too large for the curve.
    (0..=u8::MAX).find_map(|attempt| {
        let scalar = hmac::sign(&seed, &[attempt]);
        // Only the API for key agreement computes the public key of a scalar.
        let private = agreement::PrivateKey::from_private_key(&agreement::ECDH_P256, scalar.as_ref()).ok()?;
        let public = private.compute_public_key().ok()?;
        EcdsaKeyPair::from_private_key_and_public_key(
            &ECDSA_P256_SHA256_FIXED_SIGNING,
            scalar.as_ref(),
            public.as_ref(),
        )
        .ok()
    })
}

fn key_id(key: &EcdsaKeyPair) -> String {
    hash_to_base64url(key.public_key().as_ref())
}

#[cfg(test)]
mod tests {
    use mesh::{identity::jwt::KeySet, runtime::clock};

    use super::*;
    use crate::{
        identity::authority::{
            RootCa,
            external::testing::{CompanyCa, ExternalCaRegion, set_validity},
        },
        store::catalog::{CatalogCommand, RotateStep},
    };

    const MINUTE: Duration = Duration::from_secs(60);

    fn load_after(region: &ExternalCaRegion, minutes: u32) -> JwtKeyRing {
        let now = Timestamp(region.catalog.at).plus(MINUTE * minutes);
        JwtKeyRing::load(&region.catalog.state, MINUTE * 25, now).unwrap()
    }

    fn accepts(verifier: &JwtKeyRing, signer: &JwtKeyRing) -> bool {
        let keys = json!({"keys": verifier.public_keys(Some("sig"))}).to_string();
        let token = signer.sign(&json!({})).unwrap();
        KeySet::parse(keys.as_bytes()).unwrap().verify(&token, 0.0).is_ok()
    }

    #[track_caller]
    fn assert_smooth_rotation([before, published, switched, after]: &[JwtKeyRing; 4]) {
        assert!(accepts(before, published), "the old key still signs");
        assert!(published.signer_ends.is_some() && switched.signer_ends.is_none());
        assert!(
            accepts(published, switched) && !accepts(before, switched),
            "the new key was published before use"
        );
        assert!(accepts(switched, published), "the old key outlasts its tokens");
        assert!(
            accepts(after, switched) && !accepts(after, before),
            "only the new key remains"
        );
    }

    #[test]
    fn new_anchor_rotates_the_key() {
        let mut region = ExternalCaRegion::new("eu");
        let before = load_after(&region, 0);
        let signed = CompanyCa::root(|_| ()).sign(&region.request(), |_| ());
        region.import(&signed).unwrap();
        region.apply([RotateStep::Publish]);
        let (published, switched) = (load_after(&region, 12), load_after(&region, 13));
        let delayed = load_after(&region, 26);
        assert!(
            accepts(&switched, &delayed) && !accepts(&delayed, &before),
            "a peer that is down does not keep the old key"
        );
        region.apply([RotateStep::Sign]);
        assert_smooth_rotation(&[before, published, switched, load_after(&region, 26)]);
    }

    #[test]
    fn renewal_under_the_own_root_rotates_the_key() {
        let mut region = ExternalCaRegion::new("eu");
        let before = load_after(&region, 0);
        let root = RootCa::create(&region.config.region, &region.config.trust_domain, clock::wall()).unwrap();
        let current = region.catalog.state.authority().map(|it| &**it);
        let renewed = root.renew_issuing_ca(Timestamp(region.catalog.at), current).unwrap();
        region
            .catalog
            .apply_command(CatalogCommand::PutAuthority(renewed.to_record()));
        let [published, switched, after] = [23, 25, 49].map(|hours| load_after(&region, hours * 60));
        let later = Timestamp(region.catalog.at).plus(RENEWAL_OVERLAP * 2);
        let raised = JwtKeyRing::load(&region.catalog.state, RENEWAL_OVERLAP * 3, later).unwrap();
        assert!(
            !accepts(&raised, &before),
            "a longer wait does not bring the old key back"
        );
        assert_smooth_rotation(&[before, published, switched, after]);
    }

    #[test]
    fn renewal_by_an_external_ca_keeps_the_key() {
        let ca = CompanyCa::root(|_| ());
        let mut region = ExternalCaRegion::moved_to("eu", &ca);
        let before = load_after(&region, 0).public_keys(None);
        let signed = ca.sign(&region.request(), |params| {
            set_validity(params, 0, 100);
            params.serial_number = Some(vec![SERIAL_PREFIX; 17].into());
        });
        region.import(&signed).unwrap();
        assert_eq!(load_after(&region, 0).public_keys(None), before);
    }

    /// The expected values were computed with Python's `hmac` and `cryptography`.
    #[test]
    fn derivation_is_the_same_in_every_release() {
        let key = derive_key_pair(derive_secret(b"old", SEED_LABEL)).unwrap();
        assert_eq!(key_id(&key), "P6aAj3RnBIfDKfQsMVzokq3_lbcyj-Y-fvsOVJagMY8");
        assert_eq!(
            URL_SAFE_NO_PAD.encode(build_renewal_serial(b"old", b"new")),
            "QBE3Zzyfph-GtBzgcuN4NnU"
        );
    }
}
