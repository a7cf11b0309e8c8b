"""Builds the objects that several tasks use."""

from typing import Any

Json = dict[str, Any]

NETWORKING, SECURITY = "networking.istio.io/v1", "security.istio.io/v1"
GATEWAY_API, ISTHMUS = "gateway.networking.k8s.io/v1", "isthmus.dev/v1"
ROOT = "istio-system"
INGRESS_LABELS, EGRESS_LABELS = {"istio": "ingressgateway"}, {"istio": "egressgateway"}
LEDGER_SELECTOR = {"matchLabels": {"app": "ledger"}}
# Parents of routes.
PUBLIC = {"name": "public"}
CATALOG_SERVICE = {"group": "", "kind": "Service", "name": "catalog", "port": 80}


def build_object(api_version: str, kind: str, path: str, /, **spec: object) -> Json:
    """`path` is `NAMESPACE/NAME`, or a name in `shop`."""
    namespace, _, name = path.rpartition("/")
    metadata = {"name": name, "namespace": namespace or "shop"}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}


def derive_name(host: str) -> str:
    return host.replace("*", "any").replace(".", "-")


def build_virtual_service(host: str, **spec: object) -> Json:
    return build_object(NETWORKING, "VirtualService", derive_name(host), hosts=[host], **spec)


def build_destination_rule(host: str, **spec: object) -> Json:
    return build_object(NETWORKING, "DestinationRule", derive_name(host), host=host, **spec)


def build_service_entry(host: str, *ports: Json, **spec: object) -> Json:
    return build_object(NETWORKING, "ServiceEntry", derive_name(host), hosts=[host], ports=ports, **spec)


def build_port(number: int, protocol: str) -> Json:
    return {"number": number, "name": f"{protocol.lower()}-{number}", "protocol": protocol}


def build_port_tls(port: int, **tls: object) -> Json:
    """A `trafficPolicy` with TLS settings for one port."""
    return {"loadBalancer": {"simple": "ROUND_ROBIN"}, "portLevelSettings": [{"port": {"number": port}, "tls": tls}]}


def build_destination(host: str, port: int = 0, **fields: object) -> Json:
    return {"destination": {"host": host, **fields} | ({"port": {"number": port}} if port else {})}


def route_to(host: str, port: int = 0, **fields: object) -> Json:
    return {"route": [build_destination(host, port, **fields)]}


def forward_to(service: str, port: int = 80) -> Json:
    return {"backendRefs": [{"name": service, "port": port}]}


def build_server(port: int, protocol: str, host: str, **tls: object) -> Json:
    server = {"port": build_port(port, protocol) | {"name": f"{derive_name(host)}-{port}"}, "hosts": [host]}
    return server | {"tls": tls} if tls else server


def build_istio_gateway(*servers: Json) -> Json:
    return build_object(NETWORKING, "Gateway", "front", selector=INGRESS_LABELS, servers=servers)


def build_gateway(port: int, protocol: str, **fields: object) -> Json:
    listener = {"name": "main", "port": port, "protocol": protocol, **fields}
    return build_object(GATEWAY_API, "Gateway", "public", gatewayClassName="isthmus", listeners=[listener])


def build_route(parent: Json, *rules: Json, kind: str = "HTTPRoute", **spec: object) -> Json:
    return build_object(GATEWAY_API, kind, parent["name"], parentRefs=[parent], rules=rules, **spec)


def build_policy(name: str, action: str, *rules: Json, **spec: object) -> Json:
    """An AuthorizationPolicy for `ledger`."""
    return build_object(
        SECURITY, "AuthorizationPolicy", name, selector=LEDGER_SELECTOR, action=action, rules=rules, **spec
    )


def match_source(**fields: object) -> Json:
    return {"from": [{"source": fields}]}


def match_operation(**fields: object) -> Json:
    return {"to": [{"operation": fields}]}


HTTP_PORT, HTTPS_PORT = build_port(80, "HTTP"), build_port(443, "HTTPS")
VERSIONS = build_destination_rule("catalog", subsets=[{"name": it, "labels": {"version": it}} for it in ("old", "new")])
# Stands for meshConfig.outboundTrafficPolicy.
REGISTRY_ONLY = build_object(NETWORKING, "Sidecar", f"{ROOT}/default", outboundTrafficPolicy={"mode": "REGISTRY_ONLY"})
