"""The `match` entries of HTTP rules, and requests that come close to satisfying them."""

import re
from collections.abc import Sequence

from differential.envoy.generate.choices import METHODS, PLAIN_PATHS, Choices
from differential.envoy.scenario import Json, Request
from differential.envoy.topology import CALLERS, HTTP_PORTS

HEADER_NAMES = ("x-user", "x-tier", "user-agent", "cookie")
QUERY_NAMES = ("q", "page", "a-b")
VALUES = ("alice", "Alice", "alice2", "bob", "42", "", "alice,bob", "a b", "a=1; b=2")
QUERY_VALUES = ("alice", "Alice", "alice2", "bob", "42", "", "a%20b", "a+b", "%61lice", "a=b")
VALUE_MATCHES: tuple[Json, ...] = (
    *({}, {}, {"exact": "alice"}, {"exact": "alice"}, {"exact": "alice,bob"}, {"exact": "a b"}, {"exact": ""}),
    *({"prefix": "al"}, {"prefix": "a"}, {"regex": "*"}, {"regex": ".*"}, {"regex": ".+"}, {"regex": r"\d+"}),
    *({"regex": "alice|bob"}, {"regex": "(?i)ALICE"}, {"regex": "lic"}, {"regex": "^(.*; )?b=2(;.*)?$"}),
)
URI_MATCHES: tuple[Json, ...] = (
    *({"prefix": prefix} for prefix in ("/", "/api", "/api", "/api/", "/api/v1", "/admin", "/API", "/a%20")),
    *({"exact": path} for path in ("/", "/api", "/api/v1", "/admin", "/caf%C3%A9")),
    *({"regex": regex} for regex in (r"/api/v\d+/.*", "/api|/admin", r".*\.js", "/[a-z]+", "^/api/v1$", ".*")),
)
METHOD_MATCHES: tuple[Json, ...] = ({"exact": "GET"}, {"exact": "POST"}, {"prefix": "P"}, {"regex": "GET|HEAD"})
AUTHORITY_MATCHES: tuple[Json, ...] = (
    *({"prefix": "svc-"}, {"prefix": "pay."}, {"regex": r".*\.local"}, {"regex": ".*:80(80)?"}),
    {"regex": r"[a-z0-9-]+\.[a-z0-9-]+"},
)


def generate_source_match(rng: Choices, probability: float, ports: Sequence[int]) -> Json:
    return rng.fields(
        port=(probability, lambda: rng.choice(ports)),
        sourceLabels=(probability, lambda: rng.choice([{"app": "web"}, {"app": "web", "version": "v2"}, {"app": "x"}])),
        sourceNamespace=(probability, lambda: rng.choice(CALLERS).namespace),
    )


def generate_match(rng: Choices) -> Json:
    def by_name(names: Sequence[str]) -> Json:
        return {name: rng.choice(VALUE_MATCHES) for name in rng.some(names, rng.choice([1, 1, 2]))}

    match = generate_source_match(rng, 0.08, HTTP_PORTS) | rng.fields(
        uri=(0.6, lambda: rng.choice(URI_MATCHES)),
        ignoreUriCase=(0.12, lambda: True),
        method=(0.15, lambda: rng.choice(METHOD_MATCHES)),
        authority=(0.08, lambda: rng.choice(AUTHORITY_MATCHES)),
        scheme=(0.04, lambda: rng.choice([{"exact": "http"}, {"exact": "https"}, {"prefix": "ht"}])),
        headers=(0.25, lambda: by_name(HEADER_NAMES)),
        withoutHeaders=(0.2, lambda: by_name(HEADER_NAMES)),
        queryParams=(0.2, lambda: by_name(QUERY_NAMES)),
    )
    return match or generate_match(rng)


def accepts(wanted: Json | None, value: str) -> bool:
    if not wanted or wanted.get("regex") == "*":
        return True
    if "regex" in wanted:
        return bool(re.fullmatch(wanted["regex"], value))
    return value.startswith(wanted["prefix"]) if "prefix" in wanted else bool(value == wanted["exact"])


def _choose_value(rng: Choices, wanted: Json | None, values: Sequence[str]) -> str:
    """Usually a value that `wanted` accepts. This only steers the requests: Envoy decides what matches."""
    accepted = [value for value in values if accepts(wanted, value)]
    return rng.choice(accepted if accepted and rng.chance(0.85) else values)


def generate_request(rng: Choices, host: str, match: Json) -> Request:
    callers = [
        caller
        for caller in CALLERS
        if caller.has_labels(match.get("sourceLabels", {})) and match.get("sourceNamespace") in (None, caller.namespace)
    ]
    request = rng.request(rng.choice(callers if callers and rng.chance(0.7) else CALLERS), host, rng.choice(HTTP_PORTS))
    request.method = _choose_value(rng, match.get("method"), METHODS)
    request.target = rng.path() if rng.chance(0.3) else _choose_value(rng, match.get("uri"), PLAIN_PATHS)
    for name in HEADER_NAMES:
        wanted = match.get("headers", {}).get(name)
        if rng.chance(0.9 if wanted is not None else 0.35):
            spelling = name.title() if rng.chance(0.2) else name
            request.headers.append((spelling, _choose_value(rng, wanted, VALUES)))
            if name.startswith("x-") and rng.chance(0.12):
                request.headers.append((name, "bob"))
    query = []
    for name in QUERY_NAMES:
        wanted = match.get("queryParams", {}).get(name)
        if rng.chance(0.9 if wanted is not None else 0.12):
            query.append(name if rng.chance(0.1) else f"{name}={_choose_value(rng, wanted, QUERY_VALUES)}")
            if rng.chance(0.1):
                query.append(f"{name}=bob")
    if query or rng.chance(0.02):
        request.target += "?" + "&".join(query)
    if request.method in ("POST", "PUT", "PATCH"):
        request.body = b"body" * rng.randint(0, 20)
    return request
