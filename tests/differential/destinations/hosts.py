"""Rules from and to hosts that are no services."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from differential.checks import eventually, expect
from differential.istio_tasks.applications import Application
from differential.istio_tasks.client import CLOSED, Request, expect_always, expect_outcomes
from differential.istio_tasks.egress import PARTNER_ENTRY, PLAIN, originate_tls
from differential.istio_tasks.network import (
    PARTNER,
    PARTNER_ADDRESS,
    dial_captured,
    dial_from_outside,
    dial_local,
    enter_outside,
)
from differential.istio_tasks.objects import (
    CATALOG_SERVICE,
    HTTP_PORT,
    ISTHMUS,
    NETWORKING,
    PUBLIC,
    ROOT,
    VERSIONS,
    Json,
    build_destination_rule,
    build_gateway,
    build_istio_gateway,
    build_object,
    build_port,
    build_route,
    build_server,
    build_service_entry,
    build_virtual_service,
    forward_to,
    route_to,
)
from differential.istio_tasks.site import CATALOG, LEDGER, SHOP, Site
from differential.mesh import allocate_port

API = "api.corp.example"


def on_path(prefix: str, rule: Json) -> Json:
    return rule | {"match": [{"uri": {"prefix": prefix}}]}


def move_to(namespace: str, item: Json) -> Json:
    return item | {"metadata": item["metadata"] | {"namespace": namespace}}


def build_static_entry(host: str, *endpoints: Json) -> Json:
    return build_service_entry(host, HTTP_PORT, resolution="STATIC", endpoints=endpoints)


def start_endpoint(name: str, **fields: object) -> tuple[Application, Json]:
    with enter_outside():
        server = Application(name, PARTNER_ADDRESS)
    return server, {"address": PARTNER_ADDRESS, "ports": {"http-80": server.port}, **fields}


def check_route_out(site: Site) -> None:
    changes = {"rewrite": {"authority": PARTNER}, "headers": {"response": {"set": {"x-via": "rule"}}}}
    rules = [on_path("/out", route_to(PARTNER) | changes), route_to("catalog-old")]
    routes, request = (
        build_virtual_service("catalog", http=rules, tcp=[route_to(PARTNER, 80)]),
        Request(f"{CATALOG}/out"),
    )
    assert "no ServiceEntry" in site.put(routes)
    expect_outcomes("without an entry", (request, 503))

    site.put(PARTNER_ENTRY)
    expect_outcomes(
        "with one", (request, "partner"), (Request(f"{CATALOG}:7000"), "partner"), (Request(CATALOG), "old")
    )
    grpc_web = Request(request.url, {"content-type": "application/grpc-web"}, "POST")
    expect("gRPC-Web over HTTP/1", grpc_web.fetch_outcome(), "partner")
    expect("the host", request.fetch_forwarded_header("host"), PARTNER)
    expect("the response", request.send()[0].getheader("x-via"), "rule")
    assert b"x-isthmus" not in request.send()[1]

    originate_tls(site, PARTNER, {"mode": "SIMPLE"})
    expect_outcomes("TLS", (request, "partner-tls"))
    assert "outside the mesh, with TLS" in site.cli("eu", "why", "catalog.shop:80", "--path", "/out")


def check_route_out_limits(site: Site) -> None:
    _, endpoint = start_endpoint("legacy")
    routes, request = build_virtual_service("catalog", http=[route_to(API)]), Request(CATALOG)
    site.put(build_static_entry(API, endpoint), routes)
    expect_outcomes("no limit", (request, "legacy"))

    site.put(build_object(ISTHMUS, "FailoverPolicy", "home", service="catalog", allowedRegions=["eu"]))
    expect_outcomes("an unknown place", (request, 503))
    site.put(build_static_entry(API, endpoint | {"locality": "eu/a"}))
    expect_outcomes("an allowed region", (request, "legacy"))

    guardrail = build_object(ISTHMUS, "EgressPolicy", f"{ROOT}/closed", default="deny")
    guardrail["metadata"]["annotations"] = {"isthmus.dev/guardrail": "true"}
    site.put(guardrail)
    expect_outcomes("a guardrail", (request, 403))


def check_mirror_out(site: Site) -> None:
    server, endpoint = start_endpoint("shadow")
    rule = route_to("catalog-old") | {"mirror": {"host": API}}
    site.put(build_static_entry(API, endpoint), build_virtual_service("catalog", http=[rule]))
    eventually(
        "a copy", lambda: (Request(f"{CATALOG}/copied").fetch_outcome(), set(server.paths)), ("old", {"/copied"})
    )


def check_ingress_out(site: Site) -> None:
    ports = [allocate_port() for _ in range(3)]
    gateway = build_istio_gateway(build_server(ports[0], "HTTP", SHOP), build_server(ports[1], "TCP", SHOP))
    routes = build_virtual_service(SHOP, gateways=["front"], http=[route_to(PARTNER, 80)], tcp=[route_to(PARTNER, 80)])
    backend = {"group": "networking.istio.io", "kind": "Hostname", "name": PARTNER, "port": 80}
    site.put(
        PARTNER_ENTRY, gateway, routes, build_gateway(ports[2], "HTTP"), build_route(PUBLIC, {"backendRefs": [backend]})
    )
    requests = [Request(f"http://{SHOP}:{port}", dial=dial_from_outside) for port in ports]
    expect_outcomes("an entry", *[(it, "partner") for it in requests])
    site.delete(PARTNER_ENTRY)
    expect_outcomes("none", (requests[0], 503), (requests[1], CLOSED), (requests[2], 500))


def check_external_rules(site: Site) -> None:
    endpoints = [start_endpoint(it, labels={"version": it})[1] for it in ("old", "new")]
    rules = [
        on_path("/broken", route_to(API) | {"fault": {"abort": {"httpStatus": 418, "percentage": {"value": 100}}}}),
        on_path("/new", route_to(API, subset="new")),
        route_to(API, subset="old") | {"headers": {"request": {"set": {"x-key": "1"}}}},
    ]
    subsets = build_destination_rule(API, subsets=VERSIONS["spec"]["subsets"])
    site.put(build_static_entry(API, *endpoints), subsets, build_virtual_service(API, http=rules))
    broken, new, old = (Request(f"http://{API}/{path}") for path in ("broken", "new", ""))
    expect_always("by path", (broken, 418), (new, "new"), (old, "old"))
    expect("the header", old.fetch_forwarded_header("x-key"), "1")


def check_routed_names(site: Site) -> None:
    """None of the names is in DNS, and nothing may leave the mesh."""
    rules = [on_path("/new", route_to("catalog", subset="new")), on_path("/ledger", route_to("ledger"))]
    site.put(
        VERSIONS,
        build_object(ISTHMUS, "EgressPolicy", "closed", default="deny"),
        *(build_virtual_service(host, http=rules) for host in (API, "facade")),
        build_virtual_service("db.corp.example", tcp=[route_to("ledger", 7000)]),
        build_route(CATALOG_SERVICE | {"name": "alias"}, forward_to("ledger")),
    )
    neighbor = site.start_proxy("eu", "reader", "blog")
    for dial in (dial_captured, dial_local(neighbor.outbound)):
        for host in (API, "facade.shop.svc.cluster.local", "facade.shop"):
            new, ledger, other = (Request(f"http://{host}/{path}", dial=dial) for path in ("new", "ledger", ""))
            expect_always(host, (new, "new"), (ledger, "ledger"), (other, 404))
        expect_outcomes("an HTTPRoute", (Request("http://alias.shop.svc.cluster.local", dial=dial), "ledger"))
    expect_outcomes("TCP", (Request("http://db.corp.example:5432"), "ledger"))
    for host in (API, "facade.shop", "alias.shop", "db.corp.example:5432"):
        candidates = site.query("eu", "why", host, "--path", "/ledger")["candidates"]
        expect(f"why {host}", [it["endpoint"]["service"] for it in candidates], ["ledger"])
    assert "the response is 404" in site.cli("eu", "why", API)

    renamed = build_virtual_service("facade", http=rules)
    renamed["spec"]["hosts"] = ["other"]
    check = partial(site.try_cli, "eu", "apply", "-f", "-", "--check", "--dry-run", input=json.dumps(renamed))
    eventually("a refusal", lambda: "facade.shop has no workloads" in check().stderr)


def check_foreign_route(site: Site) -> None:
    """The timeout shows that the client has the object."""
    routes = move_to("blog", build_virtual_service(PARTNER, http=[route_to("ledger.shop") | {"timeout": "1500ms"}]))
    assert "only the timeouts and retries" in site.put(PARTNER_ENTRY, routes)
    expect_outcomes("another team's host", (Request(f"http://{PARTNER}/slow"), 504), (PLAIN, "partner"))


def check_wildcard_rule(site: Site) -> None:
    policy = {"connectionPool": {"http": {"http2MaxRequests": 1}}}
    default = build_object(NETWORKING, "DestinationRule", f"{ROOT}/default", host="*.local", trafficPolicy=policy)
    site.put(default, build_destination_rule("catalog-old", trafficPolicy={"loadBalancer": {"simple": "RANDOM"}}))

    def call_twice(url: str) -> set[object]:
        with ThreadPoolExecutor() as pool:
            return set(pool.map(Request.fetch_outcome, [Request(f"{url}/slow")] * 2))

    eventually("the default", lambda: call_twice(LEDGER), {"ledger", 503})
    expect("a service's own rule", call_twice("http://catalog-old.shop.svc.cluster.local"), {"old"})


def check_host_like_a_service(site: Site) -> None:
    """`example.shop` reads like a service of the namespace that has its rules."""
    host = "example.shop"
    with enter_outside():
        port = Application("secure", PARTNER_ADDRESS, tls=site.write_secret("outside/shop", host).bundle).port

    def dial_address(_host: str, port: int) -> socket.socket:
        return dial_captured(PARTNER_ADDRESS, port)

    site.put(build_destination_rule(host, trafficPolicy={"tls": {"mode": "SIMPLE"}}))
    expect_outcomes("without an entry", (Request(f"http://{host}:{port}", dial=dial_address), "secure"))
    ports = build_port(80, "HTTP") | {"targetPort": port}
    site.put(build_service_entry(host, ports, resolution="STATIC", endpoints=[{"address": PARTNER_ADDRESS}]))
    expect_outcomes(
        "with one", *[(Request(f"http://{host}", dial=it), "secure") for it in (dial_address, dial_captured)]
    )


def check_two_labels(site: Site) -> None:
    """`vendor.dev` also reads like a name of the namespace `dev`."""
    host, (_, endpoint) = "vendor.dev", start_endpoint("vendor")
    timeout = build_virtual_service(host, http=[on_path("/slow", route_to(host, 80) | {"timeout": "1s"})])
    theft = move_to("dev", build_virtual_service(host, http=[route_to("ledger.shop")]))
    site.put(build_static_entry(host, endpoint), timeout, theft)
    expect_outcomes("only the timeout", (Request(f"http://{host}/slow"), 504), (Request(f"http://{host}"), "vendor"))


def check_undefined_subset(site: Site) -> None:
    routes = build_virtual_service("catalog", http=[route_to(PARTNER, 80, subset="tls")])
    assert "its subset has no usable endpoint" in site.put(PARTNER_ENTRY, routes)
    expect_outcomes("no plain text", (Request(CATALOG), 502))
