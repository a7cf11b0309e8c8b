"""Access logs at a collector: of every hop, and while the collector fails."""

import itertools
import json
import signal
import socket
import struct
import time

from differential.checks import call, eventually, expect, expect_refusal
from differential.edge.objects import build_gateway, build_object, build_route
from differential.mesh import HOST_ADDRESS, Daemon, Proxy, Service, Upstream, allocate_port, try_program
from differential.servers import BackgroundServer, HttpHandler
from differential.telemetry.collector import Collector
from differential.telemetry.site import GUIDE, Site, read_counter

LOG_ALL = 'telemetry.access_log = "all"'
REDIS = Upstream("cache.shop", 6379)
WEB = "spiffe://eu/ns/shop/sa/web"


def ping(port: int) -> bool:
    return try_program("redis-cli", "-p", port, "PING").stdout == "PONG\n"


def start_redis(site: Site, region: str) -> Proxy:
    port = allocate_port()
    site.start_program("redis.conf", port, f'bind 127.0.0.1\nport {port}\nsave ""', "redis-server")
    return site.start_proxy(region, "cache", "shop", services=[Service("cache", 6379, port, "tcp")])


def open_session(port: int, command: bytes) -> socket.socket:
    session = socket.create_connection(("127.0.0.1", port))
    session.sendall(command)
    expect("Redis", session.recv(7, socket.MSG_WAITALL), b"+PONG\r\n")
    return session


def check_regions(site: Site) -> None:
    collector = Collector()
    collector.start_grpc()
    for region in ("eu", "us"):
        site.start_region(region)
        site.apply_guide(region, collector)
    site.peer("eu", "us")
    start_redis(site, "us")
    site.export("us", "cache.shop")
    web = site.start_proxy("eu", "web", "shop", upstreams=[REDIS])
    port = web.upstreams[REDIS]
    eventually("all hops log", lambda: ping(port) and len({it["by"] for it in collector.find(severity="INFO")}), 3)
    flow = {"protocol": "TCP", "service": "cache.shop:6379", "caller": WEB, "bytes_sent": 7}
    ended = flow | {"bytes_received": 14, "connection_termination_details": "finished"}
    collector.wait_for(by="eu-web", reporter="source", upstream_region="us", **ended)
    collector.wait_for(by="us-cache", reporter="destination", source_region="eu", **ended)
    assert collector.wait_for(by="us-gateway", source_region="eu", service=flow["service"], severity="INFO")[
        "bytes_sent"
    ]

    # envoyproxy/envoy#21294: a client's reset must be visible.
    with open_session(port, b"PING\n") as session:
        session.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with open_session(port, b"PING\r\n"):
        deny = build_object("security.istio.io/v1", "AuthorizationPolicy", "deny", {"action": "DENY", "rules": [{}]})
        site.apply("us", [deny])
        eventually("the policy denies", lambda: ping(port) or "access-denied" not in web.log.read_text(), False)
        collector.wait_for(by="us-cache", connection_termination_details="cut", bytes_received=6, **flow)
    collector.wait_for(by="eu-web", connection_termination_details="broken", bytes_received=5, **flow)
    for by in ("eu-web", "us-cache"):
        collector.wait_for(by=by, response_code_details="access-denied", caller=WEB, severity="WARN")


def check_gateways(site: Site) -> None:
    collector, public, unrouted, tunnels = Collector(), allocate_port(), allocate_port(), allocate_port()
    collector.start_grpc()
    site.start_region("eu", gateway_toml=f'listen = "127.0.0.1:{tunnels}"')
    site.apply_guide("eu", collector)
    start_redis(site, "eu")
    partner = f"{HOST_ADDRESS}:{BackgroundServer(HttpHandler, HOST_ADDRESS).port}"
    listeners = [{"name": f"p{port}", "port": port, "protocol": "TCP"} for port in (public, unrouted)]
    route = build_route("cache", [f"p{public}"], {"backendRefs": [{"name": "cache", "port": 6379}]}, kind="TCPRoute")
    policy = {"default": "deny", "allow": [partner], "gateway": "egress-gateway.exit"}
    site.apply("eu", [build_gateway(*listeners), route, build_object("isthmus.dev/v1", "EgressPolicy", "out", policy)])
    site.start_ingress("eu", "public", "shop", 'ingress = { gateway = "public", bind = "127.0.0.1" }')
    site.start_egress_gateway("eu", "exit", f'egress_gateway.allowed_ranges = ["{HOST_ADDRESS}/32"]')
    site.start_proxy("eu", "down", "shop", services=[Service("down", 1, allocate_port(), "tcp")])
    web = site.start_proxy("eu", "web", "shop", upstreams=[Upstream("down.shop", 1)])
    expected: list[dict[str, object]] = [
        {"by": "eu-public", "service": "cache.shop:6379", "bytes_received": 14, "bytes_sent": 7},
        {"by": "eu-public", "response_code_details": "no-route", "service": f"unknown:{unrouted}"},
        {"by": "eu-gateway", "response_code_details": "not-tls"},
        {"by": "eu-egress-gateway", "service": partner, "upstream_host": partner, "caller": WEB},
        # envoyproxy/envoy#19035: failed attempts to connect must be visible.
        {"by": "eu-web", "service": "down.shop:1", "response_flags": "UH", "upstream_region": "eu"},
        {"by": "eu-down", "response_code_details": "application-down"},
    ]

    def list_missing() -> object:
        for port in (public, unrouted, tunnels, *web.upstreams.values()):
            ping(port)
        try_program("curl", "--proxytunnel", "--proxy", f"127.0.0.1:{web.outbound}", partner)
        return [it for it in expected if not collector.find(**it)]

    eventually("missing records", list_missing, [])
    collector.url = "otel:4317"
    expect_refusal(lambda: site.apply_guide("eu", collector), "/v1/logs")


def check_handshakes(site: Site) -> None:
    """istio/istio#29565, #29300 and #58281: a failed handshake has a line, with its cause."""
    web, pay = site.start_shop(LOG_ALL)
    port, name = allocate_port(), "outbound_.80_._.pay.shop.svc.cluster.local"
    tls = {"mode": "Terminate", "options": {"gateway.istio.io/tls-terminate-mode": "ISTIO_MUTUAL"}}
    site.apply("eu", [build_gateway({"name": "tls", "port": port, "protocol": "HTTPS", "tls": tls})])
    ingress = site.start_ingress(
        "eu", "public", "shop", 'ingress = { gateway = "public", bind = "127.0.0.1" }\n' + LOG_ALL
    )

    def read_refusals(daemon: Daemon) -> list[dict[str, object]]:
        return [json.loads(it) for it in daemon.log.read_text().split("\n")[:-1] if '"tls-handshake"' in it]

    def connect_without_certificate() -> list[bool]:
        for to in (pay.inbound, port):
            try_program("curl", "--insecure", "--connect-to", f"::127.0.0.1:{to}", f"https://{name}")
        return [bool(read_refusals(it)) for it in (pay, ingress)]

    began = time.monotonic()
    eventually("both log it", connect_without_certificate, [True, True])
    for daemon in (pay, ingress):
        assert read_refusals(daemon)[0]["upstream_transport_failure_reason"]
    expect("SNI", read_refusals(ingress)[0]["requested_server_name"], name)

    for _ in range(400):
        with socket.create_connection(("127.0.0.1", pay.inbound)) as client:
            client.sendall(b"GET / HTTP/1.1\r\n\r\n")
            client.recv(1)
    call(web, "http://pay.shop/last")
    eventually("requests are still logged", lambda: '"/last"' in pay.log.read_text())
    assert 100 <= len(read_refusals(pay)) <= 101 + 10 * (time.monotonic() - began)


def check_meshed_collector(site: Site) -> None:
    collector = Collector()
    collector.start_grpc()
    collector.url = "http://otel.observability:4317"
    web, _ = site.start_shop("")
    site.cli("eu", "apply", "-f", "-", stdin=GUIDE.split("```yaml")[2].split("```")[0])
    service = Service("otel", 4317, collector.port, "grpc")
    otel = site.start_proxy("eu", "otel", "observability", services=[service], labels={"app": "otel"})
    site.apply_guide("eu", collector)
    eventually("the log is on", lambda: bool(call(web, "http://pay.shop/")) and "start_time" in web.log.read_text())
    for path in ("/first", "/second"):
        call(web, f"http://pay.shop{path}")
        collector.wait_for(by="eu-web", path=path)
    assert "LogsService" not in otel.log.read_text() + web.log.read_text()


def check_shutdown(site: Site) -> None:
    """A stopping proxy gives its collector only a second, so this needs an idle machine."""
    collector = Collector()
    collector.start_grpc()
    site.start_region("eu")
    site.apply_guide("eu", collector)
    start_redis(site, "eu")
    web = site.start_proxy("eu", "web", "shop", upstreams=[REDIS], extra_toml='drain.deadline = "1s"')
    eventually("Redis responds", lambda: ping(web.upstreams[REDIS]))
    with open_session(web.upstreams[REDIS], b"PING\n"):
        web.process.stop(signal.SIGTERM)
    collector.wait_for(by="eu-web", connection_termination_details="cut", bytes_received=5, bytes_sent=7)


def check_collector_outages(site: Site) -> None:
    collector, numbers = Collector(), itertools.count()
    collector.responsive.clear()
    collector.start_http()
    site.export_guide_variables(collector)
    web, _ = site.start_shop(LOG_ALL)
    trace, began = "4bf92f3577b34da6a3ce929d0e0e4736", time.time_ns()

    def send() -> str:
        # Large, so that batches fill up without a wait.
        path = f"/{next(numbers)}?{'x' * 7000}"
        headers: dict[str, str | bytes] = {"user-agent": b'\xff","a":"', "traceparent": f"00-{trace}-{1:016x}-00"}
        expect("status", {call(web, f"http://pay.shop{path}", headers)[0] for _ in range(40)}, {200})
        # traefik/traefik#11779: one destination of the log must not disable the other.
        eventually("the local log", lambda: web.log.read_text().count(path), 40)
        return path

    send()
    eventually("an export hangs", lambda: set(collector.credentials), {"Bearer TOKEN"})
    path = send()
    collector.responsive.set()
    # traefik/traefik#8599, Logflare/logflare#3683: the trace ID is there, as 16 bytes.
    # open-telemetry/opentelemetry-collector-contrib#35723: invalid UTF-8 must not cost the batch.
    record = collector.wait_for(by="eu-web", path=path, trace=trace, user_agent='\ufffd","a":"')
    assert began <= record["ns"] <= time.time_ns(), record
    collector.stop_http()
    send()
    collector.start_http()
    collector.wait_for(by="eu-web", path=send())
    expect("lines for connections that carry requests", collector.find(protocol="TCP"), [])


def check_flood(site: Site) -> None:
    """Ten times what the queue holds, while the collector is down."""
    collector, count, path = Collector(), 4000, "/" + "x" * 8000
    site.export_guide_variables(collector)
    web, _ = site.start_shop(LOG_ALL)
    expect("status", {call(web, f"http://pay.shop{path}")[0] for _ in range(count)}, {200})
    collector.start_http()
    eventually("the local log", lambda: web.log.read_text().count(path), count)
    lines, lost = web.log.read_text().count('{"start_time"'), "isthmus_log_records_lost_total"
    eventually("delivered or counted", lambda: len(collector.find(by="eu-web")) + read_counter(web, lost), lines)
    assert 0 < len(collector.find(by="eu-web")) < count / 4
