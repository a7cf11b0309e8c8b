"""PyJWT's verdict on a token, and the differences that docs/reference/differences.md lists for it."""

import json
import ssl
import urllib.error
import urllib.request
import warnings
from dataclasses import dataclass

import jwt

from differential.jwt_library.issuers import Issuer
from differential.jwt_library.keys import ALGORITHMS, CURVES, Json, write_jwk
from differential.jwt_library.tokens import Token

LEEWAY_SECONDS = 60
ALLOWED_ALGORITHMS = sorted({name for names in ALGORITHMS.values() for name in names})

warnings.filterwarnings("ignore", category=jwt.warnings.InsecureKeyLengthWarning)


@dataclass(frozen=True)
class Verdict:
    """The claims of an accepted token, or the reason for rejecting it."""

    claims: Json | None
    reason: str = "accepted"


def fetch_key_set(url: str, tls: ssl.SSLContext) -> Json:
    """Returns an empty set if the server responds with an error or redirects too often."""
    try:
        with urllib.request.urlopen(url, context=tls) as response:
            return dict(json.load(response))
    except urllib.error.HTTPError:
        return {"keys": []}


def verify_token(token: str, issuer: Issuer, key_set: Json) -> Verdict:
    """Tries each signing key whose `kid` and `alg` do not contradict the token's. PyJWT decides everything else."""
    try:
        header = jwt.get_unverified_header(token)
    except jwt.PyJWTError as error:
        return Verdict(None, repr(error))
    reasons = []
    for jwk in key_set["keys"]:
        if jwk.get("use", "sig") != "sig" or ("kid" in jwk and "kid" in header and jwk["kid"] != header["kid"]):
            continue
        try:
            claims = jwt.decode(
                token,
                jwt.PyJWK(jwk, jwk.get("alg", header.get("alg"))),
                ALLOWED_ALGORITHMS,
                options={"verify_aud": bool(issuer.audiences)},
                audience=issuer.audiences or None,
                issuer=issuer.name,
                leeway=LEEWAY_SECONDS,
            )
            return Verdict(claims)
        # PyJWT raises NotImplementedError for a key with the algorithm `none`.
        except (jwt.PyJWTError, NotImplementedError) as error:
            reasons.append(repr(error))
    return Verdict(None, ", ".join(reasons) or "no key")


def is_downgraded(issuer: Issuer) -> bool:
    return issuer.source[0] == "https" and any(step.endswith("-http") for step in issuer.source)


def _explain_leniency(issuer: Issuer, token: Token, key_set: Json) -> str | None:
    """Asks PyJWT again, with the coordinates of an EC key at their full length."""
    canonical = write_jwk(issuer.key, issuer.key_type) if issuer.key_type in CURVES else {}
    keys = [jwk | canonical if jwk == issuer.jwk else jwk for jwk in key_set["keys"]]
    verdict = verify_token(token.text, issuer, {"keys": keys})
    if verdict.claims == token.claims:
        return "coordinate-length"
    expected = {"future iat": "not yet valid (iat)", "numeric jti": "InvalidJTIError"}.get(token.change)
    return "unused-claims" if expected and expected in verdict.reason else None


def name_difference(issuer: Issuer, token: Token, key_set: Json, library: Verdict, isthmus: Verdict) -> str:
    """Returns a documented kind only under the documented conditions."""
    if library.claims is not None and isthmus.claims is not None:
        return "other claims"
    if isthmus.claims is None:
        if is_downgraded(issuer) and "keys are unavailable" in isthmus.reason:
            return "insecure-redirect"
        if issuer.key_type == "RSA-1024":
            return "short-rsa-key"
        if issuer.key_type == "oct":
            return "shared-secret"
        if issuer.key_type in ("secp256k1", "Ed448"):
            return "other-curves"
        if token.change == "exp as text" and "malformed" in isthmus.reason:
            return "time-as-text"
        return f"only PyJWT accepts: {isthmus.reason}"
    return _explain_leniency(issuer, token, key_set) or f"only Isthmus accepts: {token.change}"
