"""Builds a region with the guides' commands alone: as root with a strict umask, under the units, editing no file."""

import argparse
import json
import sys
import tomllib
from pathlib import Path
from typing import Any

from differential.checks import describe_checks, eventually, expect, expect_refusal, run_check, select_checks
from differential.game_day.inventory import Host, Role
from differential.game_day.machine import Machine, Router, switch_user
from differential.game_day.systemd import Unit
from differential.mesh import Process, require_tools, try_program

UNITS = Path(__file__).parents[3] / "deploy/systemd"


class Region:
    def __init__(self, args: argparse.Namespace) -> None:
        self.isthmus, self.directory = args.isthmus, args.directory
        self.router = Router()
        (self.directory / "hosts").write_text("127.0.0.1 localhost\n")

        self.first = self.add_machine("registry-1")
        config = "/etc/isthmus/registry.toml"
        as_root(self.first, f"init registry --region eu --advertise {self.first.address} --to {config}")
        as_root(self.first, f"registry init --config {config}")
        self.start(self.first, "registry", 15014)

    def add_machine(self, name: str) -> Machine:
        """All are copies of one image."""
        machine = Machine(Host(name, "eu", Role(name)), self.router, self.isthmus, self.directory / "hosts")
        machine.run("sh", "-ec", "hostname Image-1.example; umount /var/lib/isthmus; rm -r /var/lib/isthmus")
        machine.write("/etc/machine-id", "1\n")
        machine.write("/etc/resolv.conf", "nameserver 10.1.0.1\n")
        return machine

    def start(self, machine: Machine, daemon: str, port: int = 15021) -> None:
        name = f"isthmus-{daemon}.service"
        unit = Unit(machine, (UNITS / name).read_text(), self.directory / f"{machine.name}.{daemon}.log", {})
        for drop_in in machine.path(f"/etc/systemd/system/{name}.d").glob("*.conf"):
            unit.add_settings(drop_in.read_text())
        unit.start()
        ready = f"http://127.0.0.1:{port}/ready"
        eventually(f"{name} on {machine.name}", lambda: machine.responds(ready) or unit.log.read_text()[-600:])

    def token(self, account: str) -> str:
        return as_root(self.first, "token --namespace {} --service-account {}".format(*account.split("/")))

    def status(self) -> Any:
        return json.loads(as_root(self.first, "status --output json"))


def as_root(machine: Machine, line: str, stdin: str = "") -> str:
    return machine.run("sh", "-c", f"umask 077; exec isthmus --timeout 60s {line}", stdin=stdin).strip()


def check_first_request(region: Region) -> None:
    server, client = region.add_machine("pay"), region.add_machine("web")
    application = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "--directory", region.directory, 8080]
    Process(region.directory / "application.log", *server.enter, *application)

    as_root(server, f"join proxy {region.token('shop/pay')} --port 8080 --health /hosts")
    region.start(server, "proxy")
    as_root(client, "join proxy - --capture app --upstream 9000:pay.shop:80", region.token("shop/web"))
    region.start(client, "proxy")

    def fetch_both_ways() -> str:
        urls = ["http://pay.shop/hosts", "http://127.0.0.1:9000/hosts"]
        return client.run(*switch_user("app"), "curl", "--silent", "--show-error", "--max-time", 5, *urls)

    eventually("the first request", fetch_both_ways, "127.0.0.1 localhost\n" * 2)


def check_mistakes(region: Region) -> None:
    """None of them spends the token, which works once."""
    machine, token = region.add_machine("mistakes"), region.token("shop/cart")

    def refuse(line: str, text: str) -> None:
        expect_refusal(lambda: as_root(machine, f"join {line}"), text)

    refuse(f"proxy {token[:-40]}", "token is incomplete")
    refuse(f"registry {token}", "a node token is needed")
    refuse(f"gateway {token} --port 80", "--port does not apply")
    refuse(f"proxy {token} --capture absent", "no such user")
    refuse(f"proxy {token} --capture isthmus", "a user other than")
    refuse(f"proxy {token} --set workload.weight=0", "is not from 1 to 1000")
    refuse(f"proxy {token} --registry {region.first.address}:1", "cannot reach the registry")
    refuse(f"proxy {region.token('isthmus-system/gateway')}", "cannot run this daemon")
    unprivileged = try_program(*machine.enter, *switch_user("app"), "/usr/bin/isthmus", "join", "proxy", token)
    assert "as root" in unprivileged.stderr, unprivileged.stderr

    as_root(machine, f"join proxy {token}")
    refuse(f"proxy {token}", "proxy.toml exists")
    machine.run("rm", "/etc/isthmus/proxy.toml")
    refuse(f"proxy {token}", "is not empty")


def check_three_daemons_on_one_machine(region: Region) -> None:
    machine = region.add_machine("edge")
    gateway = {
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "Gateway",
        "metadata": {"name": "public", "namespace": "shop"},
        "spec": {"gatewayClassName": "isthmus", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]},
    }
    as_root(region.first, "apply -f -", json.dumps(gateway))

    for daemon, account, port in (
        ("gateway", "isthmus-system/gateway", 15021),
        ("ingress", "shop/public-isthmus", 15121),
        ("egress-gateway", "isthmus-egress/egress-gateway", 15221),
    ):
        as_root(machine, f"join {daemon} {region.token(account)}")
        region.start(machine, daemon, port)
    eventually("the ingress", lambda: machine.run("curl", "--silent", "--head", "http://127.0.0.1/").split()[1], "404")


def check_distinct_ids(region: Region) -> None:
    """Two replicas behind one load balancer run the same command."""
    first, second = region.add_machine("replica-1"), region.add_machine("replica-2")
    for daemon in ("gateway", "proxy", "ingress", "egress-gateway"):
        line = f"init {daemon} --region eu --advertise 10.1.0.2 --registry {region.first.address}:15012"
        configs = [tomllib.loads(as_root(machine, line)) for machine in (first, first, second)]
        ids = [config.get("workload", config)["id"] for config in configs]
        assert ids[0] == ids[1] != ids[2], ids


def check_nodes(region: Region) -> None:
    def count_voters() -> int:
        return sum(node["voter"] for node in region.status()["nodes"])

    second, third = region.add_machine("registry-2"), region.add_machine("registry-3")
    as_root(second, f"join registry {as_root(region.first, 'registry node-token')} --zone b")
    region.start(second, "registry", 15014)

    config = "/etc/isthmus/registry.toml"
    as_root(third, f"init registry --region eu --advertise {third.address} --to {config}")
    command = [
        "/usr/bin/isthmus",
        "registry",
        "--config",
        config,
        "--join",
        as_root(region.first, "registry node-token"),
    ]
    by_hand = Process(region.directory / "by-hand.log", *third.enter, *command)
    eventually("voters", count_voters, 3)
    by_hand.terminate()
    expect("the exit code", by_hand.wait(), 0)
    expect("files of root", third.run("find", "/var/lib/isthmus/registry", "-user", "root"), "")
    region.start(third, "registry", 15014)


CHECKS = {
    "first-request": check_first_request,
    "mistakes": check_mistakes,
    "one-machine": check_three_daemons_on_one_machine,
    "ids": check_distinct_ids,
    "nodes": check_nodes,
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    describe_checks(parser, {"default": CHECKS})


def run(args: argparse.Namespace) -> int:
    require_tools("curl", "nft", "nsenter")
    names = select_checks(args.only or "default", {"default": CHECKS})
    region = Region(args)
    results = [run_check(name, CHECKS[name], region) for name in names]
    return int(not all(results))
