"""Another service or subset serves while no region can."""

import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from differential.checks import eventually, expect
from differential.istio_tasks.applications import Application
from differential.istio_tasks.client import Request, expect_always, expect_outcomes
from differential.istio_tasks.network import dial_local
from differential.istio_tasks.objects import (
    ISTHMUS,
    SECURITY,
    VERSIONS,
    Json,
    build_destination,
    build_destination_rule,
    build_object,
    build_virtual_service,
    route_to,
)
from differential.istio_tasks.site import CATALOG, Site
from differential.mesh import Daemon, Service, allocate_port

NGINX = """daemon off; master_process off; pid {directory}/{name}.pid; error_log stderr; events {{}}
http {{
    access_log {directory}/{name}.access;
    server {{ listen 127.0.0.1:{port}; add_header x-served-by {name}; return 200; }}
}}"""


def start_nginx(site: Site, name: str, port: int) -> Daemon:
    config = NGINX.format(directory=site.directory, name=name, port=port)
    return site.start_program(f"{name}.conf", port, config, "nginx", "-e", "stderr", "-c")


def build_denial(labels: dict[str, str]) -> Json:
    return build_object(SECURITY, "AuthorizationPolicy", "closed", selector={"matchLabels": labels})


def check_subset(site: Site) -> None:
    subsets = [*VERSIONS["spec"]["subsets"], {"name": "next", "labels": {"version": "next"}}]
    rules = [route_to("catalog", subset="next")]
    site.put(
        build_destination_rule("catalog", subsets=subsets), build_virtual_service("catalog", http=rules, tcp=rules)
    )
    expect_outcomes("an empty subset", (Request(CATALOG), 503))
    fallback = [{"service": "missing"}, {"subset": "old"}]
    assert "this fallback is skipped" in site.put(
        build_object(ISTHMUS, "FailoverPolicy", "catalog", service="catalog", fallback=fallback)
    )
    expect_always("its fallback", (Request(CATALOG), "old"), (Request(f"{CATALOG}:7000"), "old"))


def check_maintenance_page(site: Site) -> None:
    ports = {name: allocate_port() for name in ("eu", "us", "sorry")}
    servers = {name: start_nginx(site, name, port) for name, port in ports.items()}
    site.start_proxy("eu", "sorry", "shop", services=[Service("sorry", 8080, ports["sorry"])])
    for region in ("eu", "us"):
        site.start_proxy(region, "pay", "shop", services=[Service("pay", 80, ports[region])])
    site.put(build_object(ISTHMUS, "FailoverPolicy", "pay", service="pay", fallback=[{"service": "sorry"}]))
    assert "its fallback sorry.shop is ready" in site.cli("eu", "why", "pay.shop")
    site.export("us", "pay.shop")
    request = Request("http://pay.shop.svc.cluster.local", method="POST")
    expect_outcomes("both", (request, "eu"), (Request("http://pay.shop.svc.us.region.isthmus"), "us"))

    def call() -> set[object]:
        return {request.fetch_outcome() for _ in range(50)}

    site.kill(servers["eu"])
    expect("while one region serves", call(), {"us"})
    expect("requests for the page", (site.directory / "sorry.access").read_text(), "")
    site.kill(servers["us"])
    expect("while none does", call(), {"sorry"})
    expect("one region by name", Request("http://pay.shop.svc.us.region.isthmus").fetch_outcome(), 503)
    start_nginx(site, "us", ports["us"])
    eventually("after the repair", call, {"us"})


def check_why(site: Site) -> None:
    proxy = site.start_proxy("eu", "desk", "shop", services=[Service("desk", 81, Application("desk").port)])
    site.put(
        build_object(ISTHMUS, "FailoverPolicy", "desk", service="desk", fallback=[{"service": "ledger"}]),
        build_denial({"app": "ledger"}),
    )
    why = partial(site.cli, "eu", "why", "desk.shop", "--caller", "shop/web")
    assert re.search(r"refused: .*\(fallback ledger.shop\)", why()), why()
    proxy.process.stop(signal.SIGTERM)
    site.kill(proxy)
    headline = "! desk.shop is down, so its fallback ledger.shop serves"
    eventually("the headline", lambda: why().splitlines()[0], headline)
    assert re.search(r"refused: .*\(fallback ledger.shop\)", why()), why()


def check_circuit_breaker(site: Site) -> None:
    """The first request after the crash falls back only after its attempts."""
    port, spare = allocate_port(), Application("spare")
    server = start_nginx(site, "till", port)
    limit = {"connectionPool": {"http": {"http2MaxRequests": 1}}}
    site.put(
        build_destination_rule("spare", trafficPolicy=limit),
        build_object(ISTHMUS, "FailoverPolicy", "till", service="till", fallback=[{"service": "spare"}]),
    )
    for name, target in (("spare", spare.port), ("till", port)):
        site.start_proxy("eu", name, "shop", services=[Service(name, 80, target)])
    request, url = Request("http://till.shop.svc.cluster.local"), "http://spare.shop.svc.cluster.local"
    expect_outcomes("both", (Request(url), "spare"), (request, "till"))
    with ThreadPoolExecutor() as pool:
        pool.submit(Request(f"{url}/hold").fetch_outcome)
        try:
            eventually("the fallback is full", lambda: "/hold" in spare.paths)
            site.kill(server)
            expect("over its limit", request.fetch_outcome(), 503)
        finally:
            spare.released.set()
    expect_outcomes("within its limit", (request, "spare"))


def check_denied_rollout(site: Site) -> None:
    """At 100 %, only earlier traffic shows that the caller was welcome."""
    for version in ("v1", "v2"):
        services = [Service("quote", 80, Application(version).port)]
        site.start_proxy("eu", f"quote-{version}", "shop", services=services, labels={"version": version})
    site.put(build_denial({"version": "v2"}))
    request = Request("http://quote.shop.svc.cluster.local")
    eventually("both versions", lambda: {request.fetch_outcome() for _ in range(30)}, {"v1", 403})
    time.sleep(11)  # Keeps the report of those requests out of the step.
    spec = {"from": "v1", "to": "v2", "steps": [{"weight": 100, "hold": "5s"}], "objectives": {"minimumRequests": 5}}
    site.put(build_object(ISTHMUS, "Rollout", "quote", service="quote", **spec))
    status = partial(site.try_cli, "eu", "rollout", "status", "shop/quote")
    eventually("the step", lambda: "step 1" in status().stdout)
    eventually("a rollback", lambda: request.fetch_outcome() == "v1" and "a policy denied all" in status().stdout)


def check_flagger(site: Site) -> None:
    """Has the Services and the route that Flagger creates. Only `cart` is exported."""
    proxies = {}
    for region in ("eu", "us"):
        ports = [{"name": "http", "port": 80, "targetPort": Application(region).port}]
        apps = {"cart": "cart-primary", "cart-primary": "cart-primary", "cart-canary": "cart"}
        selectors = [
            build_object(ISTHMUS, "ServiceSelector", name, selector={"app": app}, accounts=["cart"], ports=ports)
            for name, app in apps.items()
        ]
        split = [build_destination("cart-primary") | {"weight": 100}, build_destination("cart-canary") | {"weight": 0}]
        site.apply(region, [*selectors, build_virtual_service("cart", http=[{"route": split}])])
        proxies[region] = site.start_proxy(region, "cart", "shop", labels={"app": "cart-primary"})
    site.export("us", "cart.shop")
    request = Request("http://cart.shop.svc.cluster.local")
    expect_always("at home", (request, "eu"))
    site.kill(proxies["eu"])
    expect_always("failover", (request, "us"))
    newcomer = site.start_proxy("eu", "newcomer", "blog")
    expect_always("a proxy that starts in the outage", (Request(request.url, dial=dial_local(newcomer.outbound)), "us"))
