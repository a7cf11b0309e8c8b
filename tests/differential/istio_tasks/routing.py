"""Traffic management between services, with Istio's kinds and then with those of the Gateway API."""

import contextlib
import itertools
import time
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed

from differential.checks import eventually
from differential.istio_tasks.client import Outcome, Request, expect_always, expect_outcomes, expect_shares
from differential.istio_tasks.network import dial_from_outside
from differential.istio_tasks.objects import (
    CATALOG_SERVICE,
    PUBLIC,
    VERSIONS,
    Json,
    build_destination,
    build_destination_rule,
    build_gateway,
    build_istio_gateway,
    build_route,
    build_server,
    build_virtual_service,
    forward_to,
    route_to,
)
from differential.istio_tasks.site import CATALOG, SHOP, Site
from differential.mesh import allocate_port

ANYONE, TESTER = Request(CATALOG), Request(CATALOG, {"x-customer": "mira"})
MATCH_TESTER = {"match": [{"headers": {"x-customer": {"exact": "mira"}}}]}
TO_OLD, TO_NEW = route_to("catalog", subset="old"), route_to("catalog", subset="new")


def split_subsets(port: int, weights: Mapping[Outcome, int]) -> Json:
    return {"route": [build_destination("catalog", port, subset=it) | {"weight": weights[it]} for it in weights]}


def split_backends(port: int, weights: Mapping[Outcome, int]) -> Json:
    return {"backendRefs": [{"name": f"catalog-{it}", "port": port, "weight": weights[it]} for it in weights]}


def check_request_routing(site: Site) -> None:
    site.put(VERSIONS, build_virtual_service("catalog", http=[TO_OLD]))
    expect_always("one version", (ANYONE, "old"), (TESTER, "old"))
    site.put(build_virtual_service("catalog", http=[MATCH_TESTER | TO_NEW, TO_OLD]))
    expect_always("by header", (ANYONE, "old"), (TESTER, "new"))
    site.reset()
    match = {"matches": [{"headers": [{"name": "x-customer", "value": "mira"}]}]}
    site.put(build_route(CATALOG_SERVICE, match | forward_to("catalog-old"), forward_to("catalog-new")))
    expect_always("HTTPRoute", (ANYONE, "new"), (TESTER, "old"))


def check_fault_injection(site: Site) -> None:
    def inject(kind: str, **fields: object) -> None:
        fault = {"fault": {kind: {"percentage": {"value": 100}, **fields}}}
        site.put(VERSIONS, build_virtual_service("catalog", http=[MATCH_TESTER | fault | TO_OLD, TO_OLD]))

    def is_delayed() -> bool:
        start = time.monotonic()
        return TESTER.fetch_outcome() == "old" and time.monotonic() - start >= 1  # Load cannot break a lower bound.

    inject("abort", httpStatus=500)
    expect_always("abort", (TESTER, 500), (ANYONE, "old"))
    inject("delay", fixedDelay="1s")
    eventually("the request is delayed", is_delayed)


def check_traffic_shifting(site: Site) -> None:
    steps: list[dict[Outcome, int]] = [{"old": 80, "new": 20}, {"new": 100}]
    for weights in steps:
        site.put(VERSIONS, build_virtual_service("catalog", http=[split_subsets(0, weights)]))
        expect_shares("VirtualService", ANYONE, weights)
    site.reset()
    site.put(build_route(CATALOG_SERVICE, split_backends(80, steps[0])))
    expect_shares("HTTPRoute", ANYONE, steps[0])


def check_tcp_traffic_shifting(site: Site) -> None:
    istio, gateway_api = allocate_port(), allocate_port()
    site.put(VERSIONS, build_istio_gateway(build_server(istio, "TCP", "*")), build_gateway(gateway_api, "TCP"))
    steps: list[dict[Outcome, int]] = [{"old": 100}, {"old": 20, "new": 80}]
    for weights in steps:
        rule = {"match": [{"port": istio}]} | split_subsets(7000, weights)
        route = build_route(PUBLIC | {"sectionName": "main"}, split_backends(7000, weights), kind="TCPRoute")
        site.put(build_virtual_service("*", gateways=["front"], tcp=[rule]), route)
        for kind, port in {"VirtualService": istio, "TCPRoute": gateway_api}.items():
            expect_shares(kind, Request(f"http://{SHOP}:{port}", dial=dial_from_outside), weights)


def check_request_timeouts(site: Site) -> None:
    virtual_service = build_virtual_service("catalog", http=[TO_NEW | {"timeout": "0.5s"}])
    route = build_route(CATALOG_SERVICE, forward_to("catalog-old") | {"timeouts": {"request": "500ms"}})
    for version, rule in {"new": virtual_service, "old": route}.items():
        site.put(VERSIONS, rule)
        expect_always(rule["kind"], (ANYONE, version))
        expect_outcomes(rule["kind"], (Request(f"{CATALOG}/slow"), 504))
        site.reset()


def check_circuit_breaking(site: Site) -> None:
    limits = {"tcp": {"maxConnections": 1}, "http": {"http1MaxPendingRequests": 1, "maxRequestsPerConnection": 1}}
    outliers = {"consecutive5xxErrors": 1, "interval": "1s", "baseEjectionTime": "5s", "maxEjectionPercent": 100}
    site.put(
        build_destination_rule("catalog-old", trafficPolicy={"connectionPool": limits, "outlierDetection": outliers})
    )
    request, server = Request("http://catalog-old.shop.svc.cluster.local/hold"), site.catalog["old"]

    def send_burst() -> Counter[Outcome]:
        server.released.clear()
        with ThreadPoolExecutor(5) as pool:
            calls = [pool.submit(request.fetch_outcome) for _ in range(5)]
            with contextlib.suppress(TimeoutError):  # The rule has not arrived yet.
                list(itertools.islice(as_completed(calls, timeout=2), 3))
            server.released.set()
            return Counter(call.result() for call in calls)

    eventually("one active and one pending request", send_burst, {"old": 2, 503: 3})


def check_mirroring(site: Site) -> None:
    def expect_copies(primary: str, mirror: str) -> None:
        request, paths = Request(f"{CATALOG}/for-{primary}"), site.catalog[mirror].paths
        expect_always("responses", (Request(CATALOG), primary))
        eventually("a copy", lambda: (request.fetch_outcome(), f"/for-{primary}" in paths), (primary, True))

    mirror = {"mirror": {"host": "catalog", "subset": "new"}, "mirrorPercentage": {"value": 100.0}}
    site.put(VERSIONS, build_virtual_service("catalog", http=[TO_OLD | mirror]))
    expect_copies("old", "new")
    site.reset()
    filters = [{"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "catalog-old", "port": 80}}}]
    site.put(build_route(CATALOG_SERVICE, forward_to("catalog-new") | {"filters": filters}))
    expect_copies("new", "old")
