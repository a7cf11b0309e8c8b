"""Drills of one of two ingresses behind HAProxy, and of one of two egress gateways."""

from differential.checks import call, eventually, expect
from differential.edge.objects import build_gateway, build_object, build_route, build_rule
from differential.failover.site import Replica, Site, list_failed, load
from differential.mesh import allocate_port, fetch_page, run_program


def check_ingress_drill(site: Site) -> None:
    site.start_region("eu")
    site.add_replica("eu", "pay")
    port, health, checking, blind = (allocate_port() for _ in range(4))
    gateway = build_gateway({"name": "http", "port": port, "protocol": "HTTP"})
    site.apply("eu", [gateway, build_route("pay", ["http"], build_rule("/", "pay"))])

    def start_ingress(name: str, host: str) -> str:
        settings = f'ingress.gateway = "public"\ningress.bind = "{host}"\nadmin.ready = "{host}:{health}"'
        site.start_ingress("eu", name, "shop", settings)
        return f"server {name} {host}:{port}\n"

    def try_drill(*flags: str) -> str:
        return site.try_cli("eu", "drill", "gateway", "eu-one", "--dry-run", *flags).stderr

    servers = start_ingress("one", "127.0.0.1")
    eventually("the refusal", lambda: "no other ready replica" in try_drill())
    servers += start_ingress("other", "127.0.0.2")
    assert "does not apply to an ingress" in try_drill("--drain")
    checks = f"option httpchk /healthz\ndefault-server check port {health} inter 500 fall 2 rise 1\ntimeout check 5s\n"
    config = f"listen checking\nbind 127.0.0.1:{checking}\n{checks}{servers}"
    config += f"listen blind\nbind 127.0.0.1:{blind}\n{servers}"
    site.start_program("front.cfg", blind, f"defaults\nmode http\ntimeout connect 5s\n{config}", "haproxy", "-db", "-f")
    eventually("responses", lambda: {fetch_page(checking, "/") for _ in range(4)}, {(200, "eu")})

    report = site.drill("gateway eu-one --for 12s", "curl", "-fs", f"http://127.0.0.1:{checking}/[1-20]")
    assert report["outcome"] == "SUCCEEDED", report["run"]["verdict"]
    eventually("its health after the drill", lambda: fetch_page(health, "/healthz")[0], 200)

    with load(blind) as responses:
        report = site.drill("gateway eu-one --for 6s")
    expect("without health checks", (report["outcome"], report["cause"]["kind"]), ("FAILED", "not-moved"))
    expect("failed requests", list_failed(responses), [])


def check_egress_drill(site: Site) -> None:
    host = "198.51.100.9"
    run_program("ip", "address", "replace", host, "dev", "lo")
    url = f"http://{host}:{Replica('outside', host).port}/"
    site.start_region("eu")
    policy = {"default": "allow", "gateway": "egress-gateway.isthmus-egress"}
    site.apply("eu", [build_object("isthmus.dev/v1", "EgressPolicy", "default", policy)])
    settings = f'egress_gateway.allowed_ranges = ["{host}/32"]'
    drilled, _ = (site.start_egress_gateway("eu", "isthmus-egress", settings, it) for it in ("-1", "-2"))
    client = site.start_proxy("eu", "web", "shop")

    def is_used() -> bool:
        before = drilled.log.read_text().count(host)
        responses = {call(client, url) for _ in range(10)}
        return responses == {(200, "outside")} and drilled.log.read_text().count(host) > before

    eventually("calls through the gateway", is_used)
    curl = ["curl", "-fs", "--noproxy", "", "--proxy", f"127.0.0.1:{client.outbound}", f"{url}[1-20]"]
    report = site.drill("gateway eu-egress-gateway-1 --drain --for 10s", *curl)
    assert report["outcome"] == "SUCCEEDED", report["run"]["verdict"]
    eventually("calls through the gateway after the drill", is_used)
