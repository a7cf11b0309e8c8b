//! Verifies JWT signatures and validity periods (RFC 7515 and 7519). Only asymmetric algorithms are accepted.
//! Deterministic, no I/O.

use aws_lc_rs::{
    rsa::PublicKeyComponents,
    signature::{
        ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ECDSA_P521_SHA512_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
        RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384,
        RSA_PSS_2048_8192_SHA512, RsaParameters, UnparsedPublicKey, VerificationAlgorithm,
    },
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use thiserror::Error;

#[doc(hidden)]
pub use crate::compat::spiffe_jwt::*;

/// Allowed clock skew, in seconds.
const LEEWAY: f64 = 60.0;

/// The reason a JWT was rejected.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[expect(missing_docs, reason = "the error messages document the variants")]
pub enum JwtError {
    #[error("malformed token")]
    Malformed,
    #[error("the token's algorithm is not supported")]
    Algorithm,
    #[error("the token is signed with an unknown key")]
    UnknownKey,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet")]
    Early,
    #[error("the token's issuer is not allowed")]
    Issuer,
    #[error("the token is for another audience")]
    Audience,
    #[error("a required token is missing")]
    Missing,
    #[error("the issuer's keys are unavailable")]
    NoKeys,
}

/// The public keys of an issuer.
#[derive(Debug, Default)]
pub struct KeySet(Vec<IssuerKey>);

#[derive(Debug)]
struct IssuerKey {
    id: Option<String>,
    algorithm: Option<String>,
    material: KeyMaterial,
}

#[derive(Debug)]
enum KeyMaterial {
    /// An RSA public key: modulus and exponent.
    Rsa(Vec<u8>, Vec<u8>),
    /// An elliptic curve public key: the curve's name and a point on it.
    Curve(String, Vec<u8>),
}

/// Precedes a platform's token in a certificate request, so that no registry of any release shows it to Kubernetes.
#[doc(hidden)]
pub const OIDC_TOKEN_PREFIX: &str = "oidc:";

/// SHA-256 in base64url: the challenge for a PKCE verifier, and the nonce for a CSR.
#[doc(hidden)]
#[must_use]
pub fn hash_to_base64url(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(bytes))
}

fn decode_base64url(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// Decodes a number in a JWK, without the leading zeros that some issuers add and others drop.
fn decode_key_integer(text: &str) -> Option<Vec<u8>> {
    Some(
        decode_key_bytes(text)?
            .into_iter()
            .skip_while(|byte| *byte == 0)
            .collect(),
    )
}

/// Decodes a field of a JWK. Some issuers use the standard base64 alphabet.
fn decode_key_bytes(text: &str) -> Option<Vec<u8>> {
    decode_base64url(&text.replace('+', "-").replace('/', "_"))
}

/// Encodes an uncompressed curve point: the tag 4, then both coordinates at the curve's full length.
fn encode_point(curve: &str, coordinates: [Vec<u8>; 2]) -> Vec<u8> {
    let length: usize = match curve {
        "P-256" => 32,
        "P-384" => 48,
        "P-521" => 66,
        _ => 0,
    };
    let mut point = vec![4];
    for coordinate in coordinates {
        point.resize(point.len() + length.saturating_sub(coordinate.len()), 0);
        point.extend(coordinate);
    }
    point
}

impl KeySet {
    /// Parses a JWK set, skipping unsupported keys. Returns `None` if no key remains.
    pub fn parse(json: &[u8]) -> Option<Self> {
        let set: Value = serde_json::from_slice(json).ok()?;
        let jwks = set.get("keys")?.as_array()?;
        let keys: Vec<_> = jwks.iter().filter_map(IssuerKey::from_jwk).collect();
        (!keys.is_empty()).then_some(Self(keys))
    }

    /// Returns the unverified `iss` claim, to be used only for selecting keys. The outer `None` means that the token is
    /// malformed.
    pub fn claimed_issuer(token: &str) -> Option<Option<String>> {
        let claims = decode_json_object(token.split('.').nth(1)?)?;
        Some(claims.get("iss").and_then(Value::as_str).map(str::to_owned))
    }

    /// Verifies the token and returns its claims. `now` is in seconds since the Unix epoch.
    pub fn verify(&self, token: &str, now: f64) -> Result<Map<String, Value>, JwtError> {
        let (signed, signature) = token.rsplit_once('.').ok_or(JwtError::Malformed)?;
        let (head, body) = signed.split_once('.').ok_or(JwtError::Malformed)?;
        let signature = decode_base64url(signature).ok_or(JwtError::Malformed)?;
        let head = decode_json_object(head).ok_or(JwtError::Malformed)?;
        // Unsupported critical extensions must be rejected (RFC 7515, 4.1.11).
        if head.contains_key("crit") {
            return Err(JwtError::Algorithm);
        }
        let algorithm = head.get("alg").and_then(Value::as_str).ok_or(JwtError::Malformed)?;
        let id = read_optional_string(&head, "kid")?;
        let fits = |key: &&IssuerKey| {
            let has_id = id.is_none() || key.id.is_none() || key.id.as_deref() == id;
            has_id && key.algorithm.as_deref().is_none_or(|own| own == algorithm)
        };
        let mut last_error = JwtError::UnknownKey;
        for key in self.0.iter().filter(fits) {
            match key.verify(algorithm, signed.as_bytes(), &signature) {
                Ok(()) => {
                    let claims = decode_json_object(body).ok_or(JwtError::Malformed)?;
                    // Policies could not name a subject that is not a string.
                    read_optional_string(&claims, "sub")?;
                    return check_validity_period(&claims, now).map(|()| claims);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

fn decode_json_object(part: &str) -> Option<Map<String, Value>> {
    match serde_json::from_slice(&decode_base64url(part)?).ok()? {
        Value::Object(object) => Some(object),
        _ => None,
    }
}

fn read_optional_string<'a>(object: &'a Map<String, Value>, key: &str) -> Result<Option<&'a str>, JwtError> {
    let value = object.get(key).map(|value| value.as_str().ok_or(JwtError::Malformed));
    value.transpose()
}

fn check_validity_period(claims: &Map<String, Value>, now: f64) -> Result<(), JwtError> {
    let time = |key| match claims.get(key) {
        None => Ok(None),
        Some(value) => value.as_f64().map(Some).ok_or(JwtError::Malformed),
    };
    if time("exp")?.is_some_and(|end| now > end + LEEWAY) {
        return Err(JwtError::Expired);
    }
    if time("nbf")?.is_some_and(|begin| now < begin - LEEWAY) {
        return Err(JwtError::Early);
    }
    Ok(())
}

impl IssuerKey {
    fn from_jwk(key: &Value) -> Option<Self> {
        let text = |name| key.get(name).and_then(Value::as_str);
        let integer = |name| decode_key_integer(text(name)?);
        if text("use").is_some_and(|usage| usage != "sig") {
            return None;
        }
        let material = match text("kty")? {
            "RSA" => KeyMaterial::Rsa(integer("n")?, integer("e")?),
            "EC" => {
                let curve = text("crv")?;
                KeyMaterial::Curve(curve.to_owned(), encode_point(curve, [integer("x")?, integer("y")?]))
            }
            "OKP" => KeyMaterial::Curve(text("crv")?.to_owned(), decode_key_bytes(text("x")?)?),
            _ => return None,
        };
        Some(Self {
            id: text("kid").map(str::to_owned),
            algorithm: text("alg").map(str::to_owned),
            material,
        })
    }

    /// Verifies a signature. `algorithm` comes from the untrusted token and must match the key type.
    fn verify(&self, algorithm: &str, signed: &[u8], signature: &[u8]) -> Result<(), JwtError> {
        let verified = match &self.material {
            KeyMaterial::Rsa(n, e) => {
                let parameters: &RsaParameters = match algorithm {
                    "RS256" => &RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &RSA_PSS_2048_8192_SHA256,
                    "PS384" => &RSA_PSS_2048_8192_SHA384,
                    "PS512" => &RSA_PSS_2048_8192_SHA512,
                    _ => return Err(JwtError::Algorithm),
                };
                PublicKeyComponents { n, e }.verify(parameters, signed, signature)
            }
            KeyMaterial::Curve(curve, point) => {
                let parameters: &'static dyn VerificationAlgorithm = match (algorithm, curve.as_str()) {
                    ("ES256", "P-256") => &ECDSA_P256_SHA256_FIXED,
                    ("ES384", "P-384") => &ECDSA_P384_SHA384_FIXED,
                    ("ES512", "P-521") => &ECDSA_P521_SHA512_FIXED,
                    ("EdDSA" | "Ed25519", "Ed25519") => &ED25519,
                    _ => return Err(JwtError::Algorithm),
                };
                UnparsedPublicKey::new(parameters, point).verify(signed, signature)
            }
        };
        verified.map_err(|_| JwtError::Signature)
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod testing {
    //! A JWT issuer for tests.

    use aws_lc_rs::{
        rand::SystemRandom,
        signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
    };

    use super::*;

    #[doc(hidden)]
    pub use crate::compat::spiffe_jwt_testing::*;

    /// Signs tokens with a single key whose ID is `one`.
    pub struct TestJwtSigner(EcdsaKeyPair);

    impl TestJwtSigner {
        /// Creates a signer with a new key.
        pub fn generate() -> Self {
            Self(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("the curve is built in"))
        }

        /// Returns the public key as a JWK set.
        pub fn jwks(&self) -> String {
            let point = self.0.public_key().as_ref();
            let [x, y] = [&point[1..33], &point[33..]].map(|part| URL_SAFE_NO_PAD.encode(part));
            let key = serde_json::json!({"kty": "EC", "crv": "P-256", "kid": "one", "x": x, "y": y});
            serde_json::json!({"keys": [{"kty": "new"}, key]}).to_string()
        }

        /// Signs a token with ES256, regardless of the header's `alg`.
        pub fn sign(&self, head: &Value, claims: &Value) -> String {
            let parts = [head, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
            let signed = parts.join(".");
            let signature = self.0.sign(&SystemRandom::new(), signed.as_bytes());
            let signature = signature.expect("the key is valid");
            format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{testing::TestJwtSigner, *};

    #[test]
    fn only_correctly_signed_unexpired_tokens_are_accepted() {
        let (signer, other) = (TestJwtSigner::generate(), TestJwtSigner::generate());
        let keys = KeySet::parse(signer.jwks().as_bytes()).unwrap();
        let head = json!({"alg": "ES256", "kid": "one"});
        let claims = json!({"sub": "ann", "exp": 1000, "nbf": 500});
        let good = signer.sign(&head, &claims);
        assert_eq!(keys.verify(&good, 900.0).unwrap()["sub"], "ann");
        let unsigned = good.rsplit_once('.').unwrap().0;
        for (token, now, error) in [
            (good.clone(), 1100.0, JwtError::Expired),
            (good.clone(), 400.0, JwtError::Early),
            (other.sign(&head, &claims), 900.0, JwtError::Signature),
            (
                signer.sign(&json!({"alg": "ES256", "kid": "two"}), &claims),
                900.0,
                JwtError::UnknownKey,
            ),
            (
                signer.sign(&json!({"alg": "none"}), &claims),
                900.0,
                JwtError::Algorithm,
            ),
            (
                signer.sign(&json!({"alg": "HS256"}), &claims),
                900.0,
                JwtError::Algorithm,
            ),
            (
                signer.sign(&json!({"alg": "ES256", "crit": ["b64"]}), &claims),
                900.0,
                JwtError::Algorithm,
            ),
            (signer.sign(&head, &json!({"exp": "soon"})), 900.0, JwtError::Malformed),
            (signer.sign(&head, &json!({"sub": 7})), 900.0, JwtError::Malformed),
            (
                signer.sign(&json!({"alg": "ES256", "kid": 7}), &claims),
                900.0,
                JwtError::Malformed,
            ),
            (format!("{unsigned}."), 900.0, JwtError::Signature),
            (unsigned.to_owned(), 900.0, JwtError::Malformed),
            ("a.b.c".to_owned(), 900.0, JwtError::Malformed),
            (String::new(), 900.0, JwtError::Malformed),
        ] {
            assert_eq!(keys.verify(&token, now), Err(error), "{token}");
        }
    }

    #[test]
    fn coordinates_are_restored_to_the_length_of_their_curve() {
        for (curve, length) in [("P-256", 32), ("P-384", 48), ("P-521", 66)] {
            let (short, full) = (vec![1; length - 1], vec![0xff; length]);
            let [x, y] = [short.clone(), [vec![0], full.clone()].concat()].map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
            let key = IssuerKey::from_jwk(&json!({"kty": "EC", "crv": curve, "x": x, "y": y})).unwrap();
            let expected = [vec![4, 0], short, full].concat();
            assert!(
                matches!(&key.material, KeyMaterial::Curve(_, point) if *point == expected),
                "{key:?}"
            );
        }
    }

    /// Test vector from RFC 7515, appendix A.2.
    #[test]
    fn rfc_7515_example_token_verifies_with_each_encoding_of_its_key() {
        let n = "ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMs\
                 D1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdV\
                 MTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ";
        let token = "eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ.\
                     cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZ\
                     cAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-e\
                     OkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw";
        let with_sign_byte = URL_SAFE_NO_PAD.encode([vec![0], decode_base64url(n).unwrap()].concat());
        let standard = format!("{}==", n.replace('-', "+").replace('_', "/"));
        for (n, e) in [
            (n, "AQAB"),
            (with_sign_byte.as_str(), "AQAB"),
            (n, "AAEAAQ"),
            (standard.as_str(), "AQAB"),
        ] {
            let set = json!({"keys": [{"kty": "RSA", "n": n, "e": e}]}).to_string();
            let keys = KeySet::parse(set.as_bytes()).unwrap();
            assert_eq!(keys.verify(token, 1_300_000_000.0).unwrap()["iss"], "joe", "{set}");
        }
    }
}
