"""Runs each case directly, and then from `eu` through two proxies and the gateway of `us` by one of three routes."""

import argparse
import asyncio
import json
from collections.abc import Sequence
from random import Random

from differential.differences import Differences
from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, SetupError, Upstream, require_tools, wait_until
from differential.no_mesh import http1_cases, http2_cases, tcp_cases
from differential.no_mesh.compare import compare_recordings
from differential.no_mesh.lane import (
    CAPTURED_USER,
    MESH_ROUTES,
    NAMESPACE,
    PROTOCOLS,
    SERVICE_PORT,
    Entrances,
    Lane,
    format_host,
)
from differential.no_mesh.script import Case, Exchange, Protocol, Send, Wait, describe_case, measure_case

# Shares no factor with the number of routes, so that each lane takes all of them.
LANES = 4

# Scripted failures must not eject the only endpoint, and a busy machine must not look like a dead one.
REGISTRY_TOML = 'lease.ttl = "120s"'
GATEWAY_TOML = 'timeouts = { hello = "60s", dial = "60s", silence = "120s" }'
SERVER_TOML = 'inbound = { connect_timeout = "60s", handshake_timeout = "60s", tunnel_silence_max = "120s" }'
CLIENT_TOML = """
[outbound]
capture = true
connect_timeout = "60s"
silence = "60s"
silence_max = "120s"
tunnel_silence_max = "120s"
eject.consecutive = 1000000
[dns]
upstreams = "none"
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--timeout", type=float, default=30, help="seconds until a case hangs (default: %(default)s)")
    parser.add_argument("--all-routes", action="store_true", help="run each case by all three routes, not by one")
    parser.add_argument("--feature", default="", help="run only the cases whose feature contains this text")


def generate_case(seed: int, number: int) -> Case:
    def host(protocol: Protocol) -> bytes:
        return format_host(protocol, number % LANES).encode()

    random = Random(f"{seed}/{number}")
    share = random.random()
    if share < 0.65:
        return http1_cases.generate_case(random, number, host("http"))
    if share < 0.88:
        return http2_cases.generate_case(random, number, host)
    return tcp_cases.generate_dialog(random, "TCP")


def start_mesh(mesh: Mesh, lanes: Sequence[Lane]) -> Entrances:
    for region in ("eu", "us"):
        mesh.start_region(region, registry_toml=REGISTRY_TOML, gateway_toml=GATEWAY_TOML)
    mesh.peer("eu", "us")
    services = [service for lane in lanes for service in lane.services.values()]
    mesh.start_proxy("us", "server", NAMESPACE, services=services, extra_toml=SERVER_TOML)
    hosts = [format_host(protocol, lane.number) for lane in lanes for protocol in PROTOCOLS]
    for host in hosts:
        mesh.export("us", host)
    addresses: dict[str, str] = {}

    def is_imported() -> bool:
        for entry in json.loads(mesh.cli("eu", "services", "-o", "json"))["services"]:
            addresses[f"{entry['service']['name']}.{NAMESPACE}"] = entry["service"]["virtual_ips"][0]
        return addresses.keys() >= set(hosts)

    wait_until("eu has the services of us", is_imported)
    upstreams = [Upstream(host, SERVICE_PORT) for host in hosts]
    client = mesh.start_proxy("eu", "client", NAMESPACE, upstreams=upstreams, extra_toml=CLIENT_TOML)
    mesh.capture(client, CAPTURED_USER)
    return Entrances(client, addresses)


async def wait_for_route(lane: Lane, entrances: Entrances) -> None:
    """Waits until the gateway relays to the lane's TCP service."""
    case = Case("tcp", "ready", [Exchange(b"", [Wait("response", "end"), "close"], [Send(b"ready"), "close"])])
    try:
        async with asyncio.timeout(SETUP_TIMEOUT_SECONDS):
            while (await lane.run(-1, case, "http_proxy", entrances, SETUP_TIMEOUT_SECONDS)).responses[0].body == b"":
                await asyncio.sleep(0.05)
    except TimeoutError:
        raise SetupError("timed out waiting for the first connection through the mesh") from None


async def run_lane(args: argparse.Namespace, lane: Lane, entrances: Entrances, differences: Differences) -> None:
    for number in [int(args.only)] if args.only else range(args.cases):
        if number % LANES != lane.number or args.feature not in (case := generate_case(args.seed, number)).feature:
            continue
        direct = await lane.run(number, case, "direct", entrances, args.timeout)
        differences.count_case()
        own_route = MESH_ROUTES[number % len(MESH_ROUTES)]
        for route in MESH_ROUTES if args.all_routes else [own_route]:
            recording = await lane.run(number, case, route, entrances, args.timeout)
            for kind, detail in dict(compare_recordings(direct, recording)).items():
                if differences.is_documented(kind):
                    differences.add(kind, number, detail)
                    continue
                hint = "" if route == own_route else " (replay with --all-routes)"
                differences.add(kind, number, f"{detail}\nby {route}{hint}: {describe_case(case)}", measure_case(case))
            if recording.is_timed_out:
                break


async def run_lanes(args: argparse.Namespace, mesh: Mesh, differences: Differences) -> None:
    lanes = [Lane(number) for number in range(LANES)]
    entrances = start_mesh(mesh, lanes)
    for lane in lanes:
        await lane.listen()
        await wait_for_route(lane, entrances)
    await asyncio.gather(*(run_lane(args, lane, entrances, differences) for lane in lanes))


def run(args: argparse.Namespace) -> int:
    require_tools("nft")
    differences = Differences(args, "From a direct connection")
    with Mesh(args.isthmus, args.directory) as mesh:
        asyncio.run(run_lanes(args, mesh, differences))
        exit_code = differences.report()
        mesh.check_alive()
    return exit_code
