"""Translates AuthorizationPolicies into RBAC filters (pilot/pkg/security/authz)."""

import ipaddress
import re
from collections.abc import Sequence

from differential.envoy.istio.selection import namespace_of
from differential.envoy.scenario import Json
from differential.envoy.topology import TRUST_DOMAIN
from differential.envoy_config import build_extension, typed

# What Go's strconv.ParseBool reads as true.
TRUE_VALUES = ("1", "t", "T", "true", "True", "TRUE")
SOURCE_KEYS = {
    "principals": "source.principal",
    "requestPrincipals": "request.auth.principal",
    "serviceAccounts": "source.serviceAccount",
    "trustDomains": "source.trustDomain",
    "namespaces": "source.namespace",
    "remoteIpBlocks": "remote.ip",
    "ipBlocks": "source.ip",
}
OPERATION_KEYS = {"hosts": "host", "methods": "method", "paths": "path", "ports": "destination.port"}
PERMISSION_KEYS = ("destination.", "connection.")
HTTP_ONLY_KEYS = ("host", "method", "path", "request.")
CLAIM_KEYS = {"request.auth.audiences": ["aud"], "request.auth.presenter": ["azp"]}

# An attribute, its values and its notValues.
Condition = tuple[str, list[str], list[str]]


def _regex(pattern: str) -> Json:
    return {"safe_regex": {"regex": pattern}}


def _string(value: str) -> Json:
    if value == "*":
        return _regex(".+")
    if value.startswith("*"):
        return {"suffix": value[1:]}
    return {"prefix": value[:-1]} if value.endswith("*") else {"exact": value}


def _header(name: str, value: str, ignore_case: bool = False) -> Json:
    match = {"present_match": True} if value == "*" else {"string_match": _string(value) | {"ignore_case": ignore_case}}
    return {"header": {"name": name} | match}


def _cidr(value: str) -> Json:
    network = ipaddress.ip_network(value)
    return {"address_prefix": str(network.network_address), "prefix_len": network.prefixlen}


def _claim(path: Sequence[str], value: Json) -> Json:
    keys = [{"key": key} for key in ("payload", *path)]
    return {"metadata": {"filter": "envoy.filters.http.jwt_authn", "path": keys, "value": value}}


def _request_principal(value: str) -> Json:
    """Istio matches the issuer and the subject separately. A wildcard side that has no pattern matches anything."""
    issuer, slash, subject = value.rpartition("/")
    if not slash:
        issuer, subject = ("*", value) if value.startswith("*") else (value, "*" if value.endswith("*") else "")
    claims = [_claim([name], {"string_match": _string(part)}) for name, part in (("iss", issuer), ("sub", subject))]
    return {"and_ids": {"ids": claims}}


def _peer_identity(key: str, value: str, namespace: str) -> Json:
    """Returns a matcher for the caller's SPIFFE ID."""
    if key == "source.namespace":
        return _regex(f".*/ns/{'.*'.join(map(re.escape, value.split('*')))}/.*")
    if key == "source.serviceAccount":
        owner, _, account = value.rpartition("/")
        return _regex(f"spiffe://.+/ns/{re.escape(owner or namespace)}/(.+/|)sa/{re.escape(account)}(/.+)?")
    if key == "source.trustDomain":
        return _regex(f"spiffe://{'[^/]*'.join(map(re.escape, value.split('*', 1)))}/.*")
    if value.count("/") == 4 and value.startswith("cluster.local/"):
        value = value.replace("cluster.local", TRUST_DOMAIN, 1)
    if value.startswith("*"):
        return _regex(f"spiffe://.*{re.escape(value[1:])}")
    return _string(f"spiffe://{value}")


def _matcher(key: str, value: str, namespace: str) -> Json:
    """Returns the RBAC permission or principal for one value of an attribute."""
    addresses = {"source.ip": "direct_remote_ip", "remote.ip": "remote_ip", "destination.ip": "destination_ip"}
    if key in addresses:
        return {addresses[key]: _cidr(value)}
    if key == "destination.port":
        return {"destination_port": int(value)}
    if key == "connection.sni":
        return {"requested_server_name": _string(value)}
    if key in ("host", "method"):
        return _header(":authority", value, ignore_case=True) if key == "host" else _header(":method", value)
    if key == "path" and "{*" in value:
        template = {"path_template": value.replace("{*}", "*").replace("{**}", "**")}
        config = typed("path.match.uri_template.v3.UriTemplateMatchConfig", template)
        return {"uri_template": {"name": "uri-template", "typed_config": config}}
    if key == "path":
        return {"url_path": {"path": _string(value)}}
    if key.startswith("source."):
        return {"authenticated": {"principal_name": _peer_identity(key, value, namespace)}}
    if key == "request.auth.principal":
        return _request_principal(value)
    names = CLAIM_KEYS.get(key) or re.findall(r"\[([^]]+)\]", key)
    if key.startswith("request.headers"):
        return _header(names[0], value)
    text = {"string_match": _string(value)}
    return _claim(names, {"or_match": {"value_matchers": [{"list_match": {"one_of": text}}, text]}})


def _conjunction(conditions: list[Condition], noun: str, namespace: str) -> Json:
    """`noun` is `rule` for permissions and `id` for principals, whose combinators differ only in their names."""
    terms: list[Json] = []
    for key, values, not_values in conditions:
        for group, is_negated in ((values, False), (not_values, True)):
            if group:
                term = {f"or_{noun}s": {f"{noun}s": [_matcher(key, value, namespace) for value in group]}}
                terms.append({f"not_{noun}": term} if is_negated else term)
    return {f"and_{noun}s": {f"{noun}s": terms or [{"any": True}]}}


def _list_conditions(fields: Json, keys: dict[str, str]) -> list[Condition]:
    found = [
        (key, fields.get(name, []), fields.get(f"not{name[0].upper()}{name[1:]}", [])) for name, key in keys.items()
    ]
    return [condition for condition in found if condition[1] or condition[2]]


def _translate_rule(rule: Json, namespace: str, action: str, is_tcp: bool) -> Json | None:
    """On a TCP port, an HTTP condition voids a rule that allows, and is left out of any other."""
    when = [(item["key"], item.get("values", []), item.get("notValues", [])) for item in rule.get("when", [])]
    permissions = [
        _list_conditions(item.get("operation", {}), OPERATION_KEYS)
        + [condition for condition in when if condition[0].startswith(PERMISSION_KEYS)]
        for item in rule.get("to", [{}])
    ]
    principals = [
        _list_conditions(item.get("source", {}), SOURCE_KEYS)
        + [condition for condition in when if not condition[0].startswith(PERMISSION_KEYS)]
        for item in rule.get("from", [{}])
    ]
    for conditions in permissions + principals if is_tcp else []:
        usable = [condition for condition in conditions if not condition[0].startswith(HTTP_ONLY_KEYS)]
        if action == "ALLOW" and usable != conditions:
            return None
        conditions[:] = usable
    return {
        "permissions": [_conjunction(conditions, "rule", namespace) for conditions in permissions],
        "principals": [_conjunction(conditions, "id", namespace) for conditions in principals],
    }


def _translate_policies(policies: Sequence[Json], action: str, is_tcp: bool) -> Json | None:
    """Returns the rules of the enforced policies with this action, or None if there are no such policies."""
    enforced = [
        policy
        for policy in policies
        if policy["spec"].get("action", "ALLOW") == action
        and policy["metadata"].get("annotations", {}).get("istio.io/dry-run") not in TRUE_VALUES
    ]
    rules = [
        _translate_rule(rule, namespace_of(policy), action, is_tcp)
        for policy in enforced
        for rule in policy["spec"].get("rules", [])
    ]
    named = {f"{action}-{index}": rule for index, rule in enumerate(rules) if rule}
    return {"action": {"AUDIT": "LOG", "CUSTOM": "DENY"}.get(action, action), "policies": named} if enforced else None


def build_rbac_filters(policies: Sequence[Json], is_tcp: bool) -> list[Json]:
    kind, options = ("network", {"stat_prefix": "tcp"}) if is_tcp else ("http", {})
    return [
        build_extension(f"envoy.filters.{kind}.rbac", f"filters.{kind}.rbac.v3.RBAC", rules=rules, **options)
        for action in ("AUDIT", "DENY", "ALLOW")
        if (rules := _translate_policies(policies, action, is_tcp))
    ]


def build_custom_filters(policies: Sequence[Json], provider: Json, cluster: str) -> list[Json]:
    """A shadow RBAC filter records whether a rule matches, and the record enables the ext_authz filter."""
    if not (rules := _translate_policies(policies, "CUSTOM", is_tcp=False)):
        return []
    shadow = typed("filters.http.rbac.v3.RBAC", {"shadow_rules": rules, "shadow_rules_stat_prefix": "custom_"})
    check = {
        "grpc_service": {"envoy_grpc": {"cluster_name": cluster}, "timeout": provider["timeout"]},
        "failure_mode_allow": provider["failOpen"],
        "transport_api_version": "V3",
        "filter_enabled_metadata": {
            "filter": "envoy.filters.http.rbac",
            "path": [{"key": "custom_shadow_effective_policy_id"}],
            "value": {"string_match": {"prefix": "CUSTOM"}},
        },
    }
    return [
        {"name": "envoy.filters.http.rbac", "typed_config": shadow},
        {"name": "envoy.filters.http.ext_authz", "typed_config": typed("filters.http.ext_authz.v3.ExtAuthz", check)},
    ]
