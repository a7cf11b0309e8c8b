"""The issuers' keys, and tokens signed with them."""

import functools
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from differential.envoy.scenario import Json
from differential.envoy.topology import KEYS_PORT

# The last one publishes its keys through OpenID discovery.
ISSUERS = ("https://login.example.com", "accounts@example.org", f"http://127.0.0.1:{KEYS_PORT}/2")
ALGORITHMS = ("RS256", "ES256", "EdDSA")


@functools.cache
def _private_key(issuer: int, algorithm: str) -> Any:
    if algorithm == "RS256":
        return rsa.generate_private_key(65537, 2048)
    return ec.generate_private_key(ec.SECP256R1()) if algorithm == "ES256" else ed25519.Ed25519PrivateKey.generate()


@functools.cache
def key_set(issuer: int) -> Json:
    def public_key(algorithm: str) -> Json:
        key = jwt.get_algorithm_by_name(algorithm).to_jwk(_private_key(issuer, algorithm).public_key(), as_dict=True)
        return {**key, "kid": algorithm, "alg": algorithm}

    return {"keys": [public_key(algorithm) for algorithm in ALGORITHMS]}


def sign_token(claims: Json, signer: int, algorithm: str) -> str:
    return jwt.encode(claims, _private_key(signer, algorithm), algorithm, headers={"kid": algorithm})
