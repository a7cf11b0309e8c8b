"""Starts regions and proxies from a built binary, with the commands and files that an operator would use."""

import http.client
import itertools
import json
import os
import shutil
import subprocess
import time
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

# The namespace's only address besides loopback.
HOST_ADDRESS = "192.0.2.1"
# Only ends a run that is stuck, so it is generous.
SETUP_TIMEOUT_SECONDS = float(os.environ.get("ISTHMUS_DIFFERENTIAL_TIMEOUT", 120))

# Below the ephemeral range, so that no outgoing connection can take one.
_ports = itertools.count(20000)


class SetupError(Exception):
    """The comparison could not run."""


def allocate_port() -> int:
    return next(_ports)


def require_tools(*names: str) -> None:
    if missing := [name for name in names if not shutil.which(name)]:
        raise SetupError(f"executable not found: {', '.join(missing)}")


def wait_until(what: str, condition: Callable[[], object], timeout: float = SETUP_TIMEOUT_SECONDS) -> None:
    """Polls until `condition` returns something true. A connection error counts as false."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if last := condition():
                return
        except (OSError, http.client.HTTPException) as error:
            last = error
        if time.monotonic() > deadline:
            raise SetupError(f"timed out waiting until {what}; last result: {last!r}")
        time.sleep(0.05)


def fetch_page(port: int, path: str) -> tuple[int, str]:
    """Returns the status and body of an admin page."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=SETUP_TIMEOUT_SECONDS)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def merge_tables(base: Mapping[str, Any], extra: Mapping[str, Any]) -> dict[str, Any]:
    """Merges tables recursively, and concatenates arrays."""
    merged = dict(base)
    for key, value in extra.items():
        if isinstance(value, dict):
            merged[key] = merge_tables(base.get(key, {}), value)
        else:
            merged[key] = base.get(key, []) + value if isinstance(value, list) else value
    return merged


def format_toml(value: object) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{json.dumps(key)} = {format_toml(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(format_toml, value)) + "]"
    return json.dumps(value)


@dataclass(frozen=True)
class Service:
    """One `[[service]]` table. The application listens on 127.0.0.1:`app_port`. It has no health check."""

    name: str
    port: int
    app_port: int
    protocol: str = "http"
    headless: bool = False


@dataclass(frozen=True)
class Upstream:
    """One `[[upstream]]` table. `service` is `<name>.<namespace>`."""

    service: str
    port: int


@dataclass
class Daemon:
    """A running process. `admin` is the port of /ready and the other pages, `metrics` that of /metrics."""

    name: str
    process: subprocess.Popen[bytes]
    config: Path
    log: Path
    admin: int
    metrics: int

    @property
    def pid(self) -> int:
        return self.process.pid

    def check_alive(self) -> None:
        if self.process.poll() is not None:
            log = self.log.read_text(errors="replace")[-2000:]
            raise SetupError(f"{self.name} exited with {self.process.returncode}:\n{log}")


@dataclass
class Proxy(Daemon):
    """A sidecar and its ports on 127.0.0.1."""

    outbound: int
    inbound: int
    dns: int
    upstreams: dict[Upstream, int]


@dataclass
class Region:
    """One registry node and one gateway. The region's only cluster has the region's name."""

    name: str
    api: int
    registry: Daemon
    gateway: Daemon


class Mesh:
    """Regions and proxies on loopback, killed on exit. Each `*_toml` argument is merged into the generated file."""

    def __init__(self, isthmus: Path, directory: Path) -> None:
        self.isthmus = isthmus
        self.directory = directory
        self.regions: dict[str, Region] = {}
        self.daemons: list[Daemon] = []
        self._api_ports: dict[str, int] = {}
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("ISTHMUS_")}
        directory.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for daemon in reversed(self.daemons):
            daemon.process.kill()
            daemon.process.wait()

    def start_region(
        self, name: str, *, registry_toml: str = "", gateway_toml: str = "", http_host: str = "127.0.0.1"
    ) -> Region:
        ports = {listener: allocate_port() for listener in ("api", "raft", "federation", "http", "dns")}
        self._api_ports[name] = ports["api"]
        settings: dict[str, Any] = {"listen": {listener: f"127.0.0.1:{port}" for listener, port in ports.items()}}
        settings["listen"]["http"] = f"{http_host}:{ports['http']}"
        config = self._write_config(name, f"{name}-registry", settings, registry_toml)
        self._run(["registry", "init", "--config", str(config)])
        registry = self._start_daemon("registry", config, ports["http"], ports["http"])
        gateway = self.start_gateway(name, "gateway", gateway_toml)
        self.regions[name] = Region(name, ports["api"], registry, gateway)
        return self.regions[name]

    def start_gateway(self, region: str, name: str, extra_toml: str) -> Daemon:
        settings = {"id": f"{region}-{name}", "listen": f"127.0.0.1:{allocate_port()}"}
        return self._start_agent("gateway", region, name, "isthmus-system", "gateway", settings, extra_toml)

    def peer(self, a: str, b: str) -> None:
        self.cli(b, "peer", "join", self.cli(a, "peer", "token", "--for", b).strip())
        wait_until(
            f"{a} and {b} are connected",
            lambda: all("connected" in self.cli(region, "peer", "list").split() for region in (a, b)),
        )

    def cli_environment(self, region: str) -> dict[str, str]:
        """The environment in which `isthmus` acts as the region's operator."""
        return self._environment | {
            "ISTHMUS_REGISTRY": f"127.0.0.1:{self._api_ports[region]}",
            "ISTHMUS_CREDENTIALS": str(self.directory / f"{region}-registry/operator"),
        }

    def cli(self, region: str, *args: str, stdin: str = "") -> str:
        """Runs a command as the region's operator, and returns its standard output."""
        return self._run(["--timeout", "60s", *args], self.cli_environment(region), stdin)

    def query(self, region: str, *args: str) -> Any:
        """Returns a command's output as JSON, also if its exit code reports a bad verdict."""
        command = [str(self.isthmus), "--timeout", "60s", "--output", "json", *args]
        done = subprocess.run(command, env=self.cli_environment(region), capture_output=True, text=True)
        if not done.stdout:
            raise SetupError(f"isthmus {' '.join(args)} exited with {done.returncode}:\n{done.stderr}")
        return json.loads(done.stdout)

    def apply(self, region: str, objects: Sequence[Mapping[str, Any]]) -> str:
        """Stores objects. Proxies get them a little later: poll for the effect."""
        return self.cli(region, "apply", "-f", "-", stdin="\n---\n".join(json.dumps(item) for item in objects))

    def export(self, region: str, service: str) -> None:
        """Exports `<name>.<namespace>` to all peers. Their proxies learn of it a little later: poll for the effect."""
        self.cli(region, "export", service, "--to", "all", "--force")

    def start_proxy(
        self,
        region: str,
        name: str,
        namespace: str,
        *,
        services: Sequence[Service] = (),
        upstreams: Sequence[Upstream] = (),
        labels: Mapping[str, str] | None = None,
        extra_toml: str = "",
        account: str | None = None,
    ) -> Proxy:
        """Starts the workload `<region>-<name>` and waits until it is ready. `account` defaults to `name`."""
        account = account or name
        if others := sorted({f"{service.name}.{namespace}" for service in services} - {f"{account}.{namespace}"}):
            serves = ",".join([f"{account}.{namespace}", *others])
            self.cli(region, "accounts", "set", f"{namespace}/{account}", "--serves", serves)
        outbound, inbound, dns = allocate_port(), allocate_port(), allocate_port()
        listeners = {upstream: allocate_port() for upstream in upstreams}
        workload = {"id": f"{region}-{name}", "namespace": namespace, "service_account": account}
        settings = {
            "workload": workload | {"labels": dict(labels or {})},
            "outbound": {"listen": f"127.0.0.1:{outbound}"},
            "inbound": {"listen": f"127.0.0.1:{inbound}"},
            "dns": {"listen": f"127.0.0.1:{dns}"},
            "service": [
                {
                    "name": service.name,
                    "port": service.port,
                    "port_name": f"{service.protocol}-{service.port}",
                    "protocol": service.protocol,
                    "app": f"127.0.0.1:{service.app_port}",
                    "headless": service.headless,
                    "health": {"kind": "none"},
                }
                for service in services
            ],
            "upstream": [
                {"listen": f"127.0.0.1:{port}", "service": upstream.service, "port": upstream.port}
                for upstream, port in listeners.items()
            ],
        }
        daemon = self._start_agent("proxy", region, name, namespace, account, settings, extra_toml)
        return Proxy(**vars(daemon), outbound=outbound, inbound=inbound, dns=dns, upstreams=listeners)

    def start_ingress(self, region: str, name: str, namespace: str, extra_toml: str) -> Daemon:
        """Starts the workload `<region>-<name>` with the account `<name>-isthmus`, and waits until it is ready."""
        account = f"{name}-isthmus"
        settings = {"workload": {"id": f"{region}-{name}", "namespace": namespace, "service_account": account}}
        return self._start_agent("ingress", region, name, namespace, account, settings, extra_toml)

    def start_egress_gateway(self, region: str, namespace: str, extra_toml: str) -> Daemon:
        """Starts a replica of `egress-gateway.<namespace>`, and waits until it is ready."""
        name = "egress-gateway"
        settings = {
            "workload": {"id": f"{region}-{name}", "namespace": namespace, "service_account": name},
            "outbound": {"listen": f"127.0.0.1:{allocate_port()}"},
            "inbound": {"listen": f"127.0.0.1:{allocate_port()}"},
        }
        return self._start_agent(name, region, name, namespace, name, settings, extra_toml)

    def capture(self, proxy: Proxy, user: int) -> None:
        """Redirects a user's connections to a proxy that has `outbound.capture`, replacing earlier rules."""
        require_tools("nft")
        ports = ["--proxy-port", str(proxy.outbound), "--dns-port", str(proxy.dns)]
        self._run(["capture", "apply", "--user", str(user), *ports])

    def check_alive(self) -> None:
        for daemon in self.daemons:
            daemon.check_alive()

    def _run(self, args: Sequence[str], environment: Mapping[str, str] | None = None, stdin: str = "") -> str:
        command = [str(self.isthmus), *args]
        done = subprocess.run(
            command, env=environment or self._environment, input=stdin, capture_output=True, text=True
        )
        if done.returncode:
            raise SetupError(f"isthmus {' '.join(args)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def _write_config(self, region: str, name: str, settings: Mapping[str, Any], extra_toml: str) -> Path:
        settings = {"region": region, "data_dir": str(self.directory / name), **settings}
        settings = merge_tables(settings, tomllib.loads(extra_toml))
        config = self.directory / f"{name}.toml"
        config.write_text("".join(f"{key} = {format_toml(value)}\n" for key, value in settings.items()))
        return config

    def _start_agent(
        self, command: str, region: str, name: str, namespace: str, account: str, own: dict[str, Any], extra_toml: str
    ) -> Daemon:
        token = self.directory / f"{region}-{name}.token"
        token.write_text(self.cli(region, "token", "--namespace", namespace, "--service-account", account))
        admin, metrics = allocate_port(), allocate_port()
        settings = {
            "cluster": region,
            "registry": [f"127.0.0.1:{self._api_ports[region]}"],
            "identity": {"token_file": str(token)},
            "admin": {"ready": "127.0.0.1:0", "metrics": f"127.0.0.1:{metrics}", "pages": f"127.0.0.1:{admin}"},
        }
        config = self._write_config(region, f"{region}-{name}", settings | own, extra_toml)
        return self._start_daemon(command, config, admin, metrics)

    def _daemon_environment(self, name: str) -> dict[str, str]:
        return self._environment

    def _spawn(self, command: str, config: Path, *options: str) -> subprocess.Popen[bytes]:
        arguments = [str(self.isthmus), command, "--config", str(config), *options]
        environment = self._daemon_environment(config.stem)
        with config.with_suffix(".log").open("ab") as log:
            return subprocess.Popen(arguments, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _start_daemon(self, command: str, config: Path, admin: int, metrics: int, *options: str) -> Daemon:
        process = self._spawn(command, config, *options)
        daemon = Daemon(config.stem, process, config, config.with_suffix(".log"), admin, metrics)
        self.daemons.append(daemon)

        def is_ready() -> bool:
            daemon.check_alive()
            return fetch_page(admin, "/ready")[0] == 200

        wait_until(f"{daemon.name} is ready", is_ready)
        return daemon
