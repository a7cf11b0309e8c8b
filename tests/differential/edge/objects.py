"""Builds objects in the namespace `shop`, for its Gateway `public`."""

from typing import Any

Json = dict[str, Any]

NAMESPACE, GATEWAY = "shop", "public"
GATEWAY_API = "gateway.networking.k8s.io"


def build_object(api_version: str, kind: str, name: str, spec: Json) -> Json:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": NAMESPACE}, "spec": spec}


def build_gateway(*listeners: Json, **spec: object) -> Json:
    spec = {"gatewayClassName": "isthmus", "listeners": listeners, **spec}
    return build_object(f"{GATEWAY_API}/v1", "Gateway", GATEWAY, spec)


def build_gateway_policy(kind: str, **spec: object) -> Json:
    targets = [{"group": GATEWAY_API, "kind": "Gateway", "name": GATEWAY}]
    return build_object("security.istio.io/v1", kind, GATEWAY, {"targetRefs": targets, **spec})


def build_https_listener(name: str, port: int, hostname: str, secret: str) -> Json:
    tls = {"certificateRefs": [{"name": secret}]}
    return {"name": name, "port": port, "protocol": "HTTPS", "hostname": hostname, "tls": tls}


def build_route(name: str, listeners: list[str], *rules: Json, kind: str = "HTTPRoute", **spec: object) -> Json:
    parents = [{"name": GATEWAY, "sectionName": listener} for listener in listeners]
    return build_object(f"{GATEWAY_API}/v1", kind, name, {"parentRefs": parents, "rules": rules, **spec})


def build_istio_objects(name: str, port: int, destination: str, **tls: object) -> list[Json]:
    """An Istio Gateway with one server for all hosts, and a VirtualService that sends everything to `destination`."""
    server = {"port": {"number": port, "name": name, "protocol": "HTTPS" if tls else "HTTP"}, "hosts": ["*"]}
    rule = {"route": [{"destination": {"host": destination, "port": {"number": 80}}}]}
    specs: dict[str, Json] = {
        "Gateway": {"selector": {"istio": "ingressgateway"}, "servers": [server | {"tls": tls} if tls else server]},
        "VirtualService": {"hosts": ["*"], "gateways": [name], "http": [rule]},
    }
    return [build_object("networking.istio.io/v1", kind, name, spec) for kind, spec in specs.items()]


def match_prefix(prefix: str) -> Json:
    return {"matches": [{"path": {"type": "PathPrefix", "value": prefix}}]}


def build_rule(prefix: str, service: str, *filters: Json) -> Json:
    rule = match_prefix(prefix) | {"backendRefs": [{"name": service, "port": 80}]}
    return rule | {"filters": filters} if filters else rule


def set_request_header(name: str, value: str) -> Json:
    return {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": name, "value": value}]}}


def set_response_header(name: str, value: str) -> Json:
    return {"type": "ResponseHeaderModifier", "responseHeaderModifier": {"set": [{"name": name, "value": value}]}}
