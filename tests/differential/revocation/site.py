"""Three peered regions, and applications for each protocol."""

import subprocess
import threading
from functools import partial
from pathlib import Path

from differential.mesh import Daemon, Mesh, Proxy, Service, Upstream, allocate_port, fetch_page, wait_until
from differential.revocation.streams import OPENERS, Stream
from differential.servers import SERVERS

REGIONS = ("eu", "us", "ap")
# The service port and protocol of each application.
PORTS = {"http": (80, "http"), "websocket": (81, "http"), "grpc": (82, "grpc"), "tcp": (83, "tcp")}


class Site:
    """Revocations are made in `eu`."""

    def __init__(self, mesh: Mesh, previous: Path | None) -> None:
        self.mesh = mesh
        self.previous = previous
        self.applications = {kind: allocate_port() for kind in PORTS}
        for kind, port in self.applications.items():
            threading.Thread(target=SERVERS[kind], args=[port], daemon=True).start()
        for region in REGIONS:
            mesh.start_region(region)
        for region in REGIONS[1:]:
            mesh.peer("eu", region)

    def start(self, region: str, name: str, *calls: str, extra_toml: str = "") -> Proxy:
        """Starts a workload that serves and exports `<name>.shop`."""
        services = [Service(name, port, self.applications[kind], protocol) for kind, (port, protocol) in PORTS.items()]
        upstreams = [Upstream(f"{service}.shop", port) for service in calls for port, _ in PORTS.values()]
        extra_toml += '\ndrain = { delay = "0s", deadline = "1s" }'
        proxy = self.mesh.start_proxy(
            region, name, "shop", services=services, upstreams=upstreams, extra_toml=extra_toml
        )
        self.mesh.export(region, f"{name}.shop")
        return proxy

    def restart(self, daemon: Daemon) -> None:
        """Starts a process again with the current binary. A proxy need not become ready: its registry may be down."""
        stop(daemon)
        command = "proxy" if isinstance(daemon, Proxy) else "registry"
        with daemon.log.open("ab") as log:
            process = subprocess.Popen([self.mesh.isthmus, command, "--config", daemon.config], stdout=log, stderr=log)
        daemon.process = next(known for known in self.mesh.daemons if known.name == daemon.name).process = process
        if command == "registry":
            wait_until(f"{daemon.name} is ready", lambda: fetch_page(daemon.admin, "/ready")[0] == 200)

    def run(self, command: str, *words: str, code: int = 0, operator: str = "", region: str = "eu") -> str:
        """Runs a command that must exit with `code` and print `words`."""
        credentials = ["--credentials", operator] if operator else []
        arguments = [str(self.mesh.isthmus), "--timeout", "60s", *credentials, *command.split()]
        environment = self.mesh.cli_environment(region)
        done = subprocess.run(arguments, env=environment, cwd=self.mesh.directory, capture_output=True, text=True)
        output = done.stdout + done.stderr
        transcript = f"$ isthmus {command}\n{output}exit code {done.returncode}\n"
        with (self.mesh.directory / "commands.log").open("a") as log:
            log.write(transcript)
        assert done.returncode == code, f"{transcript}expected {code}"
        assert all(word in output for word in words), f"{transcript}expected {words}"
        return output


def stop(daemon: Daemon) -> None:
    daemon.process.terminate()
    daemon.process.wait()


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
