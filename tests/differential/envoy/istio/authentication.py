"""Translates RequestAuthentications into a JWT filter (pilot/pkg/security/authn)."""

import json
from collections.abc import Sequence

from differential.envoy.scenario import Json
from differential.envoy.tokens import ISSUERS, key_set
from differential.envoy_config import typed


def _translate_provider(rule: Json) -> Json:
    # istiod fetches remote keys itself, and sends them inline.
    keys = rule.get("jwks") or json.dumps(key_set(ISSUERS.index(rule["issuer"])))
    split_claims = sorted({"permission", "scope", *rule.get("spaceDelimitedClaims", [])})
    return {
        "issuer": rule["issuer"],
        "audiences": rule.get("audiences", []),
        "local_jwks": {"inline_string": keys},
        "forward": rule.get("forwardOriginalToken", False),
        "forward_payload_header": rule.get("outputPayloadToHeader", ""),
        "payload_in_metadata": "payload",
        "normalize_payload_in_metadata": {"space_delimited_claims": split_claims},
        "claim_to_headers": [
            {"header_name": item["header"], "claim_name": item["claim"]}
            for item in rule.get("outputClaimToHeaders", [])
        ],
        "from_headers": [
            {"name": item["name"], "value_prefix": item.get("prefix", "")} for item in rule.get("fromHeaders", [])
        ],
        "from_params": rule.get("fromParams", []),
        "from_cookies": rule.get("fromCookies", []),
    }


def build_jwt_filters(objects: Sequence[Json]) -> list[Json]:
    """A request passes if one provider verifies it, or if no provider finds an invalid token."""
    rules = sorted((rule for item in objects for rule in item["spec"]["jwtRules"]), key=lambda rule: rule["issuer"])
    if not rules:
        return []
    providers = {f"origins-{index}": _translate_provider(rule) for index, rule in enumerate(rules)}
    verified: list[Json] = [{"provider_name": name} for name in providers]
    optional = [{"requires_any": {"requirements": [provider, {"allow_missing": {}}]}} for provider in verified]
    either = {"requires_any": {"requirements": [*verified, {"requires_all": {"requirements": optional}}]}}
    config = {
        "providers": providers,
        "rules": [{"match": {"prefix": "/"}, "requires": optional[0] if len(rules) == 1 else either}],
        "bypass_cors_preflight": True,
    }
    typed_config = typed("filters.http.jwt_authn.v3.JwtAuthentication", config)
    return [{"name": "envoy.filters.http.jwt_authn", "typed_config": typed_config}]
