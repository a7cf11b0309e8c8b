"""Measures bodies, bulk transfers, small requests beside a download, and memory, over a link with a long round trip.

The mesh and plain TCP take turns on the same link, and each figure is a median. It is a benchmark: run it on a release
build and an idle machine. `--only` takes bodies, bulk, beside or memory.
"""

import argparse
import contextlib
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from differential.distance.link import FAR_ADDRESS, NEAR_ADDRESS, Link
from differential.distance.traffic import Address, Client, run_server
from differential.mesh import Mesh, Proxy, Service, SetupError, Upstream, allocate_port, wait_until

KB, MB = 1000, 1000 * 1000
BULK_BYTES = 100 * MB
SLOW_LINK_BITS_PER_SECOND = 20 * MB
# On each of four connections.
SMALL_REQUESTS = 20
UNREAD_RESPONSES, UNREAD_BYTES = 1000, 50 * MB


@dataclass(frozen=True)
class Row:
    figure: str
    mesh: str
    plain: str
    ratio: str
    bar: str
    is_met: bool


@dataclass(frozen=True)
class Setup:
    link: Link
    mesh: Address
    plain: Address
    proxies: dict[str, Proxy]
    rounds: int


def compare(figure: str, unit: str, rounds: list[list[float]], bar: float) -> Row:
    """Each round has the mesh's value, then plain TCP's. A bar below 1 is a minimum."""
    mesh, plain = (statistics.median(values) for values in zip(*rounds, strict=True))
    ratio = mesh / plain
    word, is_met = ("at least", ratio >= bar) if bar < 1 else ("at most", ratio <= bar)
    return Row(figure, f"{mesh:.1f} {unit}", f"{plain:.1f} {unit}", f"{ratio:.2f}", f"{word} {bar}", is_met)


def measure_bodies(setup: Setup) -> Iterator[Row]:
    with Client(setup.mesh) as mesh, Client(setup.plain) as plain:
        for direction, (up, down) in {"response": (0, 1), "request": (1, 0)}.items():
            # Opens TCP's own windows.
            for client in (mesh, plain) * 4:
                client.time_request(up * 4 * MB, down * 4 * MB)
            for name, size in {"1 MB": MB, "256 KB": 256 * KB, "40 KB": 40 * KB}.items():
                rounds = [
                    [1000 * client.time_request(up * size, down * size) for client in (mesh, plain)]
                    for _ in range(3 * setup.rounds)
                ]
                yield compare(f"{direction} body of {name}", "ms", rounds, 1.1)


def measure_bulk(setup: Setup) -> Iterator[Row]:
    with Client(setup.mesh) as mesh, Client(setup.plain) as plain:
        for direction, sizes in {"download": (0, BULK_BYTES), "upload": (BULK_BYTES, 0)}.items():
            rounds = [
                [BULK_BYTES / MB / client.time_request(*sizes) for client in (mesh, plain)] for _ in range(setup.rounds)
            ]
            yield compare(f"{direction} of {BULK_BYTES // MB} MB", "MB/s", rounds, 0.9)


def time_small_requests(address: Address) -> float:
    """Returns the p95 in milliseconds of small requests that start together with a download."""
    done = threading.Event()
    with contextlib.ExitStack() as stack:
        # Several, so that some share the download's thread in the proxy.
        large, *small = (stack.enter_context(Client(address)) for _ in range(5))

        def download() -> None:
            while not done.is_set():
                large.skip(64 * KB)

        for client in small:
            client.time_request(0, 100)
        large.send(0, 1000 * MB)
        large.expect_head(1000 * MB)
        thread = threading.Thread(target=download)
        thread.start()
        try:
            times = [1000 * client.time_request(0, 100) for client in small * SMALL_REQUESTS]
            if not thread.is_alive():
                raise SetupError("the download failed")
        finally:
            done.set()
            thread.join()
    # Lets the rest of the canceled download leave the link.
    time.sleep(3)
    return statistics.quantiles(times, n=20, method="inclusive")[-1]


def measure_beside(setup: Setup) -> Iterator[Row]:
    setup.link.limit_rate(SLOW_LINK_BITS_PER_SECOND)
    rounds = [[time_small_requests(address) for address in (setup.mesh, setup.plain)] for _ in range(setup.rounds)]
    setup.link.limit_rate(0)
    yield compare("p95 of small requests beside a download at 20 Mbit/s", "ms", rounds, 1.3)


def read_peak_memory(proxy: Proxy) -> float:
    status = Path(f"/proc/{proxy.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / MB


def measure_memory(setup: Setup) -> Iterator[Row]:
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Client(setup.mesh)) for _ in range(UNREAD_RESPONSES)]
        for client in clients:
            client.send_unread(UNREAD_BYTES)
        for client in clients:
            client.expect_head(UNREAD_BYTES)
        before: dict[str, float] = {}
        while (peaks := {side: read_peak_memory(proxy) for side, proxy in setup.proxies.items()}) != before:
            before = peaks
            time.sleep(3)
    for side, peak in peaks.items():
        figure = f"{UNREAD_RESPONSES:,} unread responses of {UNREAD_BYTES // MB} MB: peak of the {side}'s proxy"
        yield Row(figure, f"{peak:.0f} MB", "", "", "under 100 MB", peak < 100)


MEASUREMENTS: dict[str, Callable[[Setup], Iterator[Row]]] = {
    "bodies": measure_bodies,
    "bulk": measure_bulk,
    "beside": measure_beside,
    "memory": measure_memory,
}


def start_mesh(mesh: Mesh, gateway_port: int, app_port: int) -> tuple[Address, dict[str, Proxy]]:
    """Starts a client in `eu` and a server in `us`, whose gateway is at the far end of the link."""
    mesh.start_region("eu")
    gateway = f'listen = "{NEAR_ADDRESS}:{gateway_port}"\nadvertise = "{FAR_ADDRESS}:{gateway_port}"'
    mesh.start_region("us", gateway_toml=gateway)
    mesh.peer("eu", "us")
    server = mesh.start_proxy("us", "files", "shop", services=[Service("files", 80, app_port)])
    mesh.export("us", "files.shop")
    upstream = Upstream("files.shop", 80)
    client = mesh.start_proxy("eu", "web", "shop", upstreams=[upstream])
    address = ("127.0.0.1", client.upstreams[upstream])

    def responds() -> bool:
        with contextlib.suppress(SetupError), Client(address) as probe:
            return probe.time_request(0, 1) > 0
        return False

    wait_until("files.shop responds in eu", responds)
    return address, {"client": client, "server": server}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--round-trip", type=int, default=150, metavar="MS", help="of the link (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each contender (default: %(default)s)")


def run(args: argparse.Namespace) -> int:
    if args.only and args.only not in MEASUREMENTS:
        raise SetupError(f"--only {args.only}: unknown measurement; use one of {', '.join(MEASUREMENTS)}")
    gateway_port, app_port = allocate_port(), allocate_port()
    missed = 0
    with (
        Link(args.round_trip / 1000, {gateway_port, app_port}) as link,
        run_server(app_port),
        Mesh(args.isthmus, args.directory) as mesh,
    ):
        address, proxies = start_mesh(mesh, gateway_port, app_port)
        setup = Setup(link, address, (FAR_ADDRESS, app_port), proxies, args.rounds)
        print(f"| round trip of {args.round_trip} ms | mesh | plain TCP | ratio | bar | |\n|---|---|---|---|---|---|")
        for name in [args.only] if args.only else MEASUREMENTS:
            for row in MEASUREMENTS[name](setup):
                verdict = "met" if row.is_met else "**missed**"
                print(f"| {row.figure} | {row.mesh} | {row.plain} | {row.ratio} | {row.bar} | {verdict} |", flush=True)
                missed += not row.is_met
        mesh.check_alive()
    return 1 if missed else 0
