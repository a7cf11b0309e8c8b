"""Seeded signing keys, and their JWKs in the encodings that issuers publish."""

import base64
import datetime
import functools
import random
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa

Json = dict[str, Any]

RSA_ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
# The algorithms of each type of key.
ALGORITHMS = {
    "RSA-1024": ("RS256", "PS256"),
    "RSA-2048": RSA_ALGORITHMS,
    "RSA-3072": RSA_ALGORITHMS,
    "P-256": ("ES256",),
    "P-384": ("ES384",),
    "P-521": ("ES512",),
    "secp256k1": ("ES256K",),
    "Ed25519": ("EdDSA",),
    "Ed448": ("EdDSA",),
    "oct": ("HS256",),
}
CURVES = {"P-256": ec.SECP256R1(), "P-384": ec.SECP384R1(), "P-521": ec.SECP521R1(), "secp256k1": ec.SECP256K1()}
# By size in bits, seeds from which `_derive_rsa_key` gets a prime. Searching for one takes seconds in Python.
PRIME_SEEDS = {512: (149, 307, 417, 1209), 1024: (114, 1261, 1740, 1972), 1536: (299, 2168, 2313)}
EXPONENT = 65537


def encode_base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _derive_rsa_key(rng: random.Random, bits: int) -> rsa.RSAPrivateKey:
    size = bits // 2
    p, q = (random.Random(seed).getrandbits(size) | 3 << (size - 2) | 1 for seed in rng.sample(PRIME_SEEDS[size], 2))
    d = pow(EXPONENT, -1, (p - 1) * (q - 1))
    public = rsa.RSAPublicNumbers(EXPONENT, p * q)
    numbers = rsa.RSAPrivateNumbers(p, q, d, d % (p - 1), d % (q - 1), pow(q, -1, p), public)
    return numbers.private_key(unsafe_skip_rsa_key_validation=True)


def _derive_curve_key(rng: random.Random, curve: ec.EllipticCurve) -> ec.EllipticCurvePrivateKey:
    """One coordinate begins with a zero byte, which some issuers drop."""
    while True:
        key = ec.derive_private_key(rng.getrandbits(curve.key_size - 2), curve)
        point = key.public_key().public_numbers()
        if min(point.x, point.y).bit_length() <= (curve.key_size - 1) // 8 * 8:
            return key


@functools.cache
def private_key(seed: int, key_type: str, number: int = 0) -> Any:
    rng = random.Random(f"{seed} {key_type} {number}")
    if key_type.startswith("RSA"):
        return _derive_rsa_key(rng, int(key_type.removeprefix("RSA-")))
    if key_type in CURVES:
        return _derive_curve_key(rng, CURVES[key_type])
    if key_type == "Ed25519":
        return ed25519.Ed25519PrivateKey.from_private_bytes(rng.randbytes(32))
    return ed448.Ed448PrivateKey.from_private_bytes(rng.randbytes(57)) if key_type == "Ed448" else rng.randbytes(32)


def write_jwk(key: Any, key_type: str, encoding: str = "canonical") -> Json:
    """`sign-byte` is Java's BigInteger.toByteArray(), and `minimal` is Go's big.Int.Bytes()."""

    def text(data: bytes) -> str:
        if encoding == "padded":
            return base64.urlsafe_b64encode(data).decode()
        return base64.b64encode(data).decode() if encoding == "standard-base64" else encode_base64url(data)

    def integer(value: int, bits: int = 0) -> str:
        bits = {"sign-byte": value.bit_length() + 1, "minimal": 0}.get(encoding, bits) or value.bit_length()
        return text(value.to_bytes((bits + 7) // 8 + (encoding == "leading-zero")))

    if key_type == "oct":
        return {"kty": "oct", "k": text(key)}
    if key_type.startswith("Ed"):
        return {"kty": "OKP", "crv": key_type, "x": text(key.public_key().public_bytes_raw())}
    numbers = key.public_key().public_numbers()
    if key_type in CURVES:
        size = key.curve.key_size
        return {"kty": "EC", "crv": key_type, "x": integer(numbers.x, size), "y": integer(numbers.y, size)}
    return {"kty": "RSA", "n": integer(numbers.n), "e": integer(numbers.e)}


def sign_certificate(key: Any, *extensions: x509.ExtensionType) -> x509.Certificate:
    """Returns a self-signed certificate."""
    name = x509.Name.from_rfc4514_string("CN=issuer")
    start, end = datetime.datetime(2020, 1, 1), datetime.datetime(2120, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    is_edwards = isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return builder.sign(key, None if is_edwards else hashes.SHA256())


def write_certificate_fields(key: Any) -> Json:
    certificate = sign_certificate(key)
    chain = [base64.b64encode(certificate.public_bytes(serialization.Encoding.DER)).decode()]
    return {"x5c": chain, "x5t": encode_base64url(certificate.fingerprint(hashes.SHA1()))}
