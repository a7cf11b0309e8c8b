"""Recognizes the differences that docs/reference/differences.md lists under "From Istio".

Each test is as narrow as its reason, because whatever it accepts can hide a defect.
"""

import base64
import json
import re
from collections.abc import Callable
from urllib.parse import unquote_plus

from differential.envoy.compare import Comparison, Mismatch
from differential.envoy.generate.matches import accepts
from differential.envoy.scenario import Request

IDEMPOTENT_METHODS = ("GET", "HEAD", "PUT", "DELETE", "OPTIONS")
# What some applications read as another path.
AMBIGUOUS_PATH = re.compile(r"^[^?]*(//|%2[fF]|;)")
TOKEN = re.compile(r"eyJ[\w-]+\.[\w-]+\.[\w-]+|not-a-token")


def _is_grpc(request: Request) -> bool:
    return request.header_values("content-type") == ["application/grpc"]


def _policies_mention(comparison: Comparison, pattern: str) -> bool:
    return bool(re.search(pattern, json.dumps(comparison.scenario.specs("AuthorizationPolicy"))))


def _is_stricter(comparison: Comparison, mismatch: Mismatch) -> bool:
    return mismatch.aspect == "status" and comparison.isthmus_reason == "access-denied"


def _has_other_verdict(comparison: Comparison, mismatch: Mismatch) -> bool:
    """One proxy denied the request, or only one asked the external authorizer."""
    if mismatch.aspect == "status":
        denials = ("rbac_access_denied_matched_policy", "ext_authz_denied", "ext_authz_error")
        is_closed = comparison.request.mode == "tcp"
        reasons = ("access-denied", "refused-by-provider", "provider-down")
        return is_closed or comparison.isthmus_reason in reasons or comparison.envoy_reason in denials
    outcomes = (comparison.envoy, comparison.isthmus)
    return len({any("x-checked" in dict(item.headers) for item in side.deliveries) for side in outcomes}) == 2


def _is_error_response(comparison: Comparison, mismatch: Mismatch) -> bool:
    if mismatch.name == "content-type" and comparison.envoy_reason == "direct_response":
        return (mismatch.envoy, mismatch.isthmus) == ("text/plain", "text/plain; charset=utf-8")
    return (
        mismatch.name == "www-authenticate"
        and re.sub(r'realm="[^"]*",? ?', "", str(mismatch.envoy)) == mismatch.isthmus
    )


def _is_proxy_header(comparison: Comparison, mismatch: Mismatch) -> bool:
    is_added = str(mismatch) == "mirrored header x-forwarded-for"
    return is_added and mismatch.isthmus is None and not comparison.request.header_values(mismatch.name)


def _is_grpc_status(comparison: Comparison, mismatch: Mismatch) -> bool:
    if mismatch.name == "grpc-status" and comparison.isthmus_reason:
        codes = (comparison.isthmus_reason, mismatch.envoy, mismatch.isthmus)
        return codes in (("timed-out", "14", "4"), ("no-rule", "12", "5"))
    rule = comparison.decision.rule
    if comparison.envoy_reason == "fault_filter_abort" and "grpcStatus" in rule["fault"]["abort"]:
        return not _is_grpc(comparison.request) and (mismatch.envoy, mismatch.isthmus) == (200, 503)
    status = rule.get("directResponse", {}).get("status") or rule.get("redirect", {}).get("redirectCode", 301)
    is_direct = comparison.envoy_reason == "direct_response" and _is_grpc(comparison.request)
    is_encoding = mismatch.aspect in ("status", "response body") or mismatch.name.startswith(("grpc-", "content-type"))
    return is_direct and is_encoding and comparison.isthmus.status == status


def _is_default_retry(comparison: Comparison, mismatch: Mismatch) -> bool:
    envoy, isthmus, request = comparison.envoy, comparison.isthmus, comparison.request
    if mismatch.aspect != "attempts" or "retries" in comparison.decision.rule:
        return False
    if _is_grpc(request):
        return len(isthmus.deliveries) == 1 and isthmus.header("grpc-status") in ("1", "14")
    is_repeatable = request.method in IDEMPOTENT_METHODS and envoy.status in (502, 503, 504)
    return is_repeatable and len(envoy.deliveries) < len(isthmus.deliveries) <= 3


def _is_closed_connection(comparison: Comparison, mismatch: Mismatch) -> bool:
    if comparison.request.header_values("x-script") != ["close"]:
        return False
    if mismatch.aspect == "attempts":
        conditions = comparison.decision.rule.get("retries", {}).get("retryOn")
        return comparison.request.method in IDEMPOTENT_METHODS or conditions in ("reset", "503")
    return (mismatch.aspect, mismatch.envoy, mismatch.isthmus) == ("status", 503, 502)


def _is_path_without_rules(comparison: Comparison, mismatch: Mismatch) -> bool:
    has_no_rule = "default" in comparison.decision.rule
    return has_no_rule and mismatch.aspect == "request target" and mismatch.isthmus == comparison.request.target


def _is_mirrored_rewrite(comparison: Comparison, mismatch: Mismatch) -> bool:
    return mismatch.aspect == "mirrored target" and mismatch.isthmus == comparison.isthmus.deliveries[-1].target


def _is_cors_without_backend(comparison: Comparison, mismatch: Mismatch) -> bool:
    is_preflight = comparison.request.method == "OPTIONS" and comparison.isthmus.status == 200
    return (
        comparison.envoy_reason == "direct_response"
        and "corsPolicy" in comparison.decision.rule
        and bool(comparison.isthmus.header("access-control-allow-origin"))
        and (is_preflight or mismatch.name.startswith("access-control-"))
    )


def _is_cors_regex_wildcard(comparison: Comparison, mismatch: Mismatch) -> bool:
    """Only Envoy allowed the origin, and only because a regex matches the text `*`."""
    origin, rules = comparison.envoy.header("access-control-allow-origin"), [comparison.decision.rule]
    if not origin or comparison.isthmus.header("access-control-allow-origin"):
        return False
    if comparison.envoy_reason == "cors_response":
        # Envoy does not name the route of a preflight.
        rules = [rule for spec in comparison.scenario.specs("VirtualService") for rule in spec.get("http", [])]
    elif not mismatch.name.startswith("access-control-"):
        return False
    return any(
        {"exact": "*"} not in allowed
        and any(accepts(wanted, "*") for wanted in allowed)
        and not any(accepts(wanted, origin) for wanted in allowed)
        for allowed in (rule.get("corsPolicy", {}).get("allowOrigins", []) for rule in rules)
    )


def _is_repeated_header(comparison: Comparison, mismatch: Mismatch) -> bool:
    """A matcher that Envoy evaluated gives different results for the joined values and for the single ones."""
    for match in comparison.decision.matches:
        for name, wanted in [*match.get("headers", {}).items(), *match.get("withoutHeaders", {}).items()]:
            values = comparison.request.header_values(name)
            if len(values) > 1 and {accepts(wanted, value) for value in values} != {accepts(wanted, ",".join(values))}:
                return True
    return False


def _is_authority_without_port(comparison: Comparison, mismatch: Mismatch) -> bool:
    authority = comparison.request.authority
    return any(
        accepts(match.get("authority"), authority.partition(":")[0]) and not accepts(match.get("authority"), authority)
        for match in comparison.decision.matches
    )


def _is_redirect_to_default_port(comparison: Comparison, mismatch: Mismatch) -> bool:
    redirect = comparison.decision.rule.get("redirect", {})
    is_default = (redirect.get("scheme", "http"), redirect.get("port")) in (("http", 80), ("https", 443))
    return is_default and mismatch.name == "location" and re.sub(r":\d+/", "/", str(mismatch.envoy)) == mismatch.isthmus


def _is_decoded_query(comparison: Comparison, mismatch: Mismatch) -> bool:
    pairs = [pair.partition("=") for pair in comparison.request.target.partition("?")[2].split("&")]
    return any(
        accepts(wanted, value) != accepts(wanted, unquote_plus(value))
        for match in comparison.decision.matches
        for name, _, value in pairs
        if (wanted := match.get("queryParams", {}).get(name))
    )


def _is_ambiguous_path(comparison: Comparison, mismatch: Mismatch) -> bool:
    if not AMBIGUOUS_PATH.search(comparison.request.target):
        return False
    if _policies_mention(comparison, r"(?i)paths|:path"):
        return _is_stricter(comparison, mismatch) or comparison.scenario.topic == "external authorization"
    rejects = comparison.isthmus.status >= 400 or comparison.isthmus_reason == "fault-injected"
    is_from_rule = comparison.isthmus_reason in ("", "fault-injected") and not comparison.isthmus.deliveries
    return rejects and is_from_rule and any("uri" in match for match in comparison.decision.matches)


def _is_path_escapes(comparison: Comparison, mismatch: Mismatch) -> bool:
    path = comparison.request.target.partition("?")[0]
    respelled = re.sub(r"%[0-9a-f]{2}", lambda escape: escape[0].upper(), path)
    if respelled == path:
        return False
    if _policies_mention(comparison, re.escape(respelled)):
        return _is_stricter(comparison, mismatch) or comparison.scenario.topic == "external authorization"
    return json.dumps({"exact": respelled}) in json.dumps(comparison.scenario.specs("VirtualService"))


def _is_ambiguous_header(comparison: Comparison, mismatch: Mismatch) -> bool:
    request = comparison.request
    is_ambiguous = (
        request.header_values("x_user")
        or len(request.header_values("x-user")) > 1
        or "" in request.header_values("x-user") + request.header_values("user-agent")
    )
    is_tested = _policies_mention(comparison, r"(?i)headers\[(x-user|user-agent)")
    is_custom = comparison.scenario.topic == "external authorization" and _has_other_verdict(comparison, mismatch)
    return bool(is_ambiguous) and is_tested and (_is_stricter(comparison, mismatch) or is_custom)


def _is_method_case(comparison: Comparison, mismatch: Mismatch) -> bool:
    is_tested = comparison.request.method == "GET" and _policies_mention(comparison, '"get"')
    is_custom = comparison.scenario.topic == "external authorization" and _has_other_verdict(comparison, mismatch)
    return is_tested and (_is_stricter(comparison, mismatch) or is_custom)


def _is_host_port(comparison: Comparison, mismatch: Mismatch) -> bool:
    is_tested = _policies_mention(comparison, r'[hH]osts": \[[^]]*(?i:team-\d|\.local)"')
    has_port = comparison.request.mode == "http" and ":" in comparison.request.authority
    return is_tested and has_port and _has_other_verdict(comparison, mismatch)


def _is_server_name(comparison: Comparison, mismatch: Mismatch) -> bool:
    is_tested = comparison.request.port == 80 and _policies_mention(comparison, r"outbound_\.80_")
    return is_tested and _has_other_verdict(comparison, mismatch)


def _is_non_string_claim(comparison: Comparison, mismatch: Mismatch) -> bool:
    request = comparison.request
    tokens = [token for token in TOKEN.findall(f"{request.target} {request.headers}") if "." in token]
    is_tested = any(
        isinstance(value, int | float) and _policies_mention(comparison, re.escape(f"claims[{name}]"))
        for token in tokens
        for name, value in json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "==")).items()
    )
    return is_tested and _has_other_verdict(comparison, mismatch)


def _is_wrong_audience(comparison: Comparison, mismatch: Mismatch) -> bool:
    is_rejected = comparison.envoy_reason == "jwt_authn_access_denied" and comparison.isthmus_reason == "bad-token"
    return is_rejected and (mismatch.envoy, mismatch.isthmus) == (403, 401)


def _is_every_token(comparison: Comparison, mismatch: Mismatch) -> bool:
    request = comparison.request
    has_lower_case = any(value.startswith("bearer ") for value in request.header_values("authorization"))
    return has_lower_case or len(TOKEN.findall(f"{request.target} {request.headers}")) > 1


def _list_limited_requests(comparison: Comparison, mismatch: Mismatch) -> list[Request]:
    """If only one proxy limited the request, returns the requests that may have taken tokens."""
    if mismatch.aspect != "status" or 429 not in (mismatch.envoy, mismatch.isthmus):
        return []
    requests = comparison.scenario.requests if comparison.scenario.topic == "rate limit" else []
    return next((requests[: index + 1] for index, item in enumerate(requests) if item is comparison.request), [])


def _is_limit_after_policy(comparison: Comparison, mismatch: Mismatch) -> bool:
    has_policy = bool(comparison.scenario.specs("AuthorizationPolicy"))
    return has_policy and mismatch.envoy == 429 and bool(_list_limited_requests(comparison, mismatch))


def _is_limit_per_replica(comparison: Comparison, mismatch: Mismatch) -> bool:
    ports = {request.port for request in _list_limited_requests(comparison, mismatch)}
    return len(ports) > 1 and "inbound|" not in json.dumps(comparison.scenario.specs("EnvoyFilter"))


def _is_limit_without_query(comparison: Comparison, mismatch: Mismatch) -> bool:
    has_query = any(request.target.startswith("/api?") for request in _list_limited_requests(comparison, mismatch))
    return has_query and '"descriptor_key": "path"' in json.dumps(comparison.scenario.specs("EnvoyFilter"))


KINDS: dict[str, Callable[[Comparison, Mismatch], bool]] = {
    "proxy-headers": _is_proxy_header,
    "error-responses": _is_error_response,
    "grpc-statuses": _is_grpc_status,
    "closed-connection": _is_closed_connection,
    "default-retries": _is_default_retry,
    "path-without-rules": _is_path_without_rules,
    "mirrored-rewrite": _is_mirrored_rewrite,
    "cors-without-backend": _is_cors_without_backend,
    "cors-regex-wildcard": _is_cors_regex_wildcard,
    "wrong-audience": _is_wrong_audience,
    "repeated-headers": _is_repeated_header,
    "decoded-query": _is_decoded_query,
    "authority-without-port": _is_authority_without_port,
    "redirect-to-default-port": _is_redirect_to_default_port,
    "ambiguous-path": _is_ambiguous_path,
    "path-escapes": _is_path_escapes,
    "ambiguous-header": _is_ambiguous_header,
    "method-case": _is_method_case,
    "host-port": _is_host_port,
    "server-name": _is_server_name,
    "non-string-claim": _is_non_string_claim,
    "every-token": _is_every_token,
    "limit-after-policy": _is_limit_after_policy,
    "limit-per-replica": _is_limit_per_replica,
    "limit-without-query": _is_limit_without_query,
}


def find_documented_kind(comparison: Comparison, mismatch: Mismatch) -> str | None:
    return next((kind for kind, explains in KINDS.items() if explains(comparison, mismatch)), None)
