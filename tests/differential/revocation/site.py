"""Three peered regions, and applications for each protocol."""

import signal
import threading
from functools import partial
from pathlib import Path

from differential.mesh import Daemon, Mesh, Proxy, Service, Upstream, allocate_port
from differential.revocation.streams import OPENERS, Stream
from differential.servers import SERVERS

REGIONS = ("eu", "us", "ap")
# The service port and protocol of each application.
PORTS = {"http": (80, "http"), "websocket": (81, "http"), "grpc": (82, "grpc"), "tcp": (83, "tcp")}


class Site(Mesh):
    """Revocations are made in `eu`."""

    def set_up(self, previous: Path | None) -> None:
        self.previous = previous
        self.applications = {kind: allocate_port() for kind in PORTS}
        for kind, port in self.applications.items():
            threading.Thread(target=SERVERS[kind], args=[port], daemon=True).start()
        for region in REGIONS:
            self.start_region(region)
        for region in REGIONS[1:]:
            self.peer("eu", region)

    def start(self, region: str, name: str, *calls: str, extra_toml: str = "") -> Proxy:
        """Starts a workload that serves and exports `<name>.shop`."""
        services = [Service(name, port, self.applications[kind], protocol) for kind, (port, protocol) in PORTS.items()]
        upstreams = [Upstream(f"{service}.shop", port) for service in calls for port, _ in PORTS.values()]
        extra_toml += '\ndrain = { delay = "0s", deadline = "1s" }'
        proxy = self.start_proxy(region, name, "shop", services=services, upstreams=upstreams, extra_toml=extra_toml)
        self.export(region, f"{name}.shop")
        return proxy

    def restart(self, daemon: Daemon) -> None:
        """A proxy need not become ready: its registry may be down."""
        super().restart(daemon)
        if not isinstance(daemon, Proxy):
            daemon.process.wait_for_page(daemon.admin)

    def run(self, command: str, *words: str, code: int = 0, operator: str = "", region: str = "eu") -> str:
        """Runs a command that must exit with `code` and print `words`."""
        credentials = ["--credentials", operator] if operator else []
        done = self.try_cli(region, *credentials, *command.split(), cwd=self.directory)
        output = done.stdout + done.stderr
        transcript = f"$ isthmus {command}\n{output}exit code {done.returncode}\n"
        with (self.directory / "commands.log").open("a") as log:
            log.write(transcript)
        assert done.returncode == code, f"{transcript}expected {code}"
        assert all(word in output for word in words), f"{transcript}expected {words}"
        return output


def stop(daemon: Daemon) -> None:
    daemon.process.stop(signal.SIGTERM)


def open_streams(client: Proxy, service: str) -> list[Stream]:
    """Opens one stream of each protocol."""
    ports = {kind: client.upstreams[Upstream(f"{service}.shop", port)] for kind, (port, _) in PORTS.items()}
    return [
        Stream(f"{kind} from {client.name} to {service}", partial(OPENERS[kind], port)) for kind, port in ports.items()
    ]


def expect_refused(streams: list[Stream]) -> None:
    for stream in streams:
        stream.expect_refused()


def expect_open(streams: list[Stream]) -> None:
    closed = [stream.name for stream in streams if stream.closed_at]
    assert not closed, f"closed: {closed}"
