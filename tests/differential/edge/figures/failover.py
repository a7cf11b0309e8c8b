"""Stops every replica in the region of the ingress, while the ingress and a sidecar both call the service."""

import json
import math
import signal
import time
from collections.abc import Iterator

from differential.edge.figures.common import LISTENER, Row, apply_gateway, start_replica
from differential.edge.figures.load import Result, SteadyLoad
from differential.edge.lab import Lab
from differential.edge.objects import NAMESPACE, build_route, build_rule
from differential.mesh import Daemon, Upstream, fetch_page, wait_until

REQUESTS_PER_SECOND = 200
SECONDS_BEFORE, SECONDS_AFTER = 3, 6
PROMPT_SECONDS, WINDOW_SECONDS = 0.25, 0.5
# By service: the fault, its signal, and whether the proxies get it too.
FAULTS = {
    "killed": ("replicas killed", signal.SIGKILL, True),
    "frozen": ("replicas hang with their proxies", signal.SIGSTOP, True),
    "hanging": ("applications hang behind healthy proxies", signal.SIGSTOP, False),
}


def find_move_seconds(results: list[Result], fault: float) -> float:
    """Returns the time from the fault to the first window in which `us` promptly answered 90% of the requests."""
    later = sorted((result for result in results if result.sent >= fault), key=lambda result: result.sent)
    for first in later:
        window = [result for result in later if first.sent <= result.sent < first.sent + WINDOW_SECONDS]
        moved = [result.outcome == "us" and result.seconds < PROMPT_SECONDS for result in window]
        if moved[0] and sum(moved) >= 0.9 * len(moved) and later[-1].sent >= first.sent + WINDOW_SECONDS:
            return first.sent - fault
    return math.inf


def wait_for_remote_replica(client: Daemon, service: str) -> None:
    def is_known() -> bool:
        rows = json.loads(fetch_page(client.admin, f"/why?to={service}.{NAMESPACE}")[1]).get("rows", [])
        return any(row["region"] == "us" for row in rows)

    wait_until(f"{client.name} knows {service} in us", is_known)


def measure_failover(lab: Lab, scale: float) -> Iterator[Row]:
    rate = REQUESTS_PER_SECOND * scale
    lab.start_region("eu")
    lab.start_region("us")
    lab.peer("eu", "us")
    replicas = {service: [start_replica(lab, "eu", service, number) for number in (1, 2)] for service in FAULTS}
    for service in FAULTS:
        start_replica(lab, "us", service)
        lab.export("us", f"{service}.{NAMESPACE}")
    apply_gateway(lab, build_route("all", [LISTENER], *(build_rule(f"/{service}", service) for service in FAULTS)))
    # All requests come from one address, and each that hangs takes a connection.
    ingress = lab.serve_gateway("connections_per_source = 10000")
    upstreams = {service: Upstream(f"{service}.{NAMESPACE}", 80) for service in FAULTS}
    sidecar = lab.start_proxy("eu", "web", NAMESPACE, upstreams=list(upstreams.values()))
    for service, (name, fault_signal, includes_proxy) in FAULTS.items():
        for client in (ingress, sidecar):
            wait_for_remote_replica(client, service)
        with (
            SteadyLoad(443, f"/{service}", rate, lab.build_client_context()) as outside,
            SteadyLoad(sidecar.upstreams[upstreams[service]], "/", rate, None) as inside,
        ):
            time.sleep(SECONDS_BEFORE)
            fault = time.monotonic()
            for application, proxy in replicas[service]:
                for daemon in (application, proxy) if includes_proxy else (application,):
                    daemon.process.send_signal(fault_signal)
            time.sleep(SECONDS_AFTER)
            inside.stop()
            outside.stop()
        for daemon in (daemon for replica in replicas[service] for daemon in replica):
            lab.kill(daemon)
        failed = f"{outside.describe_failures()} (sidecar: {inside.describe_failures()})"
        yield Row(f"{name}: failed GETs", failed, "0", not outside.count_failures())
        ours, theirs = (find_move_seconds(load.results, fault) for load in (outside, inside))
        is_met = math.isfinite(ours) and ours <= theirs + WINDOW_SECONDS
        bar = f"within {WINDOW_SECONDS} s of the sidecar"
        yield Row(f"{name}: moved after", f"{ours:.2f} s (sidecar: {theirs:.2f} s)", bar, is_met)
