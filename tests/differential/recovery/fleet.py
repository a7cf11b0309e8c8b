"""One region whose machines can be turned off, and each have their own wall clock."""

import itertools
import time
import tomllib
import zlib
from pathlib import Path

from cryptography import x509

from differential.checks import call, eventually
from differential.consul_api.lab import Application
from differential.edge.objects import build_object
from differential.mesh import Daemon, Mesh, Process, Proxy, Service, SetupError, fetch_page

HOUR, DAY = 3600, 86400


def find_libfaketime() -> Path:
    for path in Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"):
        return path
    raise SetupError("libfaketime not found; install the Debian package libfaketime")


def data_dir(machine: Daemon) -> Path:
    return machine.config.with_suffix("")


def listen_port(node: Daemon, listener: str) -> int:
    return int(tomllib.loads(node.config.read_text())["listen"][listener].rpartition(":")[2])


def group_id(name: str) -> int:
    """The Unix group of a daemon, by which firewall rules recognize its packets."""
    return 1000 + zlib.crc32(name.encode()) % 60000


class Fleet(Mesh):
    """`web` is in another cluster than `pay`, so its requests cross the gateway. No machine keeps its token."""

    agent_binary: Path | None = None

    def __init__(self, isthmus: Path, directory: Path) -> None:
        super().__init__(isthmus, directory)
        # How many seconds the correct time is ahead of the real one.
        self.offset = 0
        self.credentials = directory / "eu-registry/operator"
        self.node_addresses: list[str] = []
        self._serials = itertools.count()
        self._environment |= {
            "LD_PRELOAD": str(find_libfaketime()),
            "FAKETIME_TIMESTAMP_FILE": str(self.set_clock("operator", 0)),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }

    def start(self, nodes: int = 1, registry_toml: str = "") -> None:
        region = self.start_region("eu", registry_toml=registry_toml)
        self.node_addresses.append(f"127.0.0.1:{region.api}")
        self.nodes = [region.registry, *(self._add_node(number, registry_toml) for number in range(2, nodes + 1))]
        self.gateway, self.application = region.gateway, Application("pay")
        self.pay = self.add_machine("pay", services=[Service("pay", 80, self.application.port)])
        self.export("eu", "pay.shop")
        self.web = self.add_machine("web", 'cluster = "office"')
        self.agents = [self.gateway, self.pay, self.web]
        self.gateway.config.with_suffix(".token").unlink()
        self.expect_service("at the start")

    def use_real_clocks(self) -> None:
        """Call before `start`. Processes start much faster without libfaketime."""
        del self._environment["LD_PRELOAD"]

    def use_nodes(self, *nodes: Daemon) -> None:
        """Directs the operator and new machines to these nodes."""
        self.nodes = list(nodes)
        self.node_addresses = [tomllib.loads(it.config.read_text())["listen"]["api"] for it in nodes]
        self._api_ports["eu"] = int(self.node_addresses[0].rpartition(":")[2])

    def add_machine(self, name: str, toml: str = "", services: list[Service] | None = None) -> Proxy:
        proxy = self.start_proxy("eu", name, "shop", services=services or [], extra_toml=toml)
        proxy.config.with_suffix(".token").unlink()
        return proxy

    def add_peer(self) -> Proxy:
        """Starts the region `us`, and returns its client of `pay`."""
        self.start_region("us")
        self.peer("eu", "us")
        client = self.start_proxy("us", "web", "shop")
        eventually("a call from the peer", lambda: call(client, "http://pay.shop/"), (200, "pay"))
        return client

    def turn_off(self, *machines: Daemon) -> None:
        for machine in machines:
            machine.process.stop()

    def turn_on(self, *machines: Daemon) -> None:
        for machine in machines:
            self.restart(machine)

    def set_clock(self, name: str, error: int) -> Path:
        """Sets one machine's clock to `error` seconds after the correct time."""
        draft = self.directory / "clock.new"
        draft.write_text(f"{self.offset + error:+}\n")
        return draft.replace(self.directory / f"{name}.clock")

    def advance(self, seconds: int) -> None:
        """Moves all clocks."""
        self.offset += seconds
        for clock in list(self.directory.glob("*.clock")):
            self.set_clock(clock.stem, 0)

    def has_valid_certificate(self, directory: Path) -> bool:
        leaf = x509.load_pem_x509_certificate((directory / "svid.pem").read_bytes())
        return leaf.not_valid_before_utc.timestamp() <= time.time() + self.offset < leaf.not_valid_after_utc.timestamp()

    def expect_ready(self, when: str, *machines: Daemon) -> None:
        for machine in machines:

            def read_state(machine: Daemon = machine) -> object:
                assert machine.process.poll() is None, (
                    f"{when}: {machine.name} exited:\n{machine.log.read_text()[-1500:]}"
                )
                status, text = fetch_page(machine.admin, "/ready")
                return status == 200 or text

            eventually(f"{when}: {machine.name} is ready", read_state)

    def expect_renewed(self, when: str, *machines: Daemon) -> None:
        """Waits until these machines and the operator have certificates for the correct time."""
        self.expect_ready(when, *machines)
        directories = [self.credentials, *(data_dir(machine) / "identity" for machine in machines)]
        eventually(
            f"{when}: invalid certificates",
            lambda: [it for it in directories if not self.has_valid_certificate(it)],
            [],
        )
        eventually(f"{when}: the registry answers", lambda: bool(self.cli("eu", "tenants")))

    def expect_service(self, when: str) -> None:
        self.expect_ready(when, *self.nodes, *self.agents)
        self.expect_new_rules(when)

    def expect_new_rules(self, when: str) -> None:
        """The request needs a new route in `web` and a new policy in `pay`, so saved state cannot serve it."""
        path = f"/{next(self._serials)}"
        route = {"rewrite": {"uri": path}, "route": [{"destination": {"host": "pay"}}]}
        allow = {"to": [{"operation": {"paths": [path, "/direct"]}}]}
        objects = [
            build_object("networking.istio.io/v1", "VirtualService", "pay", {"hosts": ["pay"], "http": [route]}),
            build_object("security.istio.io/v1", "AuthorizationPolicy", "pay", {"rules": [allow]}),
        ]
        eventually(f"{when}: the registry takes a write", lambda: bool(self.apply("eu", objects)))
        eventually(
            f"{when}: web reaches pay by the new rules",
            lambda: (call(self.web, "http://pay.shop/"), path in self.application.last_headers),
            ((200, "pay"), True),
        )
        eventually(
            f"{when}: gateways",
            lambda: [it["state"] for it in self.query("eu", "status")["gateways"]],
            ["ready"] * len(self.regions),
        )

    def cli_environment(self, region: str) -> dict[str, str]:
        if region != "eu":
            return super().cli_environment(region)
        nodes = {"ISTHMUS_REGISTRY": ",".join(self.node_addresses)} if self.node_addresses else {}
        return super().cli_environment(region) | nodes | {"ISTHMUS_CREDENTIALS": str(self.credentials)}

    def _daemon_environment(self, name: str) -> dict[str, str]:
        clock = self.directory / f"{name}.clock"
        return self._environment | {
            "FAKETIME_TIMESTAMP_FILE": str(clock if clock.exists() else self.set_clock(name, 0))
        }

    def _spawn(self, command: str, config: Path, *options: str) -> Process:
        binary = self.isthmus if command == "registry" else self.agent_binary or self.isthmus
        arguments, environment = [command, "--config", config, *options], self._daemon_environment(config.stem)
        return Process(config.with_suffix(".log"), binary, *arguments, env=environment, group=group_id(config.stem))

    def _add_node(self, number: int, toml: str) -> Daemon:
        node, address = self.join_node("eu", number, toml)
        self.node_addresses.append(address)
        return node
