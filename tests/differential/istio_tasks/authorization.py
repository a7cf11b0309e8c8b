"""AuthorizationPolicies for `ledger`, and at the ingress."""

import re
import socket

from differential.checks import eventually
from differential.istio_tasks.applications import Application, AuthorizerHandler
from differential.istio_tasks.authentication import INVALID_TOKEN
from differential.istio_tasks.client import CLOSED, Outcome, Request, expect_outcomes
from differential.istio_tasks.entrances import Entrance, open_gateway_api_entrance, open_istio_entrance
from differential.istio_tasks.network import OUTSIDE_ADDRESS, dial_from_outside, dial_local
from differential.istio_tasks.objects import (
    ISTHMUS,
    LEDGER_SELECTOR,
    ROOT,
    SECURITY,
    build_object,
    build_policy,
    match_operation,
    match_source,
)
from differential.istio_tasks.site import (
    CATALOG,
    FORMER_TRUST_DOMAIN,
    LEDGER,
    LEDGER_TCP_PORTS,
    LEDGER_UNDECLARED_PORT,
    PROXY_PROTOCOL_PORT,
    Site,
)
from differential.mesh import HOST_ADDRESS, Service, fetch_page

GET, POST, REPORT = Request(LEDGER), Request(LEDGER, method="POST"), Request(f"{LEDGER}/report")
READS = match_operation(methods=["GET"])


def allow_only_web(site: Site, trust_domain: str) -> None:
    site.put(build_policy("readers", "ALLOW", match_source(principals=[f"{trust_domain}/ns/shop/sa/web"]) | READS))
    from_stock = Request(LEDGER, dial=dial_local(site.stock["eu-a"].outbound))
    expect_outcomes(f"one principal of {trust_domain}", (GET, "ledger"), (POST, 403), (from_stock, 403))


def check_http(site: Site) -> None:
    visitor = open_gateway_api_entrance(site).build_request()
    site.put(build_object(SECURITY, "AuthorizationPolicy", "closed"))
    expect_outcomes("an empty policy", (GET, 403), (Request(CATALOG), 403))
    allow_only_web(site, "cluster.local")
    site.put(build_policy("readers", "ALLOW", READS))
    expect_outcomes("all readers", (GET, "ledger"), (POST, 403), (visitor, 403))
    selector = {"matchLabels": {"gateway.networking.k8s.io/gateway-name": "public"}}
    site.put(build_object(SECURITY, "AuthorizationPolicy", "visitors", selector=selector, rules=[READS]))
    expect_outcomes("the Gateway, selected by its label", (visitor, "ledger"))


def check_service_target(site: Site) -> None:
    def allow(service: str, rule: object) -> None:
        targets = [{"group": "", "kind": "Service", "name": service}]
        site.put(build_object(SECURITY, "AuthorizationPolicy", f"for-{service}", targetRefs=targets, rules=[rule]))

    old, new = (Request(CATALOG.replace("catalog", f"catalog-{it}"), method="POST") for it in ("old", "new"))
    allow("ledger", READS)
    expect_outcomes("only that Service", (GET, "ledger"), (POST, 403), (old, "old"))
    site.put(build_policy("writers", "ALLOW", match_operation(methods=["POST"])))
    expect_outcomes("the workload's own policy must allow it too", (GET, 403), (POST, 403))
    allow("catalog", {})
    allow("catalog-old", READS)
    expect_outcomes("a second Service does not open the workload", (old, 403), (new, "new"))


def check_tcp(site: Site) -> None:
    first, second = map(str, LEDGER_TCP_PORTS)
    # Calls within one machine are not captured, so the undeclared port is called from outside.
    undeclared = Request(f"http://{HOST_ADDRESS}:{LEDGER_UNDECLARED_PORT}", dial=dial_from_outside)
    expect_outcomes("no policy", (undeclared, "ledger"))
    for action, rule, outcomes in (
        ("ALLOW", match_operation(ports=[first], methods=["GET"]), (CLOSED, CLOSED)),
        ("DENY", match_operation(ports=[first], methods=["GET"]), (CLOSED, "ledger")),
        ("DENY", READS, (CLOSED, CLOSED)),
        ("ALLOW", match_operation(ports=[first, second]), ("ledger", "ledger")),
    ):
        site.put(build_policy("ports", action, rule))
        requests = [Request(f"{LEDGER}:{port}") for port in LEDGER_TCP_PORTS]
        expect_outcomes(f"{action} {rule}", *zip(requests, outcomes, strict=True))
    eventually("the undeclared port is denied", lambda: undeclared.fetch_outcome() in (CLOSED, 403))


def check_jwt(site: Site) -> None:
    issuer = site.issuer
    user, auditor = Request(LEDGER, issuer.build_header()), Request(LEDGER, issuer.build_header(teams=["it", "audit"]))
    site.put(
        build_object(SECURITY, "RequestAuthentication", "ledger", selector=LEDGER_SELECTOR, jwtRules=[issuer.rule])
    )
    expect_outcomes("no policy", (Request(LEDGER, INVALID_TOKEN), 401), (GET, "ledger"))
    rule = match_source(requestPrincipals=[f"{issuer.NAME}/mira"])
    site.put(build_policy("users", "ALLOW", rule))
    expect_outcomes("a principal", (GET, 403), (user, "ledger"))
    site.put(
        build_policy("users", "ALLOW", rule | {"when": [{"key": "request.auth.claims[teams]", "values": ["audit"]}]})
    )
    expect_outcomes("a claim", (user, 403), (auditor, "ledger"))


def check_custom(site: Site) -> None:
    """An ExternalAuthorization stands for meshConfig.extensionProviders. The `envoy` suite has a gRPC provider."""
    services = [Service("badges", 8000, Application("badges", handler=AuthorizerHandler).port)]
    site.start_proxy("eu", "badges", "shop", services=services)
    provider = {"address": "badges.shop.svc.cluster.local:8000", "protocol": "HTTP", "timeout": "30s"}
    headers = {"allowedHeaders": ["x-badge"], "allowedResponseHeaders": ["x-badge-holder"]}
    site.put(
        build_object(ISTHMUS, "ExternalAuthorization", f"{ROOT}/badges", http=headers, **provider),
        build_policy("badges", "CUSTOM", match_operation(paths=["/report"]), provider={"name": "badges"}),
    )
    valid, lost = (Request(REPORT.url, {"x-badge": badge}) for badge in ("valid", "lost"))
    eventually("the provider's header", lambda: valid.fetch_forwarded_header("x-badge-holder"), "mira")
    expect_outcomes("decisions", (lost, 403), (valid, "ledger"), (GET, "ledger"))


def check_deny(site: Site) -> None:
    owner, guest = (Request(REPORT.url, {"x-role": role}) for role in ("owner", "guest"))
    site.put(build_policy("reads", "DENY", READS))
    expect_outcomes("a method", (GET, 403), (POST, "ledger"))
    site.put(
        build_policy("reads", "DENY", READS | {"when": [{"key": "request.headers[x-role]", "notValues": ["owner"]}]})
    )
    expect_outcomes("a header", (owner, "ledger"), (guest, 403))
    site.put(build_policy("report", "ALLOW", match_operation(paths=["/report"])))
    expect_outcomes("DENY before ALLOW", (Request(LEDGER, owner.headers), 403), (owner, "ledger"), (guest, 403))


def check_ingress(site: Site) -> None:
    client = "203.0.113.9"

    def expect_lists(entrance: Entrance, request: Request, field: str, address: str) -> None:
        steps: list[tuple[str, list[str], Outcome]] = [
            ("ALLOW", [], 403),
            ("ALLOW", [address], "ledger"),
            ("DENY", [address], 403),
            ("DENY", [], "ledger"),
        ]
        for action, addresses, outcome in steps:
            rule = match_source(**{field: ["203.0.113.128/25", *addresses]})
            site.put(entrance.attach("AuthorizationPolicy", action=action, rules=[rule]))
            expect_outcomes(f"{action} {rule}", (request, outcome))

    def dial_with_proxy_protocol(host: str, port: int) -> socket.socket:
        connection = dial_from_outside(host, port)
        connection.sendall(f"PROXY TCP4 {client} {HOST_ADDRESS} 40000 {port}\r\n".encode())
        return connection

    entrance = open_gateway_api_entrance(site)
    request = entrance.build_request("/", {"x-forwarded-for": client})
    expect_lists(entrance, request, "ipBlocks", OUTSIDE_ADDRESS)
    expect_lists(entrance, request, "remoteIpBlocks", client)
    entrance = open_istio_entrance(site, port=PROXY_PROTOCOL_PORT)
    expect_lists(
        entrance, Request(entrance.build_request().url, dial=dial_with_proxy_protocol), "remoteIpBlocks", client
    )


def check_trust_domain_migration(site: Site) -> None:
    site.put(build_policy("readers", "ALLOW", match_source(principals=["other.example/ns/shop/sa/web"])))
    expect_outcomes("a trust domain that is not an alias", (GET, 403))
    allow_only_web(site, FORMER_TRUST_DOMAIN)


def check_dry_run(site: Site) -> None:
    policy = build_policy("trial-report", "DENY", match_operation(paths=["/report"]))
    policy["metadata"]["annotations"] = {"istio.io/dry-run": "true"}
    site.put(policy)

    def observe() -> tuple[Outcome, bool, bool]:
        outcome, metrics = REPORT.fetch_outcome(), fetch_page(site.ledger.metrics, "/metrics")[1]
        is_counted = bool(re.search(r'verdict="would-refuse".*} [1-9]', metrics))
        return outcome, is_counted, "trial-report" in site.ledger.log.read_text()

    eventually("served, counted and logged", observe, ("ledger", True, True))
