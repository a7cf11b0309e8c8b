"""`pay` in `eu` and `us`, and a client in `eu`. All timeouts are the defaults."""

import http.client
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from typing import Any

from differential.checks import call, eventually
from differential.mesh import Mesh, Proxy, Service, fetch_page, run_program
from differential.servers import BackgroundServer

Response = tuple[int, str]


class ReplicaHandler(BaseHTTPRequestHandler):
    server: Replica

    def do_GET(self) -> None:
        self.server.requests += 1
        if self.path in ("/crash", "/exit"):
            self.server.has_crashed = self.close_connection = True
            if self.path == "/exit":
                self.server.shutdown()
                self.server.socket.close()
            return
        time.sleep(self.server.delay)
        status = 404 if self.path == "/missing" else self.server.status
        self.close_connection = self.path != "/keep-alive"
        head = (
            f"HTTP/1.{0 if self.close_connection else 1} {status} \r\ncontent-length: {len(self.server.region)}\r\n\r\n"
        )
        self.wfile.write((head + self.server.region).encode())


class Replica(BackgroundServer):
    """Responds with the name of its region."""

    proxy: Proxy

    def __init__(self, region: str, host: str = "127.0.0.1") -> None:
        self.region, self.status, self.delay = region, 200, 0.0
        self.requests, self.has_crashed = 0, False
        super().__init__(ReplicaHandler, host)


class Site(Mesh):
    def start(self, at_home: int = 1, gateway_toml: str = "") -> None:
        self.start_region("eu")
        self.start_region("us", gateway_toml=gateway_toml)
        self.peer("eu", "us")
        self.home = [self.add_replica("eu", f"pay-{number}") for number in range(at_home)]
        self.standby = self.add_replica("us", "pay")
        self.export("us", "pay.shop")
        self.client = self.start_proxy("eu", "web", "shop")
        eventually("the standby", lambda: call(self.client, "http://pay.shop.svc.us.region.isthmus/"), (200, "us"))

    def add_replica(self, region: str, name: str, service: str = "pay", version: str = "v1") -> Replica:
        replica = Replica(region)
        replica.proxy = self.start_proxy(
            region, name, "shop", services=[Service(service, 80, replica.port)], labels={"version": version}
        )
        return replica

    def drill(self, line: str, *command: str) -> Any:
        return self.query("eu", "drill", *line.split(), *(["--", *command] if command else []))

    def is_proven(self) -> bool:
        return bool(self.query("eu", "drill", "history")["proofs"][0]["drill"])


@contextmanager
def repeated(action: Callable[[], None], per_second: int) -> Iterator[None]:
    """Keeps up the rate however slow `action` is, and waits for its last runs."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(1 / per_second):
            pool.submit(action)

    with ThreadPoolExecutor(200) as pool:
        repeating = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
            repeating.result()


@contextmanager
def load(port: int, per_second: int = 20, path: str = "/") -> Iterator[list[Response]]:
    """Calls `pay`, and yields the responses so far."""
    responses: list[Response] = []

    def send() -> None:
        try:
            responses.append(fetch_page(port, f"http://pay.shop{path}"))
        except (OSError, http.client.HTTPException) as error:
            responses.append((0, repr(error)))

    with repeated(send, per_second):
        wait_for_more(responses, 2 * per_second)
        yield responses


@contextmanager
def blocked(port: int) -> Iterator[None]:
    """Resets all connections to a port of the run's network namespace."""
    table, rule = f"table inet port{port}", f"tcp dport {port} reject with tcp reset"
    run_program("nft", f"{table} {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")
    try:
        yield
    finally:
        run_program("nft", f"delete {table}")


def wait_for_more(responses: list[Response], count: int) -> list[Response]:
    start = len(responses)
    eventually("more responses", lambda: len(responses) >= start + count)
    return responses[start : start + count]


def list_failed(responses: list[Response]) -> list[Response]:
    return [it for it in responses if it[0] != 200]
