"""Translates one HTTP rule into an Envoy route (pilot/pkg/networking/core/route)."""

from collections.abc import Callable

from differential.envoy.scenario import Json
from differential.envoy.topology import Workload
from differential.envoy_config import typed

# Returns a destination's cluster name, and its consistentHash settings if any.
ClusterLookup = Callable[[Json], tuple[str, Json]]

DEFAULT_RETRY_ON = "connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes"
REDIRECT_CODES = {
    301: "MOVED_PERMANENTLY",
    302: "FOUND",
    303: "SEE_OTHER",
    307: "TEMPORARY_REDIRECT",
    308: "PERMANENT_REDIRECT",
}
GRPC_CODES = {"UNAVAILABLE": 14}
AUTHORITY_NAMES = ("host", ":authority")


def applies_to(match: Json, caller: Workload, port: int) -> bool:
    """The conditions that istiod evaluates itself, when it builds one caller's listener."""
    return (
        match.get("port", port) == port
        and caller.has_labels(match.get("sourceLabels", {}))
        and match.get("sourceNamespace", caller.namespace) == caller.namespace
    )


def _string_matcher(match: Json) -> Json:
    return {"safe_regex": {"regex": match["regex"]}} if "regex" in match else match


def _named_matcher(name: str, match: Json) -> Json:
    if match in ({}, {"regex": "*"}):
        return {"name": name, "present_match": True}
    return {"name": name, "string_match": _string_matcher(match)}


def translate_match(match: Json) -> Json:
    headers = [_named_matcher(name, value) for name, value in match.get("headers", {}).items()]
    for name, value in match.get("withoutHeaders", {}).items():
        matcher = _named_matcher(name, value)
        headers.append(matcher | {"invert_match": True, "treat_missing_header_as_empty": "string_match" in matcher})
    headers += [_named_matcher(f":{name}", match[name]) for name in ("method", "authority", "scheme") if name in match]
    uri = match.get("uri", {"prefix": "/"})
    return ({"path": uri["exact"]} if "exact" in uri else _string_matcher(uri)) | {
        "case_sensitive": not match.get("ignoreUriCase"),
        "headers": headers,
        "query_parameters": [_named_matcher(name, value) for name, value in match.get("queryParams", {}).items()],
    }


def _translate_headers(owner: Json) -> tuple[dict[str, list[object]], str]:
    """Returns the header operations of a rule or destination, and the authority that they set."""
    translated: dict[str, list[object]] = {}
    authority = ""
    for side in ("request", "response"):
        operations = owner.get("headers", {}).get(side, {})
        added = translated[f"{side}_headers_to_add"] = []
        for operation, action in (("set", "OVERWRITE_IF_EXISTS_OR_ADD"), ("add", "APPEND_IF_EXISTS_OR_ADD")):
            for name, value in sorted(operations.get(operation, {}).items()):
                if name.lower() not in AUTHORITY_NAMES:
                    added.append({"header": {"key": name, "value": value}, "append_action": action})
                elif side == "request":
                    authority = authority or value
        translated[f"{side}_headers_to_remove"] = list(operations.get("remove", []))
    return translated, authority


def _translate_redirect(redirect: Json) -> Json:
    port, scheme = redirect.get("port", 0), redirect.get("scheme", "")
    return {
        "host_redirect": redirect.get("authority", ""),
        "path_redirect": redirect.get("uri", ""),
        "port_redirect": 0 if (scheme or "http", port) in (("http", 80), ("https", 443)) else port,
        "response_code": REDIRECT_CODES[redirect.get("redirectCode", 301)],
    } | ({"scheme_redirect": scheme} if scheme else {})


def _translate_retries(retries: Json, is_hashed: bool) -> Json:
    words = retries.get("retryOn", DEFAULT_RETRY_ON).split(",")
    codes = [int(word) for word in words if word.isdigit()]
    conditions = [word for word in words if not word.isdigit()] + (["retriable-status-codes"] if codes else [])
    policy = {"num_retries": retries["attempts"], "retry_on": ",".join(conditions), "retriable_status_codes": codes}
    if not is_hashed:
        predicate = typed("retry.host.previous_hosts.v3.PreviousHostsPredicate", {})
        policy["retry_host_predicate"] = [{"name": "previous_hosts", "typed_config": predicate}]
    if "perTryTimeout" in retries:
        policy["per_try_timeout"] = retries["perTryTimeout"]
    if "backoff" in retries:
        policy["retry_back_off"] = {"base_interval": retries["backoff"]}
    return policy | {"host_selection_retry_max_attempts": 5}


def _translate_hash(settings: Json) -> Json:
    if "httpHeaderName" in settings:
        return {"header": {"header_name": settings["httpHeaderName"]}}
    if "httpQueryParameterName" in settings:
        return {"query_parameter": {"name": settings["httpQueryParameterName"]}}
    if "httpCookie" in settings:
        return {"cookie": settings["httpCookie"]}
    return {"connection_properties": {"source_ip": True}}


def _fraction(percentage: Json) -> Json:
    return {"numerator": int(percentage["value"] * 10_000), "denominator": "MILLION"}


def list_mirrors(rule: Json) -> list[tuple[Json, Json]]:
    """Returns the destination and percentage of each mirror that gets requests."""
    mirrors = [(item["destination"], item.get("percentage")) for item in rule.get("mirrors", [])]
    mirrors += [(rule["mirror"], rule.get("mirrorPercentage"))] if "mirror" in rule else []
    return [(destination, share or {"value": 100}) for destination, share in mirrors if not share or share["value"]]


def _translate_forwarding(rule: Json, route: Json, authority: str, lookup: ClusterLookup) -> Json:
    """Returns the route's action. A single destination's header operations are appended to those of `route`."""
    timeout, rewrite = rule.get("timeout", "0s"), rule.get("rewrite", {})
    action: Json = {"timeout": timeout, "max_grpc_timeout": timeout}
    if regex := rewrite.get("uriRegexRewrite"):
        action["regex_rewrite"] = {"pattern": {"regex": regex["match"]}, "substitution": regex["rewrite"]}
    elif "uri" in rewrite:
        action["prefix_rewrite"] = rewrite["uri"]
    authority = rewrite.get("authority", authority)
    hashing: Json = {}
    if len(rule["route"]) == 1:
        action["cluster"], hashing = lookup(rule["route"][0]["destination"])
        operations, own_authority = _translate_headers(rule["route"][0])
        for name, values in operations.items():
            route[name] += values
        authority = authority or own_authority
    else:
        clusters = []
        for item in filter(lambda item: item.get("weight"), rule["route"]):
            operations, own_authority = _translate_headers(item)
            cluster = {"name": lookup(item["destination"])[0], "weight": item["weight"]} | operations
            clusters.append(cluster | ({"host_rewrite_literal": own_authority} if own_authority else {}))
        action["weighted_clusters"] = {"clusters": clusters}
    if authority:
        action["host_rewrite_literal"] = authority
    if hashing:
        action["hash_policy"] = [_translate_hash(hashing)]
    if (retries := rule.get("retries", {"attempts": 2})).get("attempts"):
        action["retry_policy"] = _translate_retries(retries, bool(hashing))
    action["request_mirror_policies"] = [
        {
            "cluster": lookup(destination)[0],
            "runtime_fraction": {"default_value": _fraction(share)},
            "disable_shadow_host_suffix_append": True,
        }
        for destination, share in list_mirrors(rule)
    ]
    return action


def _translate_fault(fault: Json) -> Json:
    config: Json = {}
    if delay := fault.get("delay"):
        config["delay"] = {"fixed_delay": delay["fixedDelay"]}
    if abort := fault.get("abort"):
        is_http = "httpStatus" in abort
        config["abort"] = (
            {"http_status": abort["httpStatus"]} if is_http else {"grpc_status": GRPC_CODES[abort["grpcStatus"]]}
        )
    for name, part in config.items():
        part["percentage"] = _fraction(fault[name].get("percentage", {"value": 0}))
    return typed("filters.http.fault.v3.HTTPFault", config)


def _translate_cors(cors: Json) -> Json:
    config = {
        "allow_origin_string_match": [_string_matcher(origin) for origin in cors["allowOrigins"]],
        "allow_methods": ",".join(cors.get("allowMethods", [])),
        "allow_headers": ",".join(cors.get("allowHeaders", [])),
        "expose_headers": ",".join(cors.get("exposeHeaders", [])),
        "max_age": cors.get("maxAge", "").removesuffix("s"),
        "allow_credentials": cors.get("allowCredentials"),
        "filter_enabled": {"default_value": {"numerator": 100}},
        "forward_not_matching_preflights": True,
    }
    return typed("filters.http.cors.v3.CorsPolicy", config)


def translate_action(rule: Json, lookup: ClusterLookup) -> Json:
    """Returns a route without its name and match."""
    operations, authority = _translate_headers(rule)
    route: Json = dict(operations)
    if "redirect" in rule:
        route["redirect"] = _translate_redirect(rule["redirect"])
    elif response := rule.get("directResponse"):
        body = {"body": {"inline_string": response["body"]["string"]}} if "body" in response else {}
        route["direct_response"] = {"status": response["status"]} | body
    else:
        route["route"] = _translate_forwarding(rule, route, authority, lookup)
    filters = route["typed_per_filter_config"] = {}
    if "fault" in rule:
        filters["envoy.filters.http.fault"] = _translate_fault(rule["fault"])
    if "corsPolicy" in rule:
        filters["envoy.filters.http.cors"] = _translate_cors(rule["corsPolicy"])
    return route
