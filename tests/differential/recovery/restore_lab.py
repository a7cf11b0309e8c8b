"""A peered region under traffic, and the steps that back up, restore and move its registry."""

import http.client
import itertools
import shutil
import threading
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from differential.checks import call, eventually, expect
from differential.consul_api.lab import Application
from differential.edge.objects import build_object
from differential.mesh import Daemon, Proxy, Service, allocate_port, format_toml
from differential.recovery.fleet import Fleet, data_dir


def read_config(machine: Daemon) -> dict[str, Any]:
    return tomllib.loads(machine.config.read_text())


def write_config(machine: Daemon, settings: dict[str, Any]) -> None:
    machine.config.write_text("".join(f"{key} = {format_toml(value)}\n" for key, value in settings.items()))


def api_address(node: Daemon) -> str:
    return str(read_config(node)["listen"]["api"])


def move_node(node: Daemon) -> None:
    settings = read_config(node)
    ports = {listener: allocate_port() for listener in settings["listen"]}
    write_config(node, settings | {"listen": {listener: f"127.0.0.1:{port}" for listener, port in ports.items()}})
    node.admin = ports["http"]


def expect_exit(node: Daemon, reason: str) -> None:
    eventually(f"{node.name} exits with an error", lambda: bool(node.process.poll()))
    assert reason in node.log.read_text(), f"expected {reason!r} in {node.log.read_text()[-1500:]}"


class RestoreLab:
    """`calls` lists each client with a service that it calls. `visitor` is a client in the peer `us`."""

    def __init__(self, fleet: Fleet, nodes: int = 1, registry_toml: str = "", *, moves_clocks: bool = False) -> None:
        self.fleet, self.snapshot = fleet, str(fleet.directory / "snapshot")
        self._serials = itertools.count()
        if not moves_clocks:
            fleet.use_real_clocks()
        fleet.start(nodes, registry_toml)
        fleet.apply("eu", [build_object("security.istio.io/v1", "AuthorizationPolicy", "pay", {"rules": [{}]})])
        self.peer = fleet.start_region("us", registry_toml=registry_toml).registry
        fleet.peer("eu", "us")
        self.visitor = fleet.start_proxy("us", "web", "shop")
        self.calls: list[tuple[Proxy, str]] = [(fleet.web, "pay"), (self.visitor, "pay")]
        fleet.export("eu", "cart.shop")
        fleet.cli("eu", "registry", "snapshot", "save", self.snapshot)

    def outdate_snapshot(self) -> None:
        """Replaces the workload of `pay`, and starts one that needs a new grant and one in the peer."""
        fleet = self.fleet
        services = [Service("pay", 80, fleet.application.port)]
        old, fleet.pay = fleet.pay, fleet.start_proxy("eu", "pay-2", "shop", services=services, account="pay")
        fleet.pay.config.with_suffix(".token").unlink()
        old.process.terminate()
        old.process.wait()
        store = fleet.add_machine("store", services=[Service("cart", 80, fleet.application.port)])
        fleet.agents = [fleet.gateway, fleet.web, fleet.pay, store]

        fleet.start_proxy("us", "stock", "shop", services=[Service("stock", 80, Application("stock").port)])
        fleet.export("us", "stock.shop")
        self.calls += [(fleet.web, "cart"), (self.visitor, "cart"), (fleet.web, "stock")]

    def add_spare(self, node: Daemon, *, advertises_original: bool = False) -> Daemon:
        """Configures a node like `node` at other addresses, without data. It is off."""
        settings, name = read_config(node), f"spare-{next(self._serials)}"
        config = node.config.with_stem(name)
        spare = Daemon(name, node.process, config, config.with_suffix(".log"), 0, 0)
        if advertises_original:
            settings["advertise"] = {key: settings["listen"][key] for key in ("api", "raft", "federation")}
        write_config(spare, settings | {"data_dir": str(data_dir(spare))})
        move_node(spare)
        spare.process = self.fleet._spawn("registry", config, "--help")
        self.fleet.daemons.append(spare)
        return spare

    def restore(self, node: Daemon, *options: str) -> None:
        shutil.rmtree(data_dir(node), ignore_errors=True)
        self.fleet.cli("eu", "registry", "snapshot", "restore", self.snapshot, "--config", str(node.config), *options)
        self.fleet.turn_on(node)
        self.fleet.expect_ready("after the restore", node)

    def repoint_machines(self) -> None:
        for machine in self.fleet.agents:
            write_config(machine, read_config(machine) | {"registry": self.fleet.node_addresses})
            self.fleet.turn_off(machine)
            self.fleet.turn_on(machine)

    def expect_finding(self, region: str, name: str, text: str, *options: str) -> None:
        def read() -> object:
            findings = self.fleet.query(region, *options, "doctor")["findings"]
            return any(it["name"] == name and text in it["seen"] + it["next"] for it in findings) or findings

        eventually(f"doctor in {region} reports {name} with {text!r}", read)

    def expect_recovered(self) -> None:
        """Every machine and the peer must have a change that is made now."""
        fleet, name = self.fleet, f"new-{next(self._serials)}"
        fleet.add_machine(name, services=[Service(name, 80, fleet.application.port)])
        fleet.export("eu", f"{name}.shop")
        for client in (self.visitor, *(it for it in fleet.agents if isinstance(it, Proxy))):
            self._expect_call(client, name)

    @contextmanager
    def without_failures(self) -> Iterator[None]:
        for client, service in self.calls:
            self._expect_call(client, service)
        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(self._send_until, stop)
            try:
                yield
            finally:
                stop.set()
                results = sending.result()
                failed = [it for it in results if it]
                print(
                    f"       {self.fleet.directory.name}: {len(failed)} of {len(results)} requests failed", *failed[:1]
                )
        assert results, "no request was sent"
        expect("failed requests", sorted(set(failed)), [])

    def _expect_call(self, client: Proxy, service: str) -> None:
        eventually(f"{client.name} calls {service}", lambda: self._try_call(client, service), "")

    def _send_until(self, stop: threading.Event) -> list[str]:
        results = []
        while not stop.wait(0.1):
            results += [self._try_call(client, service) for client, service in self.calls]
        return results

    def _try_call(self, client: Proxy, service: str) -> str:
        """Describes a failure."""
        try:
            status, body = call(client, f"http://{service}.shop/")
        except (OSError, http.client.HTTPException) as error:
            status, body = 0, repr(error)
        return "" if status == 200 else f"{client.name} to {service}: {status} {body}"
