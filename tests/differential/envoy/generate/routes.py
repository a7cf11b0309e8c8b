"""VirtualServices, with the DestinationRules that define their subsets."""

from differential.envoy.generate.choices import Choices
from differential.envoy.generate.matches import generate_match, generate_request, generate_source_match
from differential.envoy.scenario import CASES_PER_SCENARIO, Json, Request, make_object
from differential.envoy.topology import CALLERS, DOMAIN_SUFFIX, HTTP_PORTS, TCP_PORT, Workload

Generated = tuple[list[Json], list[Request]]

SUBSETS = [
    {"name": "v1", "labels": {"version": "v1"}},
    {"name": "v2", "labels": {"version": "v2"}},
    {"name": "canary", "labels": {"version": "v2", "track": "canary"}},
    {"name": "empty", "labels": {"version": "v9"}},
]
# No empty value: Envoy skips it, and Isthmus sends it, so that a rule can clear a header.
LITERAL_VALUES = ("one", "two", "a, b", "0", "100%%")
REQUEST_VALUES = (
    *("%REQ(x-user)%", "%REQ(X-Tier)%", "u=%REQ(x-user)%;", "%REQ(x-absent)%", "%REQ(x-absent?x-user)%"),
    *("%REQ(:method)% %REQ(:path)%", "%REQ(:authority)%", "%REQ(x-user):3%", "%%%REQ(x-tier)%%%"),
)
RESPONSE_VALUES = ("%RESP(x-app)%", "%RESP(x-twice)%", "a-%RESP(x-absent)%", "%RESP(x-absent?x-app)%")
ORIGINS = ("https://a.example.com", "https://b.example.com", "https://a.example.com.test", "http://example.org")
RETRY_CONDITIONS = (
    *("5xx", "gateway-error", "retriable-4xx", "503", "500,409", "reset", "connect-failure,refused-stream"),
    *("unavailable", "cancelled,internal", "resource-exhausted,deadline-exceeded", "retriable-status-codes,429"),
)
# The application's responses to successive attempts; then 200.
SCRIPTS = ("500", "502", "503", "504", "409", "429", "503,503", "500,503,502,503,503", "close")
GRPC_SCRIPTS = ("grpc-14", "grpc-14,grpc-14,grpc-14", "grpc-1", "grpc-13", "grpc-8", "grpc-4", "grpc-5")


def _shop(service: str) -> str:
    return f"{service}.shop{DOMAIN_SUFFIX}"


def _generate_headers(rng: Choices) -> Json:
    def operations(names: list[str], formats: tuple[str, ...]) -> Json:
        def values() -> Json:
            return {name: rng.choice(formats if rng.chance(0.4) else LITERAL_VALUES) for name in rng.some(names)}

        return rng.fields(set=(0.6, values), add=(0.5, values), remove=(0.3, lambda: rng.some(names)))

    headers = rng.fields(
        request=(0.7, lambda: operations(["x-user", "x-tier", "x-new", "X-Mixed"], REQUEST_VALUES)),
        response=(0.6, lambda: operations(["x-app", "x-twice", "x-new"], RESPONSE_VALUES + REQUEST_VALUES[:3])),
    )
    if rng.chance(0.08):
        headers.setdefault("request", {}).setdefault("set", {})[rng.choice(["host", "Host"])] = "set.example.com"
    return headers


def _generate_destination(rng: Choices, own: list[Json], can_fail: bool) -> Json:
    others: list[Json] = [{"host": _shop("multi")}, {"host": _shop("single")}]
    others.append({"host": _shop("multi"), "port": {"number": rng.choice(HTTP_PORTS)}})
    if can_fail and rng.chance(0.06):
        return rng.choice([{"host": _shop("absent")}, *(item for item in own if item.get("subset") == "empty")])
    return rng.choice([item for item in own if item.get("subset") != "empty"] if rng.chance(0.7) else others)


def _generate_route(rng: Choices, own: list[Json], can_fail: bool) -> list[Json]:
    def item() -> Json:
        destination = _generate_destination(rng, own, can_fail)
        return {"destination": destination} | rng.fields(headers=(0.25, lambda: _generate_headers(rng)))

    first, form = item(), rng.random()
    if form < 0.65:
        return [first | rng.fields(weight=(0.2, lambda: rng.choice([0, 30, 100])))]
    if form < 0.8:
        return [first | {"weight": 30}, first | {"weight": 70}]
    return rng.sample([first | {"weight": rng.choice([1, 100])}, item() | rng.choice([{}, {"weight": 0}])], 2)


def _generate_rewrite(rng: Choices) -> Json:
    patterns = [(r"^/api/v(\d+)/(.*)$", r"/\2/version/\1"), ("i", "y"), ("^/api", "/v2"), ("^/([^/]*)$", r"/x\0/\1")]
    match, rewrite = rng.choice(patterns)
    uri: Json = {"uri": rng.choice(["/", "/new", "/new/"])}
    path = rng.choice([{}, uri, uri, {"uriRegexRewrite": {"match": match, "rewrite": rewrite}}])
    return path | rng.fields(authority=(0.25 if path else 1, lambda: rng.choice(["new.example.com", "new:8443"])))


def _generate_fault(rng: Choices) -> Json:
    def percentage() -> Json:
        return rng.fields(percentage=(0.9, lambda: {"value": rng.choice([100, 100, 100, 0])}))

    errors: list[Json] = [{"httpStatus": 418}, {"httpStatus": 503}, {"grpcStatus": "UNAVAILABLE"}]
    fault = rng.fields(
        delay=(0.4, lambda: {"fixedDelay": "0.02s"} | percentage()),
        abort=(0.7, lambda: rng.choice(errors) | percentage()),
    )
    return fault or _generate_fault(rng)


def _generate_cors(rng: Choices) -> Json:
    origins = [{"exact": ORIGINS[0]}, {"prefix": "https://a."}, {"regex": r"https://.*\.com"}, {"exact": "*"}]
    origins.append({"regex": "[^:]+"})
    return {"allowOrigins": rng.some(origins)} | rng.fields(
        allowMethods=(0.6, lambda: rng.some(["GET", "POST", "DELETE", "*"])),
        allowHeaders=(0.5, lambda: rng.some(["x-user", "content-type", "*"])),
        exposeHeaders=(0.5, lambda: rng.some(["x-app", "x-twice"])),
        maxAge=(0.5, lambda: rng.choice(["60s", "86400s"])),
        allowCredentials=(0.5, lambda: rng.chance(0.7)),
    )


def _generate_mirrors(rng: Choices) -> Json:
    def percentage(name: str) -> Json:
        return rng.fields(**{name: (0.5, lambda: {"value": rng.choice([100, 100, 0])})})

    if rng.chance(0.5):
        return {"mirror": {"host": _shop("shadow")}} | percentage("mirrorPercentage")
    destinations = [{"host": _shop("shadow"), "port": {"number": port}} for port in rng.some(HTTP_PORTS)]
    return {"mirrors": [{"destination": destination} | percentage("percentage") for destination in destinations]}


def _generate_retries(rng: Choices) -> Json:
    if rng.chance(0.1):
        return {"attempts": 0}
    return {"attempts": rng.randint(1, 3)} | rng.fields(
        retryOn=(0.85, lambda: rng.choice(RETRY_CONDITIONS)),
        perTryTimeout=(0.2, lambda: "100s"),
        backoff=(0.6, lambda: "0.001s"),
    )


def _generate_action(rng: Choices, own: list[Json]) -> Json:
    form = rng.random()
    if form < 0.12:
        redirect = rng.fields(
            uri=(0.6, lambda: rng.choice(["/moved", "/moved?from=old"])),
            authority=(0.4, lambda: rng.choice(["www.example.com", "www.example.com:8443"])),
            scheme=(0.3, lambda: rng.choice(["https", "http"])),
            port=(0.25, lambda: rng.choice([80, 443, 8443])),
            redirectCode=(0.4, lambda: rng.choice([301, 302, 303, 307, 308])),
        )
        return {"redirect": redirect if redirect.keys() - {"redirectCode"} else {"uri": "/moved"}}
    if form < 0.2:
        body = rng.fields(body=(0.7, lambda: {"string": rng.choice(["hello", '{"a": 1}\n', "100%"])}))
        return {"directResponse": {"status": rng.choice([200, 200, 403, 503])} | body}
    if form < 0.24:
        # A short timeout is deterministic only if the application never responds.
        retries = {"attempts": 1, "perTryTimeout": "0.03s", "retryOn": rng.choice(["5xx", "connect-failure"])}
        limit: Json = {"timeout": "0.05s"} if rng.chance(0.5) else {"retries": retries}
        return {"route": [{"destination": {"host": _shop("stalled")}}]} | limit
    mirrors = _generate_mirrors(rng) if rng.chance(0.12) else {}
    options = rng.fields(
        rewrite=(0.3, lambda: _generate_rewrite(rng)),
        timeout=(0.1, lambda: "200s"),
        retries=(0.3, lambda: _generate_retries(rng)),
        fault=(0.12, lambda: _generate_fault(rng)),
    )
    return {"route": _generate_route(rng, own, can_fail=not mirrors)} | mirrors | options


def _keep_one_authority(rule: Json) -> Json:
    """Istio rejects a rule that sets the host both in `rewrite` and in `headers` (validateAuthorityRewrite)."""
    if "authority" in rule.get("rewrite", {}):
        for name in ("host", "Host"):
            rule.get("headers", {}).get("request", {}).get("set", {}).pop(name, None)
    return rule


def _generate_rules(rng: Choices, prefix: str, own: list[Json]) -> list[Json]:
    rules = []
    for index in range(count := rng.randint(1, 4)):
        rule: Json = {"name": f"{prefix}{index}"}
        if index < count - 1 or rng.chance(0.4):
            rule["match"] = rng.several(lambda: generate_match(rng))
        rule |= _generate_action(rng, own)
        rule |= rng.fields(
            headers=(0.4, lambda: _generate_headers(rng)), corsPolicy=(0.15, lambda: _generate_cors(rng))
        )
        if rng.chance(0.7):
            # Tells rules apart that have the same effect.
            rule.setdefault("headers", {}).setdefault("response", {}).setdefault("set", {})["x-rule"] = rule["name"]
        rules.append(_keep_one_authority(rule))
    return rules


def _generate_requests(rng: Choices, hosts: list[str], objects: list[Json]) -> list[Request]:
    rules = [rule for item in objects for rule in item["spec"].get("http", [])]
    requests = []
    for _ in range(CASES_PER_SCENARIO):
        rule = rng.choice(rules)
        request = generate_request(rng, rng.choice(hosts), rng.choice(rule.get("match", [{}])))
        if rng.chance(0.8 if "corsPolicy" in rule else 0.03):
            request.headers.append(("origin", rng.choice(ORIGINS)))
            if rng.chance(0.5):
                request.method, request.body = "OPTIONS", b""
                asked = [("access-control-request-method", "POST"), ("access-control-request-headers", "x-tier")]
                request.headers += rng.some(asked)
        is_grpc = request.method == "POST" and rng.chance(0.5)
        if is_grpc:
            request.headers.append(("content-type", "application/grpc"))
        if rng.chance(0.8 if "retries" in rule else 0.06):
            request.headers.append(("x-script", rng.choice(GRPC_SCRIPTS if is_grpc else SCRIPTS)))
        requests.append(request)
    return requests


def _define_subsets(rng: Choices, name: str, service: str) -> tuple[Json, list[Json]]:
    """Returns the DestinationRule, and the destinations that it allows."""
    policy = rng.fields(
        trafficPolicy=(0.3, lambda: {"loadBalancer": {"simple": rng.choice(["RANDOM", "LEAST_REQUEST"])}})
    )
    spec = {"host": rng.choice([service, _shop(service)]), "subsets": SUBSETS} | policy
    own: list[Json] = [{"host": _shop(service)}, {"host": _shop(service), "port": {"number": 8080}}]
    own += [{"host": _shop(service), "subset": subset["name"]} for subset in SUBSETS]
    return make_object("DestinationRule", "shop", name, spec), own


def _created(year: int) -> Json:
    return {"creationTimestamp": f"{year}-01-01T00:00:00Z"}


def generate_http_routes(rng: Choices, name: str, service: str) -> Generated:
    subsets, own = _define_subsets(rng, name, service)
    spec = {"hosts": [rng.choice([service, _shop(service)])], "http": _generate_rules(rng, "rule", own)} | rng.fields(
        exportTo=(0.15, lambda: rng.choice([["."], ["*"], ["blog"], [".", "shop-dev"]])),
        gateways=(0.1, lambda: rng.choice([["mesh"], ["mesh", "ingress"], ["ingress"]])),
    )
    objects = [subsets, make_object("VirtualService", "shop", name, spec, **_created(2021))]
    if rng.chance(0.15):
        rival: Json = {"hosts": [_shop(service)], "http": _generate_rules(rng, "rival", own)}
        namespace = rng.choice(["shop", "blog"])
        rival |= {"exportTo": ["."]} if namespace == "blog" else {}
        objects.append(
            make_object("VirtualService", namespace, f"{name}-b", rival, **_created(rng.choice([2020, 2022])))
        )
    return objects, _generate_requests(rng, [_shop(service)], objects)


def generate_delegates(rng: Choices, name: str, service: str) -> Generated:
    subsets, own = _define_subsets(rng, name, service)
    objects, rules = [subsets], []
    for index in range(rng.randint(1, 2)):
        namespace = rng.choice(["shop", "shop", "blog"])
        spec: Json = {"http": _generate_rules(rng, f"delegate{index}-", own)}
        # Isthmus gives an object without hosts to its only destination, unless it can tell that it is a delegate.
        visibility = [[], [], [], ["."], ["*"], ["blog"]] if namespace == "shop" else [["shop"], [".", "shop"]]
        if export_to := rng.choice(visibility):
            spec["exportTo"] = export_to
        if rng.chance(0.95):
            objects.append(make_object("VirtualService", namespace, f"{name}-{index}", spec))
        reference = {"name": f"{name}-{index}"} | ({} if namespace == "shop" else {"namespace": namespace})
        prefix = {"uri": {"prefix": rng.choice(["/", "/a", "/api"])}}
        inherited = rng.fields(
            headers=(0.4, lambda: _generate_headers(rng)),
            retries=(0.2, lambda: _generate_retries(rng)),
            rewrite=(0.15, lambda: _generate_rewrite(rng)),
            corsPolicy=(0.1, lambda: _generate_cors(rng)),
        )
        match = {"match": [prefix if rng.chance(0.6) else generate_match(rng)]} if rng.chance(0.85) else {}
        rules.append({"name": f"root{index}", "delegate": reference} | match | _keep_one_authority(inherited))
    rules += _generate_rules(rng, "rule", own)[-1:] if rng.chance(0.7) else []
    objects.append(make_object("VirtualService", "shop", name, {"hosts": [service], "http": rules}))
    return objects, _generate_requests(rng, [_shop(service)], objects)


def generate_wildcard_hosts(rng: Choices, name: str, workload: Workload) -> Generated:
    hosts = [f"{service}.{workload.namespace}{DOMAIN_SUFFIX}" for service in ("pay", "cart")]
    wildcard = f"*.{workload.namespace}{DOMAIN_SUFFIX}"
    own: list[Json] = [{"host": "pay"}, {"host": hosts[1]}]
    objects = []
    for index, host in enumerate([wildcard, *rng.sample([wildcard, "pay", hosts[1]], rng.randint(0, 2))]):
        spec = {"hosts": [host], "http": _generate_rules(rng, f"object{index}-", own)}
        created = _created(rng.choice([2010, 2020]) + index)
        objects.append(make_object("VirtualService", workload.namespace, f"{name}-{index}", spec, **created))
    return objects, _generate_requests(rng, hosts, objects)


def generate_connection_routes(rng: Choices, name: str, service: str) -> Generated:
    subsets, _ = _define_subsets(rng, name, service)
    is_tls = rng.chance(0.4)

    def destination() -> Json:
        subset = {"host": service, "subset": rng.choice(["v1", "v2", "canary"])}
        return rng.choice([subset, subset, {"host": "multi", "port": {"number": TCP_PORT}}])

    def match() -> Json:
        source = generate_source_match(rng, 0.4, [TCP_PORT, TCP_PORT, 9001])
        return source | {"sniHosts": [_shop(service)]} if is_tls else source or {"port": TCP_PORT}

    def rule() -> Json:
        weighted = [{"destination": destination(), "weight": weight} for weight in rng.sample([0, 100], 2)]
        route = weighted if rng.chance(0.3) else [{"destination": destination()}]
        return {"route": route} | ({"match": rng.several(match)} if is_tls or rng.chance(0.8) else {})

    spec = {"hosts": [_shop(service)], "tls" if is_tls else "tcp": rng.several(rule, 3)}
    requests = [rng.request(rng.choice(CALLERS), _shop(service), TCP_PORT) for _ in range(CASES_PER_SCENARIO)]
    for request in requests:
        request.mode = "tls" if is_tls else "tcp"
    return [subsets, make_object("VirtualService", "shop", name, spec)], requests
