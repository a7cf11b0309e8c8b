"""Istio's egress gateway, played by `isthmus ingress`: one VirtualService leads to the gateway and out of it."""

import socket
import ssl

from differential.checks import eventually
from differential.istio_tasks.client import CLOSED, Request, expect_outcomes
from differential.istio_tasks.egress import PARTNER_ENTRY, PLAIN, write_client_files
from differential.istio_tasks.network import BANK, PARTNER, WIKI_WILDCARD, WIKIS
from differential.istio_tasks.objects import (
    EGRESS_LABELS,
    HTTP_PORT,
    HTTPS_PORT,
    ISTHMUS,
    NETWORKING,
    PUBLIC,
    ROOT,
    SECURITY,
    Json,
    build_destination_rule,
    build_gateway,
    build_object,
    build_port,
    build_port_tls,
    build_route,
    build_server,
    build_service_entry,
    build_virtual_service,
    forward_to,
    match_source,
    route_to,
)
from differential.istio_tasks.site import Site
from differential.mesh import HOST_ADDRESS, allocate_port, try_program

GATEWAY_HOST = f"exit.{ROOT}.svc.cluster.local"
PORTS = [{"name": "http", "port": 80, "protocol": "http"}, {"name": "tls", "port": 443, "protocol": "tcp"}]
# An ingress registers no endpoint, so these stand for the gateway's Kubernetes Service.
GATEWAY_SERVICE = [
    build_object(NETWORKING, "WorkloadEntry", f"{ROOT}/exit", address=HOST_ADDRESS, labels={"app": "exit"}),
    build_object(ISTHMUS, "ServiceSelector", f"{ROOT}/exit", selector={"app": "exit"}, accounts=[], ports=PORTS),
]


def route_through_gateway(site: Site, server: Json, onward: Json, **subset: object) -> None:
    host, port = server["hosts"][0], server["port"]["number"]
    is_passthrough = server.get("tls") == {"mode": "PASSTHROUGH"}
    match = {"port": port, "sniHosts": [host]} if is_passthrough else {"port": port}
    rules = [
        {"match": [match | {"gateways": ["mesh"]}]} | route_to(GATEWAY_HOST, port, subset="outside"),
        {"match": [match | {"gateways": ["exit"]}]} | onward,
    ]
    site.put(
        *GATEWAY_SERVICE,
        build_object(NETWORKING, "Gateway", "exit", selector=EGRESS_LABELS, servers=[server]),
        build_destination_rule(GATEWAY_HOST, subsets=[{"name": "outside", **subset}]),
        build_virtual_service(host, gateways=["mesh", "exit"], **{"tls" if is_passthrough else "http": rules}),
    )


def expect_through_gateway(site: Site, request: Request, server: str) -> None:
    """Shows that the gateway is on the path by letting it deny everything for a while."""
    selector = {"matchLabels": EGRESS_LABELS}
    policy = build_object(SECURITY, "AuthorizationPolicy", f"{ROOT}/exit", selector=selector, action="DENY", rules=[{}])
    site.put(policy)
    expect_outcomes("the sidecar calls the gateway, which denies", (request, CLOSED if request.tls else 403))
    site.delete(policy)
    expect_outcomes("the gateway calls the external host", (request, server))


def expect_certificate_required(site: Site, port: int) -> None:
    anonymous = site.build_tls()
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    request = Request(
        f"https://{PARTNER}", dial=lambda *_: socket.create_connection((HOST_ADDRESS, port)), tls=anonymous
    )
    expect_outcomes("a client without a certificate", (request, CLOSED))


def check_http(site: Site) -> None:
    site.put(PARTNER_ENTRY)
    route_through_gateway(site, build_server(80, "HTTP", PARTNER), route_to(PARTNER, 80))
    expect_through_gateway(site, PLAIN, "partner")


def check_https(site: Site) -> None:
    site.put(build_service_entry(PARTNER, build_port(443, "TLS"), resolution="DNS"))
    route_through_gateway(site, build_server(443, "TLS", PARTNER, mode="PASSTHROUGH"), route_to(PARTNER, 443))
    expect_through_gateway(site, Request(f"https://{PARTNER}", tls=site.tls), "partner-tls")


def check_wildcard(site: Site) -> None:
    """Only the gateway's destination has a ServiceEntry."""
    site.put(build_service_entry(WIKIS[-1], HTTPS_PORT, resolution="DNS"))
    route_through_gateway(site, build_server(443, "HTTPS", WIKI_WILDCARD, mode="PASSTHROUGH"), route_to(WIKIS[-1], 443))
    expect_through_gateway(site, Request(f"https://{WIKIS[0]}", tls=site.tls), "partner-tls")


def check_tls_origination(site: Site) -> None:
    site.put(PARTNER_ENTRY, build_destination_rule(PARTNER, trafficPolicy=build_port_tls(443, mode="SIMPLE")))
    route_through_gateway(site, build_server(80, "HTTP", PARTNER), route_to(PARTNER, 443))
    expect_through_gateway(site, PLAIN, "partner-tls")
    policy = build_port_tls(443, **write_client_files(site))
    rule = build_object(NETWORKING, "DestinationRule", f"{ROOT}/bank", host=BANK, trafficPolicy=policy)
    site.put(build_service_entry(BANK, HTTP_PORT, HTTPS_PORT, resolution="DNS"), rule)
    route_through_gateway(site, build_server(80, "HTTP", BANK), route_to(BANK, 443))
    expect_through_gateway(site, Request(f"http://{BANK}"), "bank")


def check_istio_mutual(site: Site) -> None:
    site.put(PARTNER_ENTRY, build_destination_rule(PARTNER, trafficPolicy=build_port_tls(443, mode="SIMPLE")))
    server = build_server(80, "HTTPS", PARTNER, mode="ISTIO_MUTUAL")
    policy = build_port_tls(80, mode="ISTIO_MUTUAL", sni=PARTNER)
    route_through_gateway(site, server, route_to(PARTNER, 443), trafficPolicy=policy)
    expect_through_gateway(site, PLAIN, "partner-tls")
    selector = {"matchLabels": EGRESS_LABELS}
    outcomes: dict[str, str | int] = {"ledger": 403, "web": "partner-tls"}
    for account, outcome in outcomes.items():
        rule = {"from": [{"source": {"principals": [f"cluster.local/ns/shop/sa/{account}"]}}]}
        site.put(build_object(SECURITY, "AuthorizationPolicy", f"{ROOT}/exit", selector=selector, rules=[rule]))
        expect_outcomes(f"only {account} is allowed", (PLAIN, outcome))
    expect_certificate_required(site, 80)

    def list_versions() -> list[str]:
        command = "openssl", "s_client", "-connect", f"{HOST_ADDRESS}:80", "-servername", PARTNER
        return [it for it in ("-tls1_2", "-tls1_3") if "BEGIN CERTIFICATE" in try_program(*command, it).stdout]

    eventually("the default versions", list_versions, ["-tls1_2", "-tls1_3"])
    minimum = build_object(SECURITY, "PeerAuthentication", f"{ROOT}/minimum")
    minimum["metadata"]["annotations"] = {"isthmus.dev/min-tls-version": "1.3"}
    site.put(minimum)
    eventually("the mesh's minimum", list_versions, ["-tls1_3"])


def check_terminate_mode(site: Site) -> None:
    port, labels = allocate_port(), {"app": "public"}
    ports = [{"name": "https", "port": port, "protocol": "tcp"}]
    tls = {"mode": "Terminate", "options": {"gateway.istio.io/tls-terminate-mode": "ISTIO_MUTUAL"}}
    entry = {"group": "networking.istio.io", "kind": "ServiceEntry", "name": PARTNER_ENTRY["metadata"]["name"]}
    site.put(
        PARTNER_ENTRY,
        build_object(NETWORKING, "WorkloadEntry", "public", address=HOST_ADDRESS, labels=labels),
        build_object(ISTHMUS, "ServiceSelector", "public", selector=labels, accounts=[], ports=ports),
        build_gateway(port, "HTTPS", hostname=PARTNER, tls=tls),
        build_destination_rule("public", trafficPolicy=build_port_tls(port, mode="ISTIO_MUTUAL", sni=PARTNER)),
        build_route(entry, forward_to("public", port)),
        build_route(PUBLIC, forward_to("ledger"), hostnames=[PARTNER]),
    )
    expect_outcomes("a client in the mesh", (PLAIN, "ledger"))
    expect_certificate_required(site, port)
    targets = [{"group": "gateway.networking.k8s.io", "kind": "Gateway"} | PUBLIC]
    outcomes: dict[str, str | int] = {"stock": 403, "web": "ledger"}
    for account, outcome in outcomes.items():
        rule = match_source(principals=[f"cluster.local/ns/shop/sa/{account}"])
        site.put(build_object(SECURITY, "AuthorizationPolicy", "public", targetRefs=targets, rules=[rule]))
        expect_outcomes(f"only {account} is allowed", (PLAIN, outcome))
    site.write_secret("shop/partner-exit", PARTNER)
    site.put(
        build_object(SECURITY, "AuthorizationPolicy", "public", targetRefs=targets, rules=[{}]),
        build_gateway(port, "HTTPS", hostname=PARTNER, tls={"certificateRefs": [{"name": "partner-exit"}]}),
        build_destination_rule("public", trafficPolicy=build_port_tls(port, mode="SIMPLE", sni=PARTNER)),
        build_route(PUBLIC, forward_to("catalog-old"), hostnames=[PARTNER]),
    )
    expect_outcomes("with a certificate instead", (PLAIN, "old"))


def check_credential_name(site: Site) -> None:
    site.write_secret(f"{ROOT}/exit-client", "client.example")
    policy = build_port_tls(443, mode="MUTUAL", credentialName="exit-client", sni=BANK)
    rule = build_object(NETWORKING, "DestinationRule", f"{ROOT}/bank", host=BANK, trafficPolicy=policy)
    site.put(build_service_entry(BANK, HTTP_PORT, HTTPS_PORT, resolution="DNS"), rule)
    route_through_gateway(site, build_server(80, "HTTP", BANK), route_to(BANK, 443))
    expect_through_gateway(site, Request(f"http://{BANK}"), "bank")
    site.put(build_destination_rule(BANK, trafficPolicy=policy))
    site.delete(rule)
    expect_outcomes("another namespace names the gateway's Secret", (Request(f"http://{BANK}"), 502))
