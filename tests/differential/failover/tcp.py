"""A TCP server that accepts connections is not healthy for that alone."""

import itertools
import socket
import socketserver
import threading
import time
from contextlib import suppress

from differential.checks import eventually
from differential.failover.site import Site, repeated
from differential.mesh import Service, Upstream


class Store(socketserver.ThreadingTCPServer):
    """Echoes what it reads, unless it is silent."""

    daemon_threads = True

    def __init__(self, is_silent: bool) -> None:
        self.is_silent = is_silent
        super().__init__(("127.0.0.1", 0), StoreHandler)
        threading.Thread(target=self.serve_forever, daemon=True).start()


class StoreHandler(socketserver.BaseRequestHandler):
    server: Store

    def handle(self) -> None:
        with suppress(ConnectionError):
            while data := self.request.recv(100):
                if not self.server.is_silent:
                    self.request.sendall(data)


def check_unanswered_connections(site: Site) -> None:
    """`db` hangs from the start, recovers and hangs again. `logs` never responds, and nobody expects it to."""
    stores = {"db": Store(is_silent=True), "logs": Store(is_silent=True)}
    site.start_region("eu")
    services = [Service(name, 5000, store.server_address[1], "tcp") for name, store in stores.items()]
    site.start_proxy("eu", "db", "shop", services=services)
    client = site.start_proxy("eu", "web", "shop", upstreams=[Upstream(f"{name}.shop", 5000) for name in stores])

    idle_seconds = itertools.chain([0], itertools.repeat(2))

    def use_both() -> None:
        db, logs = (("127.0.0.1", port) for port in client.upstreams.values())
        with socket.create_connection(logs) as stream:
            stream.sendall(b"line")
            time.sleep(next(idle_seconds))
        with socket.create_connection(db, timeout=3) as stream:
            stream.sendall(b"query")
            with suppress(TimeoutError):
                stream.recv(100)
            stream.sendall(b"quit")

    def read_health(name: str) -> list[tuple[float, list[str]]]:
        health = site.query("eu", "why", f"{name}.shop")["health"]
        return [(it["success_percent"], [problem["cause"] for problem in it["problems"]]) for it in health]

    with repeated(use_both, per_second=3):
        for is_silent in (True, False, True):
            stores["db"].is_silent = is_silent
            eventually("db", lambda: read_health("db"), [(0, ["hanging"]) if is_silent else (100, [])])
            eventually("logs", lambda: read_health("logs"), [(100, [])])
