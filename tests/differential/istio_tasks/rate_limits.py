"""Envoy's rate limits in EnvoyFilters. No bucket gains a token during a run."""

import json
from collections.abc import Mapping

from differential.checks import expect
from differential.istio_tasks.client import Request, expect_outcomes
from differential.istio_tasks.entrances import open_istio_entrance
from differential.istio_tasks.objects import INGRESS_LABELS, ROOT, Json, build_object, build_policy, route_to
from differential.istio_tasks.site import LEDGER, Site

FILTER_TYPES = "type.googleapis.com/envoy.extensions.filters.http"
LOCAL_FILTER = "envoy.filters.http.local_ratelimit"


def build_filter(name: str, labels: Json, *patches: Json) -> Json:
    spec = {"workloadSelector": {"labels": labels}, "configPatches": patches}
    return build_object("networking.istio.io/v1alpha3", "EnvoyFilter", f"{ROOT}/{name}", **spec)


def insert_filter(context: str, name: str, config: Json) -> Json:
    listener = {"filterChain": {"filter": {"name": "envoy.filters.network.http_connection_manager"}}}
    patch = {"operation": "INSERT_BEFORE", "value": {"name": name, "typed_config": config}}
    return {"applyTo": "HTTP_FILTER", "match": {"context": context, "listener": listener}, "patch": patch}


def merge_into(target: str, context: str, host: str, route: Json, value: Json) -> Json:
    match = {"context": context, "routeConfiguration": {"vhost": {"name": host, "route": route}}}
    return {"applyTo": target, "match": match, "patch": {"operation": "MERGE", "value": value}}


def build_local_config(tokens: int = 0) -> Json:
    value: Json = {"stat_prefix": "ledger"}
    if tokens:
        value["token_bucket"] = {"max_tokens": tokens, "tokens_per_fill": tokens, "fill_interval": "86400s"}
        value["response_headers_to_add"] = [{"append": False, "header": {"key": "x-throttled", "value": "yes"}}]
        for key in "filter_enabled", "filter_enforced":
            value[key] = {"runtime_key": key, "default_value": {"numerator": 100, "denominator": "HUNDRED"}}
    url = f"{FILTER_TYPES}.local_ratelimit.v3.LocalRateLimit"
    return {"@type": "type.googleapis.com/udpa.type.v1.TypedStruct", "type_url": url, "value": value}


def build_global_limits(per_day: Mapping[str, int]) -> list[Json]:
    descriptors = [
        {"key": "page", "value": value, "rate_limit": {"unit": "day", "requests_per_unit": count}}
        for value, count in per_day.items()
    ]
    descriptors.append({"key": "page", "rate_limit": {"unit": "minute", "requests_per_unit": 1000}})
    data = {"config.yaml": f"domain: storefront\ndescriptors: {json.dumps(descriptors)}\n"}
    service = {"grpc_service": {"envoy_grpc": {"cluster_name": "limits"}}, "transport_api_version": "V3"}
    config: Json = {"@type": f"{FILTER_TYPES}.ratelimit.v3.RateLimit", "domain": "storefront"}
    config |= {"failure_mode_deny": True, "timeout": "5s", "rate_limit_service": service}
    return [
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "limits", "namespace": "shop"}, "data": data},
        build_filter("limits", INGRESS_LABELS, insert_filter("GATEWAY", "envoy.filters.http.ratelimit", config)),
    ]


def check_global(site: Site) -> None:
    items = {"name": "items", "match": [{"uri": {"prefix": "/items"}}]} | route_to("ledger", 80)
    entrance = open_istio_entrance(site, items, route_to("ledger", 80))
    by_path = {"rate_limits": [{"actions": [{"request_headers": {"header_name": ":path", "descriptor_key": "page"}}]}]}
    header = {"name": ":path", "safe_regex_match": {"google_re2": {}, "regex": "/items/[0-9]+"}}
    action = {"header_value_match": {"descriptor_key": "page", "descriptor_value": "item", "headers": [header]}}
    by_regex = {"route": {"rate_limits": [{"actions": [action]}]}}
    route_patch = merge_into("HTTP_ROUTE", "GATEWAY", f"*:{entrance.port}", {"name": "items"}, by_regex)
    site.put(
        *build_global_limits({"/probe": 1, "/login": 1, "item": 2}), build_filter("items", INGRESS_LABELS, route_patch)
    )
    site.put(
        build_filter("pages", INGRESS_LABELS, merge_into("VIRTUAL_HOST", "GATEWAY", "", {"action": "ANY"}, by_path))
    )
    expect_outcomes("the limits apply", (entrance.build_request("/probe"), 429), (entrance.build_request(), "ledger"))
    for paths in ["/login", "/login"], ["/items/1", "/items/2", "/items/3"]:
        outcomes = [entrance.build_request(path).fetch_outcome() for path in paths]
        expect(str(paths), outcomes, [*["ledger"] * (len(paths) - 1), 429])


def check_local(site: Site) -> None:
    context, request = "SIDECAR_INBOUND", Request(LEDGER)
    per_route = {"typed_per_filter_config": {LOCAL_FILTER: build_local_config(5)}}
    one_port = merge_into("HTTP_ROUTE", context, "inbound|http|80", {"action": "ANY"}, per_route)
    for tokens, patches in (
        (3, [insert_filter(context, LOCAL_FILTER, build_local_config(3))]),
        (5, [insert_filter(context, LOCAL_FILTER, build_local_config()), one_port]),
    ):
        # Denied requests take no token, so the count begins when this policy is gone.
        site.put(closed := build_policy("closed", "DENY", {}))
        expect_outcomes("closed", (request, 403))
        site.put(build_filter(f"local-{tokens}", {"app": "ledger"}, *patches))
        site.delete(closed)
        expect_outcomes("the first token", (request, "ledger"))
        expect("the rest", [request.fetch_outcome() for _ in range(tokens)], [*["ledger"] * (tokens - 1), 429])
        expect("the added header", request.send()[0].getheader("x-throttled"), "yes")
        site.reset()
