"""One of each daemon around one application, so that no failover hides a gap."""

import contextlib
import subprocess
import tomllib
from pathlib import Path

from differential.checks import eventually, expect
from differential.edge.lab import PARTNER, PARTNER_ADDRESS, Lab
from differential.edge.objects import NAMESPACE, build_gateway, build_object, build_route, build_rule
from differential.mesh import Daemon, Proxy, allocate_port, fetch_page, format_toml, merge_tables, try_program
from differential.restarts.clients import Entry
from differential.servers import BackgroundServer, HttpHandler

# Streams outlast any check, and a busy machine causes no timeout.
PATIENT = """drain = {delay = "0s", deadline = "10m"}
outbound = {connect_timeout = "60s", silence = "10s", silence_max = "60s"}
"""


def wait_for_entry(entry: Entry) -> Entry:
    eventually(f"status at {entry}", lambda: fetch_page(entry.port, f"{entry.origin}/")[0], 200)
    return entry


def list_workers(daemon: Daemon) -> list[int]:
    return list(map(int, Path(f"/proc/{daemon.pid}/task/{daemon.pid}/children").read_text().split()))


def edit_config(daemon: Daemon, extra_toml: str) -> None:
    settings = merge_tables(tomllib.loads(daemon.config.read_text()), tomllib.loads(extra_toml))
    daemon.config.write_text("".join(f"{key} = {format_toml(value)}\n" for key, value in settings.items()))


class QuietHandler(HttpHandler):
    def handle(self) -> None:
        # HAProxy closes its connections with a reset.
        with contextlib.suppress(ConnectionResetError):
            super().handle()


class Site(Lab):
    def __init__(self, isthmus: Path, directory: Path) -> None:
        super().__init__(directory / "isthmus", directory)
        self.binary = isthmus
        self.install(isthmus)
        self.application = BackgroundServer(QuietHandler, "0.0.0.0")
        # TCP from the peer. Unlike HTTP, each connection is a new one at the gateway and at the server's proxy.
        self.tunnel = Entry(allocate_port())

    def install(self, program: Path) -> None:
        self.isthmus.unlink(missing_ok=True)
        self.isthmus.symlink_to(program)

    def start_server(self, extra_toml: str = "") -> Proxy:
        """Starts the region, and the proxy of `pay` with its default health check."""
        self.start_region("eu", gateway_toml='timeouts.drain = "10m"')
        pay = {"name": "pay", "port": 80, "app": f"127.0.0.1:{self.application.port}"}
        service = f"service = {format_toml([pay, pay | {'port': 81, 'protocol': 'tcp', 'port_name': 'tcp'}])}\n"
        return self.start_proxy("eu", "pay", NAMESPACE, extra_toml=PATIENT + service + extra_toml)

    def add_client(self, extra_toml: str = "", region: str = "eu") -> tuple[Proxy, Entry]:
        client = self.start_proxy(region, "web", NAMESPACE, extra_toml=PATIENT + extra_toml)
        return client, wait_for_entry(Entry(client.outbound, "http://pay.shop"))

    def add_peer(self) -> tuple[Daemon, Entry]:
        """Returns the gateway that the peer's client calls through."""
        self.start_region("us")
        self.peer("eu", "us")
        self.export("eu", "pay.shop")
        upstream = f'upstream = [{{listen = "127.0.0.1:{self.tunnel.port}", service = "pay.shop", port = 81}}]'
        return self.regions["eu"].gateway, self.add_client(upstream, "us")[1]

    def add_ingress(self) -> tuple[Daemon, Entry]:
        port = allocate_port()
        gateway = build_gateway({"name": "web", "port": port, "protocol": "HTTP"})
        self.apply("eu", [gateway, build_route("pay", ["web"], build_rule("/", "pay"))])
        return self.serve_gateway(top_level=PATIENT), wait_for_entry(Entry(port))

    def add_egress_gateway(self) -> tuple[Daemon, Entry]:
        spec = {"default": "deny", "allow": [PARTNER], "gateway": "egress-gateway.isthmus-egress"}
        self.apply("eu", [build_object("isthmus.dev/v1", "EgressPolicy", "default", spec)])
        settings = f'{PATIENT}egress_gateway.allowed_ranges = ["{PARTNER_ADDRESS}/32"]'
        gateway = self.start_egress_gateway("eu", "isthmus-egress", settings)
        client = self.start_proxy("eu", "invoices", NAMESPACE, extra_toml=PATIENT)
        return gateway, wait_for_entry(Entry(client.outbound, f"http://{PARTNER}:{self.application.port}"))

    def start_all(self) -> dict[str, tuple[Daemon, Entry]]:
        """Returns each daemon with a way to the application through it."""
        server = self.start_server()
        client, entry = self.add_client()
        return {
            "gateway": self.add_peer(),
            "ingress": self.add_ingress(),
            "egress gateway": self.add_egress_gateway(),
            "client's proxy": (client, entry),
            "server's proxy": (server, entry),
        }

    def try_hot_restart(self, daemon: Daemon) -> subprocess.CompletedProcess[str]:
        return try_program(self.binary, "hot-restart", daemon.pid)

    def hot_restart(self, daemon: Daemon) -> None:
        done = self.try_hot_restart(daemon)
        expect(f"hot restart of {daemon.name}", (done.returncode, done.stderr), (0, ""))

    def list_states(self, service: str = "pay.shop") -> list[str]:
        return [it["state"] for it in self.query("eu", "endpoints", service)["endpoints"]]
