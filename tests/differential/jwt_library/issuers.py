"""Generates issuers: their key sets, where they publish them, and the claims of their tokens."""

import random
from dataclasses import dataclass
from typing import Any

from differential.jwt_library.keys import (
    ALGORITHMS,
    Json,
    encode_base64url,
    private_key,
    write_certificate_fields,
    write_jwk,
)

AUDIENCE = "https://pay.example/api"


@dataclass(frozen=True)
class Product:
    """What one product writes. `name` is only compared: keys always come from this suite's own server."""

    name: str
    key_fields: tuple[str, ...]
    claims: Json


PRODUCTS = {
    "Auth0": Product(
        "https://tenant-{}.auth0.example/",
        ("kid", "alg", "use", "x5c"),
        {"sub": "auth0|65f1", "aud": [AUDIENCE, "https://auth0.example/userinfo"], "https://pay.example/roles": []},
    ),
    "Keycloak": Product(
        "https://keycloak.example/realms/{}",
        ("kid", "alg", "use", "x5c"),
        {"sub": "f:1c2d:zoë", "aud": ["account", AUDIENCE], "jti": "onrtro:7b", "realm_access": {"roles": ["a"]}},
    ),
    "Azure AD": Product(
        "https://login.azure.example/{}/v2.0",
        ("kid", "use", "x5c", "issuer"),
        {"sub": "AAAAAI-kz_", "aud": AUDIENCE, "ver": "2.0", "groups": [f"{group:036}" for group in range(150)]},
    ),
    "Google": Product(
        "accounts-{}.google.example",
        ("kid", "alg", "use"),
        {"sub": "110169484474386276334", "aud": AUDIENCE, "email_verified": True, "name": "山田 🙂"},
    ),
    "Cognito": Product(
        "https://cognito.example/eu-west-1_{}",
        ("kid", "alg", "use"),
        {"sub": "aaaaaaaa-bbbb", "cognito:groups": ["admins"], "token_use": "access", "version": 2},
    ),
    "Kubernetes": Product(
        "https://kubernetes-{}.example",
        ("kid", "alg", "use"),
        {"sub": "system:serviceaccount:shop:web", "aud": [AUDIENCE], "kubernetes.io": {"pod": {"name": "web-0"}}},
    ),
    "script": Product("issuer-{}@example.org", (), {"aud": AUDIENCE}),
}
# Issuers take turns with these, so that a short run has them all. The two lengths have no common factor.
KEY_TYPES = (*ALGORITHMS, "RSA-2048", "P-256", "RSA-2048", "P-384", "RSA-2048", "P-521", "RSA-2048")
ENCODINGS = ("canonical", "sign-byte", "padded", "minimal", "leading-zero", "standard-base64")
# Entries that a verifier must skip (RFC 7517, 5).
UNUSABLE_KEYS: tuple[Json, ...] = (
    {"kty": "AKP", "alg": "ML-DSA-44", "kid": "post-quantum", "pub": "AAAA"},
    {"kty": "OKP", "crv": "X25519", "use": "enc", "kid": "exchange", "x": "A" * 43},
    {"kty": "EC", "crv": "BP-256", "kid": "brainpool", "x": "AQ", "y": "Ag"},
    {"kty": "RSA", "kid": "incomplete", "e": "AQAB"},
    {},
)


@dataclass(frozen=True)
class Issuer:
    number: int
    product: str
    name: str
    audiences: list[str]
    key_type: str
    encoding: str
    algorithm: str
    key: Any
    key_id: str
    # The entry of `key_set` for `key`.
    jwk: Json
    key_set: Json
    # `inline`, or the scheme of the first URL followed by the steps of `KeyServer`.
    source: tuple[str, ...]


def _choose_source(rng: random.Random, number: int) -> tuple[str, ...]:
    def redirect(*forms: str) -> str:
        return f"{rng.choice([301, 302, 303, 307, 308])}-{rng.choice(forms)}"

    scheme = rng.choice(["http", "https"])
    same_scheme = [redirect(scheme, "authority", "path", "relative", "query") for _ in range(10)]
    special = {
        1: ("https", redirect("http")),
        4: ("http", redirect("https"), redirect("path")),
        10: (scheme, *same_scheme),
        13: (scheme, *same_scheme, redirect("path")),
        16: (scheme, "404-path"),
    }
    return special.get(number % 29) or rng.choice([("inline",), (scheme,), (scheme, *same_scheme[:2])])


def generate_issuer(seed: int, number: int) -> Issuer:
    rng = random.Random(f"{seed} issuer {number}")
    product = list(PRODUCTS)[(seed + number) % len(PRODUCTS)]
    key_type, encoding = KEY_TYPES[number % len(KEY_TYPES)], ENCODINGS[(seed + number) % len(ENCODINGS)]
    name, algorithm = PRODUCTS[product].name.format(number), rng.choice(ALGORITHMS[key_type])
    fields = {field for field in PRODUCTS[product].key_fields if rng.random() < 0.9}
    fields |= {field for field in ("kid", "alg", "key_ops") if rng.random() < 0.15}
    key, key_id = private_key(seed, key_type), encode_base64url(rng.randbytes(20))
    if product == "Cognito":
        key_id += "+/="
    optional = {"kid": key_id, "alg": algorithm, "use": "sig", "key_ops": ["verify"], "issuer": name}
    jwk = write_jwk(key, key_type, encoding) | {field: value for field, value in optional.items() if field in fields}
    if "x5c" in fields and key_type != "oct":
        jwk |= write_certificate_fields(key)
    keys = [jwk, write_jwk(private_key(seed, "P-256", 1), "P-256") | {"kid": rng.choice(["previous", key_id])}]
    if product == "Keycloak":
        encryption = {"kid": "encryption", "use": "enc", "alg": "RSA-OAEP"}
        keys.append(write_jwk(private_key(seed, "RSA-2048"), "RSA-2048") | encryption)
    keys.append(write_jwk(private_key(seed, "P-256", 2), "P-256") | {"kid": "agreement", "use": "enc"})
    keys += rng.sample(UNUSABLE_KEYS, rng.randrange(4))
    rng.shuffle(keys)
    audiences = ["cart", AUDIENCE] if "aud" in PRODUCTS[product].claims and rng.random() < 0.8 else []
    source = _choose_source(rng, number)
    return Issuer(
        number, product, name, audiences, key_type, encoding, algorithm, key, key_id, jwk, {"keys": keys}, source
    )
