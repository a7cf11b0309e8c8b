"""Starts regions and proxies from a built binary, with the commands and files that an operator would use."""

import http.client
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import time
import tomllib
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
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


def fetch_page(
    port: int, path: str, headers: Mapping[str, str | bytes] = {}, host: str = "127.0.0.1"
) -> tuple[int, str]:
    """Returns the status and body of a GET request."""
    with closing(http.client.HTTPConnection(host, port, timeout=SETUP_TIMEOUT_SECONDS)) as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def try_program(*command: object, **options: Any) -> subprocess.CompletedProcess[str]:
    """Runs a program to its end, whatever its exit code. `options` are those of `subprocess.run`."""
    require_tools(str(command[0]))
    options.setdefault("input", "")
    options.setdefault("timeout", 5 * SETUP_TIMEOUT_SECONDS)
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, errors="replace", **options)


def run_program(*command: object, **options: Any) -> str:
    """Returns the standard output of a program that must succeed."""
    done = try_program(*command, **options)
    if done.returncode:
        line = " ".join([Path(done.args[0]).name, *done.args[1:]])
        raise SetupError(f"{line} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


class Process(subprocess.Popen[bytes]):
    """A program whose output is appended to `log`. At the latest, it ends with the PID namespace."""

    def __init__(self, log: Path, *command: object, **options: Any) -> None:
        require_tools(str(command[0]))
        self.log = log
        # When the shell that started the run exits, the kernel resumes every stopped member of the run's process group.
        if not options.get("start_new_session"):
            options.setdefault("process_group", 0)
        with log.open("ab") as output:
            super().__init__(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=output, stderr=output, **options)

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        self.send_signal(how)
        self.wait()

    def check_alive(self) -> None:
        if self.poll() is not None:
            tail = self.log.read_text(errors="replace")[-2000:]
            raise SetupError(f"{self.log.stem} exited with {self.returncode}:\n{tail}")

    def wait_ready(self, condition: Callable[[], object]) -> None:
        def is_ready() -> object:
            self.check_alive()
            return condition()

        wait_until(f"{self.log.stem} is ready", is_ready)

    def wait_for_page(self, port: int, path: str = "/ready") -> None:
        self.wait_ready(lambda: fetch_page(port, path)[0] == 200)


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


@dataclass(eq=False)
class Daemon:
    """A running process. `admin` is the port of /ready and the other pages, `metrics` that of /metrics."""

    name: str
    process: Process
    config: Path
    log: Path
    admin: int
    metrics: int

    @property
    def pid(self) -> int:
        return self.process.pid


@dataclass(eq=False)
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
            daemon.process.stop()

    def start_region(
        self, name: str, *, registry_toml: str = "", gateway_toml: str = "", http_host: str = "127.0.0.1"
    ) -> Region:
        ports = {listener: allocate_port() for listener in ("api", "raft", "federation", "http", "dns")}
        self._api_ports[name] = ports["api"]
        settings: dict[str, Any] = {"listen": {listener: f"127.0.0.1:{port}" for listener, port in ports.items()}}
        settings["listen"]["http"] = f"{http_host}:{ports['http']}"
        config = self._write_config(name, f"{name}-registry", settings, registry_toml)
        run_program(self.isthmus, "registry", "init", "--config", config, env=self._environment)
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
        return run_program(self.isthmus, "--timeout", "60s", *args, env=self.cli_environment(region), input=stdin)

    def try_cli(self, region: str, *args: str, **options: Any) -> subprocess.CompletedProcess[str]:
        return try_program(self.isthmus, "--timeout", "60s", *args, env=self.cli_environment(region), **options)

    def run_script(self, script: str, region: str | None = None) -> str:
        """Runs a guide's commands in the mesh's directory, optionally as a region's operator."""
        environment = self.cli_environment(region) if region else self._environment
        script = 'isthmus() { "$0" --timeout 60s "$@"; }\n' + script
        return run_program("sh", "-ec", script, self.isthmus, cwd=self.directory, env=environment)

    def query(self, region: str, *args: str) -> Any:
        """Returns a command's output as JSON, also if its exit code reports a bad verdict."""
        done = self.try_cli(region, "--output", "json", *args)
        if not done.stdout:
            raise SetupError(f"isthmus {' '.join(args)} exited with {done.returncode}:\n{done.stderr}")
        return json.loads(done.stdout)

    def apply(self, region: str, objects: Sequence[Mapping[str, Any]]) -> str:
        """Stores objects. Proxies get them a little later: poll for the effect."""
        return self.cli(region, "apply", "-f", "-", stdin="\n---\n".join(json.dumps(item) for item in objects))

    def export(self, region: str, service: str) -> None:
        """Exports `<name>.<namespace>` to all peers. Their proxies learn of it a little later: poll for the effect."""
        self.cli(region, "export", service, "--to", "all", "--force")

    def join_node(self, region: str, number: int, toml: str = "") -> tuple[Daemon, str]:
        """Adds a registry node, and returns it with its API address."""
        ports = {listener: allocate_port() for listener in ("api", "raft", "federation", "http", "dns")}
        listen = {listener: f"127.0.0.1:{port}" for listener, port in ports.items()}
        config = self._write_config(region, f"{region}-registry-{number}", {"listen": listen}, toml)
        token = self.cli(region, "registry", "node-token").strip()
        return self._start_daemon("registry", config, ports["http"], ports["http"], "--join", token), listen["api"]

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
        proxy = Proxy(**vars(daemon), outbound=outbound, inbound=inbound, dns=dns, upstreams=listeners)
        self.daemons.append(proxy)
        self.daemons.remove(daemon)
        return proxy

    def start_ingress(self, region: str, name: str, namespace: str, extra_toml: str) -> Daemon:
        """Starts the workload `<region>-<name>` with the account `<name>-isthmus`, and waits until it is ready."""
        account = f"{name}-isthmus"
        settings = {"workload": {"id": f"{region}-{name}", "namespace": namespace, "service_account": account}}
        return self._start_agent("ingress", region, name, namespace, account, settings, extra_toml)

    def start_egress_gateway(self, region: str, namespace: str, extra_toml: str, suffix: str = "") -> Daemon:
        """Starts a replica of `egress-gateway.<namespace>`, and waits until it is ready."""
        name = "egress-gateway"
        settings = {
            "workload": {"id": f"{region}-{name}{suffix}", "namespace": namespace, "service_account": name},
            "outbound": {"listen": f"127.0.0.1:{allocate_port()}"},
            "inbound": {"listen": f"127.0.0.1:{allocate_port()}"},
        }
        return self._start_agent(name, region, name + suffix, namespace, name, settings, extra_toml)

    def capture(self, proxy: Proxy, user: int) -> None:
        """Redirects a user's connections to a proxy that has `outbound.capture`, replacing earlier rules."""
        require_tools("nft")
        ports = ["--proxy-port", str(proxy.outbound), "--dns-port", str(proxy.dns)]
        run_program(self.isthmus, "capture", "apply", "--user", user, *ports, env=self._environment)

    def start_program(self, name: str, port: int, config: str, *command: object) -> Daemon:
        """Writes `config` to the file `name`, adds its path to `command`, and waits until `port` is open."""
        file = self.directory / name
        file.write_text(config)
        process = Process(file.with_suffix(".log"), *command, file)
        self.daemons.append(daemon := Daemon(file.stem, process, file, process.log, port, port))

        def is_listening() -> bool:
            with socket.create_connection(("127.0.0.1", port)):
                return True

        process.wait_ready(is_listening)
        return daemon

    def restart(self, daemon: Daemon) -> None:
        """Stops a daemon if it runs, and starts it with the current binary. Does not wait until it is ready."""
        daemon.process.stop(signal.SIGTERM)
        assert isinstance(daemon.process.args, list)
        daemon.process = self._spawn(daemon.process.args[1], daemon.config)

    def kill(self, daemon: Daemon) -> None:
        """Ends a daemon for good, so that `check_alive` ignores it."""
        daemon.process.stop()
        if daemon in self.daemons:
            self.daemons.remove(daemon)

    def check_alive(self) -> None:
        for daemon in self.daemons:
            daemon.process.check_alive()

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

    def _spawn(self, command: str, config: Path, *options: str) -> Process:
        arguments = [command, "--config", config, *options]
        return Process(config.with_suffix(".log"), self.isthmus, *arguments, env=self._daemon_environment(config.stem))

    def _start_daemon(self, command: str, config: Path, admin: int, metrics: int, *options: str) -> Daemon:
        process = self._spawn(command, config, *options)
        daemon = Daemon(config.stem, process, config, config.with_suffix(".log"), admin, metrics)
        self.daemons.append(daemon)
        process.wait_for_page(admin)
        return daemon
