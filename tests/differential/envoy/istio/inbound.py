"""The listener of a destination's sidecar for one endpoint."""

from collections.abc import Sequence

from differential.envoy.istio.authentication import build_jwt_filters
from differential.envoy.istio.authorization import build_custom_filters, build_rbac_filters
from differential.envoy.istio.certificates import build_server_socket
from differential.envoy.istio.listeners import build_connection_manager, build_tcp_proxy
from differential.envoy.istio.selection import select_for_workload
from differential.envoy.scenario import Json
from differential.envoy.topology import TCP_PORT, TEAMS, Endpoint
from differential.envoy_config import TLS_INSPECTOR, build_listener
from differential.mesh import merge_tables

# The listeners have the application's port, which policies match, on this address.
INBOUND_ADDRESS = "127.0.0.2"
AUTHORIZER_CLUSTER = "authorizer"
INBOUND_NOTE = "x-envoy-note-inbound"


def uses_tls(endpoint: Endpoint) -> bool:
    """Only workloads that policies select need the caller's identity. Envoy starts faster without the others' TLS."""
    return endpoint.workload in TEAMS


def _build_http_filter(objects: Sequence[Json], endpoint: Endpoint, policies: list[Json], cluster: str) -> Json:
    filters = []
    if providers := select_for_workload(objects, "ExternalAuthorization", endpoint.workload):
        filters += build_custom_filters(policies, providers[0]["spec"], AUTHORIZER_CLUSTER)
    filters += build_jwt_filters(select_for_workload(objects, "RequestAuthentication", endpoint.workload))
    filters += build_rbac_filters(policies, is_tcp=False)
    retries = {"retry_on": "reset-before-request", "num_retries": 2}
    route: Json = {"match": {"prefix": "/"}, "route": {"cluster": cluster, "timeout": "0s", "retry_policy": retries}}
    host: Json = {"name": f"inbound|http|{endpoint.port}", "domains": ["*"]}
    for item in select_for_workload(objects, "EnvoyFilter", endpoint.workload):
        for patch in item["spec"]["configPatches"]:
            value, wanted = patch["patch"]["value"], patch["match"].get("routeConfiguration", {}).get("vhost", {})
            if wanted.get("name", host["name"]) != host["name"]:
                continue
            if patch["applyTo"] == "HTTP_FILTER":
                # INSERT_BEFORE without a subFilter puts the filter first.
                filters.insert(0, value)
            elif patch["applyTo"] == "HTTP_ROUTE":
                route = merge_tables(route, value)
            else:
                host = merge_tables(host, value)
    return build_connection_manager(
        [host | {"routes": [route]}],
        filters,
        {INBOUND_NOTE: "%RESPONSE_CODE_DETAILS%"},
        forward_client_cert_details="APPEND_FORWARD",
        set_current_client_cert_details={"uri": True},
    )


def build_inbound_listener(objects: Sequence[Json], endpoint: Endpoint, cluster: str) -> Json:
    policies = select_for_workload(objects, "AuthorizationPolicy", endpoint.workload)
    if endpoint.port == TCP_PORT:
        filters = [*build_rbac_filters(policies, is_tcp=True), build_tcp_proxy(cluster)]
    else:
        filters = [_build_http_filter(objects, endpoint, policies, cluster)]
    if not uses_tls(endpoint):
        return build_listener(INBOUND_ADDRESS, endpoint.app_port, {"filters": filters})
    chain = {"filters": filters, "transport_socket": build_server_socket(endpoint.workload)}
    listener = build_listener(INBOUND_ADDRESS, endpoint.app_port, chain)
    return listener | {"listener_filters": [TLS_INSPECTOR], "listener_filters_timeout": "0s"}
