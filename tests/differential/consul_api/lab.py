"""Two peered regions, and workloads whose proxies serve Consul's API."""

import http.client
import json
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from typing import Any

from differential.mesh import (
    SETUP_TIMEOUT_SECONDS,
    Mesh,
    Process,
    Proxy,
    allocate_port,
    run_program,
    wait_until,
)
from differential.servers import BackgroundServer


def expect(got: object, wanted: object) -> None:
    if got != wanted:
        raise AssertionError(f"got {got!r}, wanted {wanted!r}")


def eventually(read: Callable[[], object], wanted: object) -> None:
    try:
        wait_until(f"the result is {wanted!r}", lambda: read() == wanted, 60)
    except Exception as error:
        raise AssertionError(f"got {read()!r}, wanted {wanted!r}") from error


def curl(*arguments: str, user: int | None = None) -> str:
    return run_program("curl", "--silent", "--show-error", "--max-time", "60", *arguments, user=user).strip()


class ApplicationHandler(BaseHTTPRequestHandler):
    server: Application

    def do_GET(self) -> None:
        body = b"orders 1\n" if self.path == "/metrics" else self.server.name.encode()
        self.server.last_headers[self.path] = self.headers
        self.send_response(self.server.health if self.path == "/health" else 200)
        self.send_header("Location", "/redirected")
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing: clients report what fails."""


class Application(BackgroundServer):
    """Responds with its name, and on `/health` with the status `health`."""

    def __init__(self, name: str) -> None:
        self.name, self.health = name, 200
        self.last_headers: dict[str, Any] = {}
        super().__init__(ApplicationHandler)


@dataclass
class Response:
    status: int
    index: int
    text: str


@dataclass
class Workload:
    """A proxy with Consul's API on `port`, and its application."""

    proxy: Proxy
    port: int
    app: Application

    def call(
        self, method: str, route: str, body: object = None, headers: Mapping[str, str] = {}, host: str = "127.0.0.1"
    ) -> Response:
        with closing(http.client.HTTPConnection(host, self.port, timeout=SETUP_TIMEOUT_SECONDS)) as connection:
            connection.request(method, f"/v1/{route}", None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return Response(response.status, int(response.headers["X-Consul-Index"]), response.read().decode())

    def get(self, route: str) -> Any:
        response = self.call("GET", route)
        expect(response.status == 200 or response, True)
        return json.loads(response.text)

    def put(self, route: str, body: object = None, status: int = 200) -> str:
        response = self.call("PUT", f"agent/{route}", body)
        expect(response.status == status or response, True)
        return response.text

    def register(self, name: str, status: int = 200, **fields: object) -> str:
        return self.put("service/register", {"Name": name, "Port": self.app.port} | fields, status)

    def wait_for(self, query: str, *statuses: str) -> list[str]:
        """Waits until the instances have these statuses, and returns their addresses."""
        route = f"health/service/{query}"
        eventually(lambda: tuple(entry["Checks"][0]["Status"] for entry in self.get(route)), statuses)
        return ["{Address}:{Port}".format(**entry["Service"]) for entry in self.get(route)]

    def dig(self, *query: str) -> str:
        return run_program("dig", "@127.0.0.1", "-p", str(self.proxy.dns), *query).strip()


class Lab:
    """Starts the workloads of one check, in a namespace with its name."""

    def __init__(self, mesh: Mesh, namespace: str) -> None:
        self.mesh, self.namespace = mesh, namespace

    def start(self, name: str, toml: str = "", region: str = "eu", host: str = "127.0.0.1", **options: Any) -> Workload:
        """`toml` continues `[consul]`. The account is the name up to its first hyphen."""
        port = allocate_port()
        options |= {"account": name.split("-")[0], "extra_toml": f"[consul]\nlisten = '{host}:{port}'\n{toml}"}
        proxy = self.mesh.start_proxy(region, f"{self.namespace}-{name}", self.namespace, **options)
        return Workload(proxy, port, Application(name))

    @contextmanager
    def background(self, *command: str, **environment: str) -> Iterator[None]:
        log = self.mesh.directory / f"{self.namespace}.log"
        process = Process(log, *command, cwd=self.mesh.directory, env=os.environ | environment)
        try:
            yield
        finally:
            process.stop(signal.SIGTERM)
