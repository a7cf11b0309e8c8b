"""Registry nodes whose disk is old, copied, damaged or full."""

import errno
import json
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from differential.checks import call, eventually, expect
from differential.mesh import Daemon, Process, allocate_port, fetch_page, run_program
from differential.recovery.files import expect_voters
from differential.recovery.fleet import DAY, Fleet, data_dir

TENANTS = [f"team-{letter}" for letter in "abcde"]
# Nodes exchange their progress twice a second.
REPORT_SECONDS = 3


def write_tenants(fleet: Fleet) -> None:
    for name in TENANTS:

        def write(name: str = name) -> bool:
            return bool(fleet.cli("eu", "tenants", "set", name, "--namespaces", name))

        eventually("a write", write)


def expect_tenants(fleet: Fleet, expected: list[str] = TENANTS) -> None:
    def read() -> object:
        tables = [fleet.cli("eu", "--registry", it, "tenants").split() for it in fleet.node_addresses]
        return [[name for name in TENANTS if name in table] for table in tables]

    eventually("the tenants on each node", read, [expected] * len(fleet.nodes))


def read_node_id(node: Daemon) -> int:
    return int(json.loads((data_dir(node) / "node.json").read_text())["node"])


def copy_disk(node: Daemon) -> Path:
    node.process.send_signal(signal.SIGSTOP)
    copy = data_dir(node).with_suffix(".old")
    shutil.copytree(data_dir(node), copy)
    node.process.send_signal(signal.SIGCONT)
    return copy


def roll_back(node: Daemon) -> None:
    shutil.rmtree(data_dir(node))
    shutil.copytree(data_dir(node).with_suffix(".old"), data_dir(node))


def flip_last_byte(log: bytearray) -> None:
    log[len(log.rstrip(b"\0")) - 1] ^= 0x55


def flip_middle_byte(log: bytearray) -> None:
    log[log.index(TENANTS[2].encode())] ^= 0x55


def zero_end(log: bytearray) -> None:
    """Starts at a frame, so that the log looks whole."""
    start, inside = 24, log.index(TENANTS[2].encode())
    while (end := start + 48 + int.from_bytes(log[start : start + 4])) < inside:
        start = end
    log[start:] = bytes(len(log) - start)


def damage_log(node: Daemon, damage: Callable[[bytearray], None]) -> None:
    path = max(data_dir(node).glob("raft/log/*.log"))
    damage(log := bytearray(path.read_bytes()))
    path.write_bytes(log)


def start_three(fleet: Fleet) -> None:
    fleet.start(3)
    expect_voters(fleet, "at the start")


def expect_replaced(fleet: Fleet, node: Daemon, when: str) -> None:
    before = read_node_id(node)
    fleet.turn_on(node)
    fleet.expect_service(when)
    assert read_node_id(node) != before, f"{when}: {node.name} kept its ID"
    expect_voters(fleet, when)
    expect_tenants(fleet)


def check_older_disk(fleet: Fleet, number: int) -> None:
    start_three(fleet)
    node = fleet.nodes[number]
    copy_disk(node)
    write_tenants(fleet)
    time.sleep(REPORT_SECONDS)
    for when in ("an older disk", "the disk of its predecessor"):
        fleet.turn_off(node)
        roll_back(node)
        expect_replaced(fleet, node, when)

    time.sleep(REPORT_SECONDS)
    fleet.turn_off(node)
    damage_log(node, flip_last_byte)
    expect_replaced(fleet, node, "a damaged last entry")


def check_older_majority(fleet: Fleet) -> None:
    """Proxies keep their view while only an old node runs, and the intact node rebuilds the others."""
    start_three(fleet)
    intact, *old = fleet.nodes
    for node in old:
        copy_disk(node)
    write_tenants(fleet)
    fleet.expect_service("with newer rules")
    time.sleep(REPORT_SECONDS)
    fleet.turn_off(*fleet.nodes)
    for node in old:
        roll_back(node)

    fleet.turn_on(old[0])
    fleet.application.last_headers.clear()
    # Long enough for a proxy to stop rejecting a node that is behind.
    for _ in range(60):
        expect("a call", call(fleet.web, "http://pay.shop/"), (200, "pay"))
        time.sleep(1)
    expect("the routes in use", list(fleet.application.last_headers), ["/1"])

    fleet.turn_on(intact)
    eventually("the loss is logged", lambda: "disk went back" in old[0].log.read_text())
    fleet.turn_on(old[1])
    fleet.expect_service("with all nodes")
    expect_tenants(fleet)


def check_second_copy(fleet: Fleet) -> None:
    start_three(fleet)
    node = fleet.nodes[1]
    options = [f"--set=listen.{it}=127.0.0.1:{allocate_port()}" for it in ("api", "raft", "federation", "http", "dns")]
    options.append(f"--set=data_dir={copy_disk(node)}")
    with Process(fleet.directory / "copy.log", fleet.isthmus, "registry", "--config", node.config, *options) as copy:
        eventually("the copy exits with an error", lambda: bool(copy.poll()))
    assert "clone of node 2" in copy.log.read_text(), copy.log.read_text()
    fleet.expect_service("after the copy")
    expect_voters(fleet, "after the copy")


def check_salvage(fleet: Fleet, damage: Callable[[bytearray], None], kept: list[str]) -> None:
    """Follows the advice of a region's only node."""
    node = fleet.start_region("eu").registry
    fleet.nodes, fleet.node_addresses = [node], [f"127.0.0.1:{fleet.regions['eu'].api}"]
    # The database takes the writes 30 s after a start, and then nothing would be lost.
    fleet.restart(node)
    write_tenants(fleet)
    fleet.turn_off(node)
    damage_log(node, damage)
    for _ in range(2):
        fleet.turn_on(node)
        eventually("the node exits with an error", lambda: bool(node.process.poll()))
    log = node.log.read_text()
    assert "salvaged.snapshot" in log and "missing from it: 0" not in log, log[-1500:]

    snapshot = data_dir(node).rename(fleet.directory / "aside") / "salvaged.snapshot"
    fleet.cli("eu", "registry", "snapshot", "restore", str(snapshot), "--config", str(node.config))
    fleet.turn_on(node)
    expect_tenants(fleet, kept)


@contextmanager
def mount_small_disk(path: Path) -> Iterator[None]:
    path.mkdir()
    run_program("mount", "--types", "tmpfs", "--options", "size=160m", "tmpfs", path)
    try:
        yield
    finally:
        run_program("umount", "--lazy", path)


def fill_disk(path: Path) -> None:
    assert path.is_mount()
    with (path / "filler").open("ab", buffering=0) as filler:
        try:
            while True:
                filler.write(bytes(1 << 20))
        except OSError as error:
            expect("the error", error.errno, errno.ENOSPC)


def check_full_disk(fleet: Fleet, nodes: int, restarts: int) -> None:
    disk = fleet.directory / "eu-registry"
    with mount_small_disk(disk):
        fleet.start(nodes)
        node = fleet.nodes[0]
        fleet.credentials = shutil.copytree(fleet.credentials, fleet.directory / "operator")
        if nodes > 1:
            fill_disk(disk)
            eventually("another node leads", lambda: "raft_is_leader 0" in fetch_page(node.admin, "/metrics")[1])
        write_tenants(fleet)
        for number in range(restarts):
            node.process.stop(signal.SIGKILL if number % 2 else signal.SIGTERM)
            fill_disk(disk)
            if number == restarts - 1:
                fleet.advance(2 * DAY)
            fleet.turn_on(node)
            fleet.expect_ready(f"start {number} on a full disk", node)
            expect_tenants(fleet)
        eventually(
            "renewals", lambda: all(fleet.has_valid_certificate(data_dir(it) / "identity") for it in fleet.agents)
        )
        eventually("a call", lambda: call(fleet.web, "http://pay.shop/"), (200, "pay"))

        (disk / "filler").unlink()
        fleet.expect_service("with space again")
        expect("the node's ID", read_node_id(node), 1)


def check_full_local_region(fleet: Fleet) -> None:
    home = fleet.directory / "home"
    environment = {"HOME": str(home), "PATH": os.environ["PATH"]}

    def start(name: str) -> Process:
        process = Process(fleet.directory / f"{name}.log", fleet.isthmus, "up", "--region", "eu", env=environment)
        process.wait_ready(lambda: "region eu is up" in process.log.read_text())
        return process

    def read_gateways() -> object:
        status = json.loads(run_program(fleet.isthmus, "--output", "json", "status", env=environment))
        return [it["state"] for it in status["gateways"]]

    with mount_small_disk(home):
        start("first").stop(signal.SIGTERM)
        fill_disk(home)
        with start("full"):
            run_program(fleet.isthmus, "tenants", env=environment)
            (home / "filler").unlink()
            eventually("the gateway", read_gateways, ["ready"])
