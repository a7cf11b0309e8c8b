"""`db.shop` has its primary in `eu` and a standby in `us`. Each region has a client."""

import signal
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from differential.checks import eventually
from differential.mesh import SETUP_TIMEOUT_SECONDS, Daemon, Mesh, Proxy, Service, Upstream, allocate_port

LABEL = {"isthmus.dev/single-active": "db"}
DB, MEMBER = Upstream("db.shop", 5432), Upstream("member.shop", 5432)


class Database(socketserver.ThreadingTCPServer):
    """Takes writes in any role, and acknowledges each with its name. `GET` is the check of its role."""

    daemon_threads = allow_reuse_address = True
    proxy: Proxy

    def __init__(self, name: str, is_primary: bool, port: int = 0) -> None:
        self.name, self.is_primary, self.port = name, is_primary, port or allocate_port()
        self.writes: list[str] = []
        self.failed_checks = 0
        super().__init__(("127.0.0.1", self.port), DatabaseHandler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()

    def wait_for_failed_checks(self, count: int = 4) -> None:
        start = self.failed_checks
        eventually("failed checks", lambda: self.failed_checks >= start + count)


class DatabaseHandler(socketserver.StreamRequestHandler):
    server: Database

    def handle(self) -> None:
        with suppress(ConnectionError):
            for line in self.rfile:
                if line.startswith(b"GET "):
                    while self.rfile.readline().strip():
                        pass
                    self.server.failed_checks += not self.server.is_primary
                    self.wfile.write(b"HTTP/1.0 %d \r\n\r\n" % (200 if self.server.is_primary else 503))
                    return
                self.server.writes.append(line.decode(errors="replace").strip())
                self.wfile.write(self.server.name.encode())


class Session(socket.socket):
    def __init__(self, client: Proxy, upstream: Upstream = DB) -> None:
        super().__init__()
        self.settimeout(SETUP_TIMEOUT_SECONDS)
        self.connect(("127.0.0.1", client.upstreams[upstream]))

    def write(self, text: str = "row") -> str:
        """Returns who acknowledged the write, or `closed`."""
        with suppress(ConnectionError):
            self.sendall(text.encode() + b"\n")
        return self.read()

    def read(self) -> str:
        with suppress(ConnectionError):
            return self.recv(100).decode() or "closed"
        return "closed"


def write(client: Proxy, upstream: Upstream = DB) -> str:
    with suppress(ConnectionError), Session(client, upstream) as session:
        return session.write()
    return "closed"


class Site(Mesh):
    def start(self, labels: dict[str, str] = LABEL) -> None:
        self.start_region("eu")
        self.start_region("us")
        self.peer("eu", "us")
        self.eu, self.us = (self.add_database(region, region == "eu", labels) for region in ("eu", "us"))
        self.clients = [self.start_proxy(region, "web", "shop", upstreams=[DB, MEMBER]) for region in ("eu", "us")]
        self.expect_writer("eu")
        eventually("both endpoints", lambda: [len(self.why(it)["candidates"]) for it in self.regions], [2, 2])
        self.us.wait_for_failed_checks()

    def add_database(
        self, region: str, is_primary: bool, labels: dict[str, str], health: str = "", protocol: str = "tcp"
    ) -> Database:
        database = Database(region, is_primary)
        self.cli(region, "accounts", "set", "shop/db", "--serves", "db.shop,member.shop")
        toml = f"""[[service]]
            name = "db"
            port = 5432
            protocol = "{protocol}"
            app = "127.0.0.1:{database.port}"
            health = {{ kind = "http", interval = "200ms", timeout = "20s", unhealthy_after = 2 {health} }}"""
        member = Service("member", 5432, database.port, "tcp")
        database.proxy = self.start_proxy(region, "db", "shop", services=[member], labels=labels, extra_toml=toml)
        self.export(region, "db.shop")
        return database

    def expect_writer(self, name: str) -> None:
        eventually("the clients' writers", lambda: [write(it) for it in self.clients], [name, name])

    def why(self, region: str) -> Any:
        return self.query(region, "why", "db.shop")

    def list_problems(self, region: str) -> list[str]:
        return [problem["cause"] for it in self.why(region)["health"] for problem in it["problems"]]


@contextmanager
def frozen(*daemons: Daemon) -> Iterator[None]:
    for daemon in daemons:
        daemon.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for daemon in daemons:
            daemon.process.send_signal(signal.SIGCONT)
