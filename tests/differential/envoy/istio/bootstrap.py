"""One Envoy configuration with the sidecars of every caller and destination of a batch."""

from collections.abc import Sequence
from dataclasses import dataclass

from differential.envoy.istio.certificates import build_client_socket
from differential.envoy.istio.delegates import resolve_http_rules
from differential.envoy.istio.inbound import AUTHORIZER_CLUSTER, INBOUND_ADDRESS, build_inbound_listener, uses_tls
from differential.envoy.istio.listeners import build_connection_manager, build_tcp_proxy
from differential.envoy.istio.routes import applies_to, translate_action, translate_match
from differential.envoy.istio.selection import (
    find_destination_rule,
    find_virtual_services,
    merge_traffic_policy,
    namespace_of,
    qualify_host,
)
from differential.envoy.scenario import Json, Outcome, Request, Scenario
from differential.envoy.topology import AUTHORIZER_PORT, DOMAIN_SUFFIX, TCP_PORT, Endpoint, Workload, find_endpoints
from differential.envoy_config import build_cluster, build_listener, socket_address

ADMIN_PORT = 9901
UNLIMITED = 2**32 - 1
NOTES = {
    "x-envoy-note-route": "%ROUTE_NAME%",
    "x-envoy-note-cluster": "%UPSTREAM_CLUSTER_RAW%",
    "x-envoy-note-flags": "%RESPONSE_FLAGS%",
    "x-envoy-note-details": "%RESPONSE_CODE_DETAILS%",
}

# A caller, and the host and port that it calls.
Call = tuple[Workload, str, int]


@dataclass
class Decision:
    """What Envoy chose: the rule, the matches that it evaluated, and the endpoints that it could have picked."""

    rule: Json
    matches: list[Json]
    endpoints: list[Endpoint]


def _default_rule(host: str) -> Json:
    return {"route": [{"destination": {"host": host}}], "default": True}


def _translate_traffic_policy(policy: Json) -> Json:
    balancer, pool = policy.get("loadBalancer", {}), policy.get("connectionPool", {})
    limits = {
        "max_connections": pool.get("tcp", {}).get("maxConnections", UNLIMITED),
        "max_pending_requests": pool.get("http", {}).get("http1MaxPendingRequests", UNLIMITED),
        "max_requests": pool.get("http", {}).get("http2MaxRequests", UNLIMITED),
        "max_retries": UNLIMITED,
    }
    cluster: Json = {
        "lb_policy": "RING_HASH" if "consistentHash" in balancer else balancer.get("simple", "LEAST_REQUEST"),
        "circuit_breakers": {"thresholds": [limits]},
    }
    if detection := policy.get("outlierDetection"):
        cluster["common_lb_config"] = {"healthy_panic_threshold": {"value": 0}}
        translated = cluster["outlier_detection"] = {
            "enforcing_success_rate": 0,
            "base_ejection_time": detection["baseEjectionTime"],
            "max_ejection_percent": detection["maxEjectionPercent"],
        }
        for field, name in (("consecutive5xxErrors", "5xx"), ("consecutiveGatewayErrors", "gateway_failure")):
            if field in detection:
                translated |= {f"consecutive_{name}": detection[field], f"enforcing_consecutive_{name}": 100}
    return cluster


class Bootstrap:
    """Has a listener for each call that a scenario makes, and only the clusters that those listeners use."""

    def __init__(self, scenarios: Sequence[Scenario]) -> None:
        self._objects = [item for scenario in scenarios for item in scenario.objects]
        self._listeners: list[Json] = []
        authorizer = build_cluster(AUTHORIZER_CLUSTER, "127.0.0.1", [AUTHORIZER_PORT], http2=True)
        self._clusters = {AUTHORIZER_CLUSTER: authorizer}
        self._endpoints: dict[str, list[Endpoint]] = {}
        self._ports: dict[Call, int] = {}
        self._rules: dict[Call, list[tuple[Json, Json]]] = {}
        self._tcp_clusters: dict[Call, str] = {}
        for request in (request for scenario in scenarios for request in scenario.requests):
            if (call := (request.caller, request.host, request.port)) not in self._ports:
                self._ports[call] = 15100 + len(self._ports)
                network_filter = self._build_tcp(call) if request.port == TCP_PORT else self._build_http(call)
                self._listeners.append(build_listener("127.0.0.1", self._ports[call], {"filters": [network_filter]}))

    def to_json(self) -> Json:
        return {
            "admin": {"address": socket_address("127.0.0.1", ADMIN_PORT)},
            "stats_config": {"stats_matcher": {"reject_all": True}, "use_all_default_tags": False},
            "static_resources": {"listeners": self._listeners, "clusters": list(self._clusters.values())},
        }

    def listener_port(self, request: Request) -> int:
        return self._ports[request.caller, request.host, request.port]

    def read_decision(self, request: Request, outcome: Outcome) -> Decision:
        call = (request.caller, request.host, request.port)
        rules, index = self._rules[call], outcome.header("x-envoy-note-route")
        endpoints = self._endpoints.get(self._tcp_clusters.get(call) or outcome.header("x-envoy-note-cluster"), [])
        if call in self._tcp_clusters:
            index = "0"
        if not index:
            return Decision({}, [match for _, match in rules], endpoints)
        return Decision(rules[int(index)][0], [match for _, match in rules[: int(index) + 1]], endpoints)

    def _build_http(self, call: Call) -> Json:
        caller, host, port = call
        # An object without a rule for this caller and port leaves the host to the next one, or to the default route.
        rules: list[tuple[Json, Json]] = []
        for item in find_virtual_services(self._objects, caller, host):
            rules = rules or [
                (rule, match)
                for rule in resolve_http_rules(self._objects, item)
                for match in rule.get("match") or [{}]
                if applies_to(match, caller, port)
            ]
        self._rules[call] = rules or [(_default_rule(host), {})]
        routes = [
            {"name": str(index), "match": translate_match(match)}
            | translate_action(rule, lambda destination: self._find_cluster(caller, destination, port))
            for index, (rule, match) in enumerate(self._rules[call])
        ]
        short = host.removesuffix(DOMAIN_SUFFIX)
        domains = [host, short, f"{short}.svc", short.removesuffix(f".{caller.namespace}")]
        virtual_host = {"name": host, "domains": sorted(set(domains)), "routes": routes}
        return build_connection_manager([virtual_host], [], NOTES)

    def _build_tcp(self, call: Call) -> Json:
        """All generated `tls` rules have the SNI that the client sends, so the first applicable rule decides."""
        caller, host, port = call
        candidates = (
            (rule | {"section": section}, match, namespace_of(item))
            for item in find_virtual_services(self._objects, caller, host)
            for section in ("tls", "tcp")
            for rule in item["spec"].get(section, [])
            for match in rule.get("match", [{}])
            if applies_to(match, caller, port)
        )
        rule, match, namespace = next(candidates, (_default_rule(host), {}, ""))
        destination = max(rule["route"], key=lambda item: item.get("weight", 0))["destination"]
        destination = destination | {"host": qualify_host(destination["host"], namespace)}
        self._rules[call] = [(rule, match)]
        self._tcp_clusters[call], _ = self._find_cluster(caller, destination, port)
        return build_tcp_proxy(self._tcp_clusters[call])

    def _find_cluster(self, caller: Workload, destination: Json, called_port: int) -> tuple[str, Json]:
        host, subset_name = destination["host"], destination.get("subset", "")
        ports = {endpoint.port for endpoint in find_endpoints(host)}
        port = destination.get("port", {}).get("number") or (min(ports) if len(ports) == 1 else called_port)
        sni = f"outbound_.{port}_.{subset_name}_.{host}"
        name, rule = f"{caller.name}/{sni}", find_destination_rule(self._objects, caller, host)
        subset: Json = next((item for item in rule.get("subsets", []) if item["name"] == subset_name), {})
        policy = merge_traffic_policy(rule, subset, port)
        if name not in self._clusters and port in ports and bool(subset) == bool(subset_name):
            endpoints = [
                item for item in find_endpoints(host, port) if item.workload.has_labels(subset.get("labels", {}))
            ]
            cluster = build_cluster(name, INBOUND_ADDRESS, [endpoint.app_port for endpoint in endpoints])
            if any(map(uses_tls, endpoints)):
                cluster["transport_socket"] = build_client_socket(caller, sni)
            self._clusters[name], self._endpoints[name] = cluster | _translate_traffic_policy(policy), endpoints
            for endpoint in endpoints:
                self._add_inbound(endpoint)
        return name, policy.get("loadBalancer", {}).get("consistentHash", {})

    def _add_inbound(self, endpoint: Endpoint) -> None:
        if (name := f"inbound/{endpoint.app_port}") not in self._clusters:
            self._clusters[name] = build_cluster(name, "127.0.0.1", [endpoint.app_port])
            self._listeners.append(build_inbound_listener(self._objects, endpoint, name))
