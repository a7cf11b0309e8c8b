"""EnvoyFilters with Envoy's local rate limit. The buckets refill too slowly to gain a token during a run."""

from differential.envoy.generate.access import generate_policy, generate_request, generate_selection
from differential.envoy.generate.choices import Choices
from differential.envoy.generate.routes import Generated
from differential.envoy.scenario import CASES_PER_SCENARIO, Json, make_object
from differential.envoy.topology import Workload

FILTER_NAME = "envoy.filters.http.local_ratelimit"
FILTER_TYPE = "type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit"


def _header_match(value: str, header: Json, **options: object) -> Json:
    return {"header_value_match": {"descriptor_value": value, "headers": [header], **options}}


# Each action, with the descriptor entries that it can produce.
ACTIONS: tuple[tuple[Json, str, list[str]], ...] = (
    ({"request_headers": {"header_name": "x-user", "descriptor_key": "user"}}, "user", ["alice", "bob", ""]),
    ({"request_headers": {"header_name": ":method", "descriptor_key": "method"}}, "method", ["GET", ""]),
    ({"request_headers": {"header_name": ":path", "descriptor_key": "path"}}, "path", ["/api"]),
    ({"generic_key": {"descriptor_value": "all"}}, "generic_key", ["all"]),
    ({"remote_address": {}}, "remote_address", ["10.1.2.3", "127.0.0.1", ""]),
    (_header_match("api", {"name": ":path", "string_match": {"prefix": "/api"}}), "header_match", ["api"]),
    (_header_match("guest", {"name": "x-user", "present_match": True}, expect_match=False), "header_match", ["guest"]),
)


def _bucket(tokens: int) -> Json:
    return {"max_tokens": tokens, "tokens_per_fill": 1, "fill_interval": "86400s"}


def _wrap(rng: Choices, config: Json) -> Json:
    if rng.chance(0.5):
        return {"@type": FILTER_TYPE} | config
    return {"@type": "type.googleapis.com/udpa.type.v1.TypedStruct", "type_url": FILTER_TYPE, "value": config}


def _generate_limit(rng: Choices) -> Json:
    def fraction(key: str) -> Json:
        return {"runtime_key": key, "default_value": {"numerator": rng.choices([100, 0], [19, 1])[0]}}

    header = {"append": False, "header": {"key": "x-local-rate-limit", "value": "true"}}
    return {"stat_prefix": "limit", "token_bucket": _bucket(rng.randint(1, 8))} | rng.fields(
        filter_enabled=(0.95, lambda: fraction("enabled")),
        filter_enforced=(0.95, lambda: fraction("enforced")),
        response_headers_to_add=(0.5, lambda: [header]),
    )


def _generate_descriptors(rng: Choices) -> tuple[list[Json], list[Json]]:
    """Returns the `rate_limits` of a route, and the `descriptors` that limit them."""
    rate_limits, descriptors = [], []
    actions = rng.sample(ACTIONS, 4)
    for group in [actions[: rng.choice([1, 1, 2])], actions[2 : rng.choice([2, 2, 3])]]:
        if group:
            rate_limits.append({"actions": [action for action, _, _ in group]})
            entries = [{"key": key, "value": rng.choice(values)} for _, key, values in group]
            descriptors.append({"entries": entries, "token_bucket": _bucket(rng.randint(1, 3))})
    return rate_limits, descriptors


def generate_rate_limit(rng: Choices, name: str, workload: Workload) -> Generated:
    limit, is_per_route = _generate_limit(rng), rng.chance(0.7)
    listener = {"filterChain": {"filter": {"name": "envoy.filters.network.http_connection_manager"}}}
    config = _wrap(rng, {"stat_prefix": "limit"} if is_per_route else limit)
    patches: list[Json] = [
        {
            "applyTo": "HTTP_FILTER",
            "match": {"context": "SIDECAR_INBOUND", "listener": listener},
            "patch": {"operation": "INSERT_BEFORE", "value": {"name": FILTER_NAME, "typed_config": config}},
        }
    ]
    requests = [generate_request(rng, workload) for _ in range(CASES_PER_SCENARIO)]
    if is_per_route:
        value: Json = {}
        level = rng.choice(["HTTP_ROUTE", "VIRTUAL_HOST"])
        if rng.chance(0.8):
            rate_limits, limit["descriptors"] = _generate_descriptors(rng)
            value = {"route": {"rate_limits": rate_limits}} if level == "HTTP_ROUTE" else {"rate_limits": rate_limits}
        value["typed_per_filter_config"] = {FILTER_NAME: _wrap(rng, limit)}
        match: Json = {"context": "SIDECAR_INBOUND"}
        if rng.chance(0.3):
            match["routeConfiguration"] = {"vhost": {"name": "inbound|http|8080"}}
        patches.append({"applyTo": level, "match": match, "patch": {"operation": "MERGE", "value": value}})
    port, has_one_port = requests[0].port, "inbound|" not in str(patches) and rng.chance(0.9)
    for request in requests:
        if rng.chance(0.5):
            request.target = "/api"
        if has_one_port:
            request.port, request.authority = port, f"{request.host}:{port}"
    namespace, labels = generate_selection(rng, workload)
    spec = ({"workloadSelector": {"labels": labels}} if labels else {}) | {"configPatches": patches}
    objects = [make_object("EnvoyFilter", namespace, name, spec)]
    if rng.chance(0.1):
        objects.append(generate_policy(rng, name, workload, "DENY"))
    return objects, requests
