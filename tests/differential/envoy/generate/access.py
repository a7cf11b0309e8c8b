"""AuthorizationPolicies and RequestAuthentications."""

import json
from collections.abc import Callable

from differential.envoy.generate.choices import METHODS, Choices
from differential.envoy.generate.routes import Generated
from differential.envoy.scenario import CASES_PER_SCENARIO, Json, Request, make_object
from differential.envoy.tokens import ALGORITHMS, ISSUERS, key_set, sign_token
from differential.envoy.topology import (
    AUTHORIZER_PORT,
    CALLERS,
    DOMAIN_SUFFIX,
    HTTP_PORTS,
    KEYS_PORT,
    ROOT_NAMESPACE,
    TCP_PORT,
    Workload,
    find_endpoints,
)

PRINCIPALS = (
    *("cluster.local/ns/shop/sa/web", "eu/ns/blog/sa/batch", "us/ns/shop/sa/web", "*", "*/sa/web", "eu/*"),
    *("cluster.local/ns/shop/sa/*", "*/ns/shop-dev/sa/web", "eu/ns/shop*", "eu/ns/*/sa/web"),
)
NAMESPACES = ("shop", "blog", "shop-dev", "shop*", "*-dev", "*", "s*p", "sho", "Shop")
ACCOUNTS = ("shop/web", "blog/batch", "shop-dev/web", "web", "shop/we")
TRUST_DOMAINS = ("eu", "us", "e*", "*u", "*")
ADDRESSES = ("127.0.0.0/8", "127.0.0.0/24", "10.0.0.0/8", "0.0.0.0/0", "2001:db8::/32")
REMOTE_ADDRESSES = (*ADDRESSES, "10.1.2.3", "203.0.113.0/24")
FORWARDED_FOR = ("10.1.2.3", "203.0.113.9", "203.0.113.9, 10.1.2.3", "10.1.2.3,203.0.113.9", "2001:db8::1", "unknown")
USERS = ("*", f"{ISSUERS[0]}/alice", f"{ISSUERS[0]}/*", f"{ISSUERS[1]}/bob", "*/alice", "*ice", f"{ISSUERS[1]}/a*")
PATHS = (
    *("/", "/api", "/api*", "/api/*", "/api/v1", "/admin*", "/admin", "*/items", "*.js", "*", "/caf%C3%A9"),
    *("/api/{*}", "/api/{*}/items", "/api/{**}", "/{*}/v1/{**}", "/api/{**}/tags", "/{*}"),
)
HEADER_VALUES = ("alice", "bob", "al*", "*ice", "*", "Alice", "alice,bob")
CLAIM_VALUES = {
    "request.auth.principal": USERS,
    "request.auth.audiences": ("shop", "blog", "sh*", "*"),
    "request.auth.presenter": ("mobile", "*"),
    "request.auth.claims[iss]": (ISSUERS[0], "*.org"),
    "request.auth.claims[groups]": ("admins", "dev*", "*", "admins staff"),
    "request.auth.claims[scope]": ("read", "write", "read write"),
    "request.auth.claims[roles]": ("editor", "editor viewer"),
    "request.auth.claims[realm][role]": ("owner", "*"),
    "request.auth.claims[level]": ("3", "*"),
    "request.auth.claims[verified]": ("true", "*"),
    "request.auth.claims[https://example.com/tier]": ("gold",),
}
DRY_RUN_VALUES = ("true", "true", "True", "TRUE", "1", "t", "false", "False", "0")


def _generate_conditions(rng: Choices, options: dict[str, tuple[str, ...]]) -> Json:
    conditions = {}
    for name in rng.some(list(options), rng.choice([1, 1, 2])):
        for key in rng.choice([[name]] * 5 + [[negated := f"not{name[0].upper()}{name[1:]}"]] * 2 + [[name, negated]]):
            conditions[key] = rng.some(options[name])
    return conditions


def _generate_rule(rng: Choices, host: str, has_tokens: bool, is_custom: bool) -> Json:
    ports = tuple(str(endpoint.app_port) for endpoint in find_endpoints(host))
    short = host.removesuffix(DOMAIN_SUFFIX)
    hosts = (short, short.upper(), f"{short}:8080", f"{short}:*", "*.cluster.local", "pay.*", "*", "example.com")
    operations = {"methods": ("GET", "POST", "P*", "*", "get"), "paths": PATHS, "hosts": hosts, "ports": (*ports, "80")}
    sources: dict[str, tuple[str, ...]] = {"ipBlocks": ADDRESSES, "remoteIpBlocks": REMOTE_ADDRESSES}
    keys: dict[str, tuple[str, ...]] = {
        "request.headers[x-user]": HEADER_VALUES,
        "request.headers[X-User]": HEADER_VALUES,
        "request.headers[user-agent]": HEADER_VALUES,
        "request.headers[:path]": ("/api*", "*q=1"),
        "source.ip": ADDRESSES,
        "remote.ip": REMOTE_ADDRESSES,
        "destination.ip": ADDRESSES,
        "destination.port": ports,
        "connection.sni": ("*", f"outbound_.80_._.{host}", "*.svc.cluster.local", "example.com"),
    }
    # Istio rejects conditions on the caller's or the user's identity in CUSTOM policies.
    if not is_custom:
        sources |= {"principals": PRINCIPALS, "namespaces": NAMESPACES, "trustDomains": TRUST_DOMAINS}
        keys |= {"source.principal": PRINCIPALS, "source.namespace": NAMESPACES}
        keys |= {"source.serviceAccount": ACCOUNTS, "source.trustDomain": TRUST_DOMAINS}

    def source() -> Json:
        if has_tokens and rng.chance(0.6):
            return _generate_conditions(rng, {"requestPrincipals": USERS})
        # Istio rejects serviceAccounts beside principals or namespaces.
        return _generate_conditions(
            rng, {"serviceAccounts": ACCOUNTS} if not is_custom and rng.chance(0.15) else sources
        )

    def condition() -> Json:
        key, values = rng.choice(list((CLAIM_VALUES if has_tokens and rng.chance(0.8) else keys).items()))
        return {"key": key} | _generate_conditions(rng, {"values": values})

    def operation() -> Json:
        return _generate_conditions(rng, {"paths": PATHS} if rng.chance(0.3) else operations)

    parts: dict[str, Callable[[], list[Json]]] = {
        "from": lambda: rng.several(lambda: {"source": source()}),
        "to": lambda: rng.several(lambda: {"operation": operation()}),
        "when": lambda: rng.several(condition, rng.choice([1, 1, 2])),
    }
    return {} if rng.chance(0.03) else {name: parts[name]() for name in rng.some(list(parts), rng.choice([1, 2, 3]))}


def generate_selection(rng: Choices, workload: Workload) -> tuple[str, dict[str, str]]:
    """Returns an object's namespace and selector. They usually select the workload, and never another slot's."""
    team = {"team": workload.labels["team"]}
    own = [(workload.namespace, labels) for labels in ({}, {"app": "pay"}, {"app": "pay"} | team)]
    missing = [(workload.namespace, {"app": "other"} | team), ("blog", team)]
    return rng.choice(missing if rng.chance(0.06) else [*own, (ROOT_NAMESPACE, team)])


def _select(rng: Choices, kind: str, name: str, workload: Workload, spec: Json, **metadata: object) -> Json:
    namespace, labels = generate_selection(rng, workload)
    return make_object(
        kind, namespace, name, ({"selector": {"matchLabels": labels}} if labels else {}) | spec, **metadata
    )


def generate_policy(rng: Choices, name: str, workload: Workload, action: str, has_tokens: bool = False) -> Json:
    host = f"pay.{workload.namespace}{DOMAIN_SUFFIX}"
    spec: Json = {} if action == "ALLOW" and rng.chance(0.5) else {"action": action}
    if action != "ALLOW" or rng.chance(0.96):
        spec["rules"] = rng.several(lambda: _generate_rule(rng, host, has_tokens, action == "CUSTOM"))
    if action == "CUSTOM":
        spec["provider"] = {"name": name}
    dry_run = 0.15 if action in ("ALLOW", "DENY") else 0
    metadata = rng.fields(annotations=(dry_run, lambda: {"istio.io/dry-run": rng.choice(DRY_RUN_VALUES)}))
    return _select(rng, "AuthorizationPolicy", name, workload, spec, **metadata)


def generate_request(rng: Choices, workload: Workload) -> Request:
    request = rng.request(rng.choice(CALLERS), f"pay.{workload.namespace}{DOMAIN_SUFFIX}", rng.choice(HTTP_PORTS))
    request.method, request.target = rng.choice(METHODS), rng.path() + ("?q=1" if rng.chance(0.2) else "")
    for name, probability in (("x-user", 0.6), ("x-user", 0.1), ("user-agent", 0.5), ("x_user", 0.03)):
        if rng.chance(probability):
            request.headers.append((name, "" if rng.chance(0.05) else rng.choice(["alice", "alice", "bob", "Alice"])))
    if rng.chance(0.35):
        request.headers.append(("x-forwarded-for", rng.choice(FORWARDED_FOR)))
    return request


def generate_authorization(rng: Choices, name: str, workload: Workload) -> Generated:
    actions = rng.several(lambda: rng.choice(["ALLOW", "ALLOW", "ALLOW", "DENY", "DENY", "DENY", "AUDIT"]), 3)
    objects = [generate_policy(rng, f"{name}-{index}", workload, action) for index, action in enumerate(actions)]
    requests = [generate_request(rng, workload) for _ in range(CASES_PER_SCENARIO)]
    for request in requests:
        if rng.chance(0.12):
            request.mode, request.port = "tcp", TCP_PORT
    return objects, requests


def generate_external_authorization(rng: Choices, name: str, workload: Workload) -> Generated:
    provider = {"address": f"127.0.0.1:{AUTHORIZER_PORT}", "timeout": "60s", "failOpen": rng.chance(0.3)}
    objects = [make_object("ExternalAuthorization", workload.namespace, name, provider)]
    objects.append(generate_policy(rng, name, workload, "CUSTOM"))
    if rng.chance(0.4):
        objects.append(generate_policy(rng, f"{name}-b", workload, rng.choice(["ALLOW", "DENY"])))
    requests = [generate_request(rng, workload) for _ in range(CASES_PER_SCENARIO)]
    for request in requests:
        request.headers.append(("x-verdict", rng.choice(["allow", "edit", "edit", "deny", "challenge", "fail"])))
    return objects, requests


def _generate_jwt_rule(rng: Choices, issuer: int) -> Json:
    keys = [{"jwks": json.dumps(key_set(issuer))}, {"jwksUri": f"http://127.0.0.1:{KEYS_PORT}/{issuer}/keys"}]
    headers = [
        {"name": "x-token"},
        {"name": "X-Auth", "prefix": "Token "},
        {"name": "Authorization", "prefix": "Bearer "},
    ]
    claims = ["sub", "level", "verified", "realm.role", "groups", "absent"]
    rule = {"issuer": ISSUERS[issuer], "timeout": "60s"} | ({} if issuer == 2 else rng.choice(keys))
    return rule | rng.fields(
        audiences=(0.35, lambda: rng.some(["shop", "blog"])),
        fromHeaders=(0.3, lambda: rng.some(headers)),
        fromParams=(0.2, lambda: ["token"]),
        fromCookies=(0.2, lambda: ["session"]),
        forwardOriginalToken=(0.4, lambda: rng.chance(0.8)),
        outputPayloadToHeader=(0.3, lambda: "x-payload"),
        outputClaimToHeaders=(0.4, lambda: [{"header": f"x-claim-{c[:3]}", "claim": c} for c in rng.some(claims, 3)]),
        spaceDelimitedClaims=(0.25, lambda: ["roles"]),
    )


def _generate_token(rng: Choices, issuer: int) -> str:
    claims = {"iss": ISSUERS[issuer], "exp": 4_000_000_000} | rng.fields(
        sub=(0.95, lambda: rng.choice(["alice", "alice", "bob"])),
        aud=(0.85, lambda: rng.choice(["shop", "shop", ["shop", "blog"], ["other"]])),
        azp=(0.5, lambda: "mobile"),
        groups=(0.6, lambda: rng.choice([["admins", "staff"], ["developers"], "admins", "admins staff", []])),
        scope=(0.6, lambda: rng.choice(["read", "read write"])),
        roles=(0.6, lambda: "editor viewer"),
        realm=(0.6, lambda: {"role": rng.choice(["owner", ["owner", "guest"]])}),
        level=(0.5, lambda: rng.choice([3, "3"])),
        verified=(0.5, lambda: rng.choice([True, "true"])),
        **{"https://example.com/tier": (0.5, lambda: "gold")},
    )
    flaw = rng.choice(["exp", "nbf", "iss", "signature", "syntax"]) if rng.chance(0.2) else ""
    flaws: dict[str, Json] = {"exp": {"exp": 1_000_000_000}, "nbf": {"nbf": 3_900_000_000}, "iss": {"iss": "unknown"}}
    signer = (issuer + 1) % len(ISSUERS) if flaw == "signature" else issuer
    token = sign_token(claims | flaws.get(flaw, {}), signer, rng.choice(ALGORITHMS))
    return "not-a-token" if flaw == "syntax" else token


def _add_token(rng: Choices, request: Request, rule: Json) -> None:
    """Usually puts the token where the rule looks for it."""
    token = _generate_token(rng, ISSUERS.index(rule["issuer"]))
    places = [("header", item["name"], item.get("prefix", "")) for item in rule.get("fromHeaders", [])]
    places += [("query", name, "") for name in rule.get("fromParams", [])]
    places += [("cookie", name, "") for name in rule.get("fromCookies", [])]
    if not places or rng.chance(0.1):
        places = [("header", "authorization", "Bearer ")] * 8 + [("query", "access_token", "")] * 3
        places += [("header", "authorization", "bearer "), ("header", "authorization", "Basic ")]
    place, name, prefix = rng.choice(places)
    if place == "query":
        request.target += f"{'&' if '?' in request.target else '?'}{name}={token}"
    elif place == "cookie":
        request.headers.append(("cookie", f"theme=dark; {name}={token}"))
    else:
        request.headers.append((name, prefix + token))


def generate_authentication(rng: Choices, name: str, workload: Workload) -> Generated:
    rules = [_generate_jwt_rule(rng, issuer) for issuer in rng.some(range(len(ISSUERS)))]
    groups = [rules] if rng.chance(0.6) else [[rule] for rule in rules]
    objects = [
        _select(rng, "RequestAuthentication", f"{name}-{index}", workload, {"jwtRules": group})
        for index, group in enumerate(groups)
    ]
    if rng.chance(0.75):
        objects.append(generate_policy(rng, name, workload, rng.choice(["ALLOW", "DENY"]), has_tokens=True))
    requests = [generate_request(rng, workload) for _ in range(CASES_PER_SCENARIO)]
    for request in requests:
        for _ in range(rng.choices([0, 1, 2], [12, 83, 5])[0]):
            _add_token(rng, request, rng.choice(rules))
        if rng.chance(0.1):
            request.headers.append((rng.choice(["x-payload", "x-claim-sub", "x-claim-abs"]), "from-client"))
        if request.method == "OPTIONS" and rng.chance(0.5):
            request.headers += [("origin", "https://a.example.com"), ("access-control-request-method", "GET")]
    return objects, requests
