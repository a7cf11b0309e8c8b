"""Generates tokens. They are assembled here, because PyJWT refuses to write many of them."""

import json
import random
import time
from dataclasses import dataclass
from typing import Any

import jwt

from differential.jwt_library.issuers import AUDIENCE, PRODUCTS, Issuer
from differential.jwt_library.keys import ALGORITHMS, Json, encode_base64url, private_key, write_jwk

ABSENT = object()
HEADER_CHANGES: dict[str, Json] = {
    "no kid": {"kid": ABSENT},
    "unknown kid": {"kid": "unknown"},
    "numeric kid": {"kid": 7},
    "no typ": {"typ": ABSENT},
    "access token typ": {"typ": "at+jwt", "x5t": "bm90LXVzZWQ", "nonce": "n"},
    "no alg": {"alg": ABSENT},
    "unknown crit": {"crit": ["region"], "region": "eu"},
}
SIGNER_CHANGES = ("other algorithm", "alg none", "public key as secret", "embedded key", "encryption key")
TEXT_CHANGES = ("changed claims", "changed header", "changed signature", "short signature", "no signature")
FORM_CHANGES = ("two parts", "four parts", "padded parts", "indented JSON")


def _list_claim_changes(now: int, issuer: str) -> dict[str, Json]:
    """The leeway is 60 s. No time is so close to it that a slow run could change the verdict."""
    return {
        "expired": {"exp": now - 65},
        "expired within leeway": {"exp": now - 1},
        "fractional exp": {"exp": now + 600.25, "iat": now - 0.5, "nbf": now - 0.5},
        "fractional and expired": {"exp": now - 65.5},
        "exp in milliseconds": {"exp": now * 1000},
        "zero exp": {"exp": 0},
        "negative exp": {"exp": -1},
        "null exp": {"exp": None},
        "exp as text": {"exp": str(now + 600)},
        "no times": {"exp": ABSENT, "iat": ABSENT, "nbf": ABSENT},
        "early": {"nbf": now + 600},
        "early within leeway": {"nbf": now + 55},
        "zero nbf": {"nbf": 0},
        "future iat": {"iat": now + 600},
        "numeric jti": {"jti": 7},
        "numeric sub": {"sub": 7},
        "no sub": {"sub": ABSENT},
        "aud as text": {"aud": AUDIENCE},
        "aud as list": {"aud": ["other", AUDIENCE]},
        "aud with a number": {"aud": [7, AUDIENCE]},
        "other aud": {"aud": AUDIENCE + "/x"},
        "aud with spaces": {"aud": f"cart {AUDIENCE}"},
        "empty aud": {"aud": []},
        "no aud": {"aud": ABSENT},
        "other iss": {"iss": issuer + "/"},
        "iss in upper case": {"iss": issuer.upper()},
        "iss as list": {"iss": [issuer]},
        "no iss": {"iss": ABSENT},
    }


CHANGES = (*HEADER_CHANGES, *SIGNER_CHANGES, *TEXT_CHANGES, *FORM_CHANGES, *_list_claim_changes(0, ""))


@dataclass(frozen=True)
class Token:
    change: str
    header: Json
    claims: Json
    text: str


def _merge(fields: Json, changes: Json) -> Json:
    return {name: value for name, value in (fields | changes).items() if value is not ABSENT}


def _choose_signer(seed: int, rng: random.Random, issuer: Issuer, change: str) -> tuple[Any, str, Json]:
    """Returns the key, the algorithm and additional header fields."""
    if change == "other algorithm":
        return issuer.key, rng.choice(ALGORITHMS[issuer.key_type]), {}
    if change == "alg none":
        return None, "none", {}
    if change == "public key as secret":
        return json.dumps(issuer.jwk).encode(), "HS256", {}
    if change == "embedded key":
        key = private_key(seed, "P-256", 3)
        return key, "ES256", {"jwk": write_jwk(key, "P-256")}
    if change == "encryption key":
        return private_key(seed, "P-256", 2), "ES256", {"kid": "agreement"}
    return issuer.key, issuer.algorithm, {}


def generate_token(seed: int, number: int, issuer: Issuer) -> Token:
    """Every fourth token is as the issuer writes it. The others have one change each."""
    rng, now = random.Random(f"{seed} token {number}"), int(time.time())
    change = "unchanged" if number % 4 == 0 else CHANGES[(seed + number - number // 4) % len(CHANGES)]
    key, algorithm, fields = _choose_signer(seed, rng, issuer, change)
    header = _merge({"alg": algorithm, "typ": "JWT", "kid": issuer.key_id} | fields, HEADER_CHANGES.get(change, {}))
    claims = {"iss": issuer.name, "iat": now, "nbf": now, "exp": now + 3600} | PRODUCTS[issuer.product].claims
    claims = _merge(claims, _list_claim_changes(now, issuer.name).get(change, {}))

    def encode(data: bytes) -> str:
        return encode_base64url(data) + ("=" * (-len(data) % 3) if change == "padded parts" else "")

    def encode_json(value: Json) -> str:
        indent = 2 if change == "indented JSON" else None
        return encode(json.dumps(value, indent=indent, ensure_ascii=rng.random() < 0.5).encode())

    parts = [encode_json(header), encode_json(claims)]
    signature = bytearray(jwt.get_algorithm_by_name(algorithm).sign(".".join(parts).encode(), key))
    if change == "changed header":
        parts[0] = encode_json(header | {"typ": "other"})
    elif change == "changed claims":
        parts[1] = encode_json(claims | {"sub": "admin"})
    elif change == "changed signature":
        signature[rng.randrange(len(signature))] ^= 1 << rng.randrange(8)
    last = encode(bytes(signature))
    endings = {
        "short signature": [encode(bytes(signature[:-1]))],
        "no signature": [""],
        "two parts": [],
        "four parts": [last, last],
    }
    return Token(change, header, claims, ".".join(parts + endings.get(change, [last])))
