"""Unusual requests that real clients send."""

import queue
import socket

import grpc  # type: ignore[import-untyped]

from differential.checks import call, eventually, expect
from differential.edge.objects import build_object
from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, Service
from differential.neighbors.workloads import NETWORKING, start_server
from differential.servers import BackgroundServer, HttpHandler


def check_sticky_cookie(mesh: Mesh) -> None:
    def list_servers(cookie: bytes) -> set[tuple[int, str]]:
        return {call(web, "http://pay.shop/", {"cookie": cookie}) for _ in range(10)}

    mesh.start_region("eu")
    policy = {"loadBalancer": {"consistentHash": {"httpCookie": {"name": "session"}}}}
    mesh.apply("eu", [build_object(NETWORKING, "DestinationRule", "pay", {"host": "pay", "trafficPolicy": policy})])
    for name in ("pay-1", "pay-2"):
        start_server(mesh, name)
    web = mesh.start_proxy("eu", "web", "shop")
    eventually("servers without a session", lambda: list_servers(b"a=b"), {(200, "pay-1"), (200, "pay-2")})
    cookies = [b"session=1", "name=Zoë; session=1".encode(), "session=1; name=Zoë".encode("latin-1")] * 2
    eventually("servers of one session", lambda: len(set().union(*map(list_servers, cookies))), 1)


class UpgradeHandler(HttpHandler):
    """Like Docker's `exec`: reads the body, switches protocols, and then echoes the body and one line."""

    def do_POST(self) -> None:
        if not self.headers["Upgrade"]:
            return self.respond()
        self.wfile.write(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n" + self.read_body())
        self.wfile.write(self.rfile.readline())
        self.close_connection = True


def check_upgrade_with_body(mesh: Mesh) -> None:
    server = BackgroundServer(UpgradeHandler)
    mesh.start_region("eu")
    mesh.start_proxy("eu", "pay", "shop", services=[Service("pay", 80, server.server_port)])
    web = mesh.start_proxy("eu", "web", "shop")
    eventually("a plain request", lambda: call(web, "http://pay.shop/")[0], 200)
    head = b"POST /echo HTTP/1.1\r\nHost: pay.shop\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: %d\r\n\r\n"
    for body in (b'{"Tty": true}', bytes(range(256)) * 4):
        with socket.create_connection(("127.0.0.1", web.outbound), SETUP_TIMEOUT_SECONDS) as client:
            client.sendall(head % len(body) + body)
            response = client.makefile("rb")
            expect("the status", response.readline().split()[1], b"101")
            while response.readline().strip():
                pass
            client.sendall(b"ls\n")
            expect("the echo", response.read(), body + b"ls\n")


def check_sds_stream(mesh: Mesh) -> None:
    """Like Envoy, the client keeps its side of the stream open."""
    mesh.start_region("eu")
    path = mesh.directory / "spiffe.sock"
    mesh.start_proxy("eu", "web", "shop", extra_toml=f'spiffe.socket = "{path}"')
    messages: queue.Queue[bytes | None] = queue.Queue()
    messages.put(b"")
    with grpc.insecure_channel(f"unix://{path}") as channel:
        method = channel.stream_stream("/envoy.service.secret.v3.SecretDiscoveryService/StreamSecrets")
        stream = method(iter(messages.get, None), timeout=SETUP_TIMEOUT_SECONDS)
        code, details = stream.code(), stream.details()
        messages.put(None)
    expect("the status", code, grpc.StatusCode.UNIMPLEMENTED)
    assert "Workload API" in details, details
