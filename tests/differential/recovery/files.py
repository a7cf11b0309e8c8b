"""Damages the files of a data directory, one at a time."""

import json
import os
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from differential.checks import eventually
from differential.mesh import Daemon
from differential.recovery.fleet import DAY, Fleet, data_dir

DAMAGES: dict[str, Callable[[Path], None]] = {
    "truncated": lambda path: os.truncate(path, len(path.read_bytes().rstrip(b"\0")) // 2),
    "empty": lambda path: os.truncate(path, 0),
    "missing": Path.unlink,
}
KEYS = {"identity/key.pem", "root-key.pem"}
# A glob pattern and a damage.
Case = tuple[str, str]


def list_cases(*machines: Daemon) -> list[Case]:
    """Numbered files become patterns, because their names change."""
    names = {str(path.relative_to(top)) for top in map(data_dir, machines) for path in top.rglob("*") if path.is_file()}
    patterns = {re.sub("[0-9A-Fa-f]{8,}|[0-9]+", "*", name) for name in names - KEYS}
    return [(pattern, damage) for pattern in sorted(patterns) for damage in DAMAGES]


def restart_damaged(fleet: Fleet, case: Case, *machines: Daemon) -> None:
    pattern, damage = case
    eventually(f"{pattern} exists", lambda: any(any(data_dir(it).glob(pattern)) for it in machines))
    fleet.turn_off(*machines)
    paths = [path for machine in machines for path in data_dir(machine).glob(pattern)]
    assert paths, f"{pattern} not found"
    for path in paths:
        DAMAGES[damage](path)
    fleet.turn_on(*machines)
    fleet.expect_service(f"{pattern} {damage}")


def check_agents(fleet: Fleet, cases: Sequence[Case] = ()) -> None:
    fleet.start()
    eventually("views are saved", lambda: all((data_dir(it) / "view").exists() for it in fleet.agents))
    for case in cases or list_cases(*fleet.agents):
        restart_damaged(fleet, case, *fleet.agents)


def expect_voters(fleet: Fleet, when: str) -> None:
    def read_nodes() -> object:
        """Only the leader knows the lag."""
        for address in fleet.node_addresses:
            nodes = fleet.query("eu", "--registry", address, "status")["nodes"]
            if any(it["lag"] is not None for it in nodes):
                break
        return [(it["voter"], it["reachable"], it["lag"], it["diverged"]) for it in nodes]

    def count_recorded() -> int:
        try:
            return 1 + len(json.loads((data_dir(fleet.nodes[0]) / "identity/member.json").read_text())["others"])
        except ValueError:
            return 0

    eventually(f"{when}: voter, reachable, lag, diverged", read_nodes, [(True, True, 0, False)] * len(fleet.nodes))
    eventually(f"{when}: nodes in member.json", count_recorded, len(fleet.nodes))


def check_node_case(fleet: Fleet, case: Case, tenants: set[str]) -> None:
    """`tenants` collects one write from just before each damage."""
    node, when, name = fleet.nodes[0], " ".join(case), f"team-{len(tenants)}"
    if not any(data_dir(node).glob(case[0])):
        # A replaced node gets some database files only at its second start.
        fleet.turn_off(node)
        fleet.turn_on(node)
        fleet.expect_ready(when, node)
    eventually("a write", lambda: bool(fleet.cli("eu", "tenants", "set", name, "--namespaces", name)))
    tenants.add(name)
    restart_damaged(fleet, case, node)
    expect_voters(fleet, when)
    operator = data_dir(node) / "operator"
    if case[0] == "operator/key.pem":
        # The node works without it, but it is a person's key.
        shutil.copytree(fleet.credentials, operator, dirs_exist_ok=True)
    read = ["--credentials", str(operator), "--registry", fleet.node_addresses[0], "--local", "tenants"]
    eventually(f"{when}: lost writes", lambda: tenants - set(fleet.cli("eu", *read).split()), set())


def check_node(fleet: Fleet, nodes: int, cases: Sequence[Case] = ()) -> None:
    fleet.start(nodes, "raft.snapshot_every = 100")
    if not cases:
        # Enough writes for a snapshot, so that its files exist.
        for number in range(120):
            fleet.cli("eu", "tenants", "set", "filler", "--namespaces", f"filler-{number}")
    fleet.credentials = shutil.copytree(fleet.credentials, fleet.directory / "operator")
    expect_voters(fleet, "at the start")
    tenants: set[str] = set()
    for case in cases or list_cases(fleet.nodes[0]):
        if nodes > 1 or not case[0].startswith("raft/"):
            check_node_case(fleet, case, tenants)


def check_power_cut(fleet: Fleet) -> None:
    """All machines start together after a holiday, and one node has lost its log."""
    fleet.start(3)
    expect_voters(fleet, "at the start")
    fleet.turn_off(*fleet.daemons)
    fleet.advance(14 * DAY)
    shutil.rmtree(data_dir(fleet.nodes[0]) / "raft/log")
    fleet.turn_on(*fleet.daemons)
    fleet.expect_service("after the power cut")
    expect_voters(fleet, "after the power cut")
