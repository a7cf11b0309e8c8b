"""Changing routes, and many routes."""

import itertools
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from differential.edge.figures import baselines
from differential.edge.figures.common import LISTENER, Row, apply_gateway, read_own_megabytes, start_replica
from differential.edge.figures.load import Probe, SteadyLoad
from differential.edge.lab import SHOP, Lab
from differential.edge.objects import NAMESPACE, Json, build_route, build_rule, set_response_header
from differential.mesh import Service, SetupError, allocate_port, wait_until
from differential.soak.usage import sample_process, sample_usage

CERTIFICATE_CHANGES, ROUTE_CHANGES_PER_CERTIFICATE, REQUESTS_PER_SECOND = 10, 10, 1000
PRESENT_ROUTES, NEW_ROUTES, MEMORY_ROUTES = 3000, 30, 5000
SERVICES_PER_WORKLOAD, ROUTES_PER_APPLY = 250, 1000
# An idle process returns freed memory to the system.
SETTLE_SECONDS = 5


def measure_changes(lab: Lab, scale: float) -> Iterator[Row]:
    """Each change of the route moves it to another service, and takes effect before the next one."""
    services = ["blue", "green"]

    def build_version(version: int) -> Json:
        rule = build_rule("/", services[version % 2], set_response_header("x-version", str(version)))
        return build_route("pay", [LISTENER], rule)

    def change_route(version: int) -> None:
        lab.apply("eu", [build_version(version)])
        wait_until(f"version {version} applies", lambda: probe.fetch("/").getheader("x-version") == str(version))

    def change_certificate() -> None:
        der = lab.write_secret("site", SHOP).der
        for _ in range(ROUTE_CHANGES_PER_CERTIFICATE):
            change_route(next(versions))
        wait_until("the load gets the new certificate", lambda: der in load.certificates)

    lab.start_region("eu")
    for service in services:
        start_replica(lab, "eu", service)
    apply_gateway(lab, build_version(0))
    lab.serve_gateway()
    probe, versions, started = Probe(lab), itertools.count(1), time.monotonic()
    with SteadyLoad(443, "/", REQUESTS_PER_SECOND * scale, lab.build_client_context()) as load:
        for _ in range(CERTIFICATE_CHANGES):
            change_certificate()
    rate = len(load.results) / (time.monotonic() - started)
    figure = f"{next(versions) - 1} route and {CERTIFICATE_CHANGES} certificate changes at {rate:,.0f} requests/s"
    yield Row(f"{figure}: failed", load.describe_failures(), "0", not load.count_failures())
    if rate < 0.9 * REQUESTS_PER_SECOND * scale:
        raise SetupError("the load did not reach its rate; use an idle machine")


def start_services(lab: Lab, count: int) -> None:
    """Starts `eu` with the services s0, s1 and so on. Each has one endpoint, which it shares with others."""
    lab.start_region("eu", registry_toml=f"limits.workload_services = {SERVICES_PER_WORKLOAD}")
    _, port = lab.start_fast_application("eu")
    for first in range(0, count, SERVICES_PER_WORKLOAD):
        numbers = range(first, min(first + SERVICES_PER_WORKLOAD, count))
        services = [Service(f"s{number}", 80, port) for number in numbers]
        lab.start_proxy("eu", f"s{first}", NAMESPACE, services=services)


def build_numbered_route(number: int) -> Json:
    return build_route(f"r{number}", [LISTENER], build_rule(f"/r{number}", f"s{number}"))


def apply_numbered_routes(lab: Lab, count: int) -> None:
    for first in range(0, count, ROUTES_PER_APPLY):
        numbers = range(first, min(first + ROUTES_PER_APPLY, count))
        lab.apply("eu", [build_numbered_route(number) for number in numbers])


def poll_until_ok(probe: Probe, path: str) -> tuple[float, set[int]]:
    """Returns the time of the first 200, and the statuses other than 404 before it and other than 200 after it."""
    unexpected, deadline = set(), time.monotonic() + 30
    while (status := probe.fetch(path).status) != 200:
        unexpected |= {status} - {404}
        if time.monotonic() > deadline:
            raise SetupError(f"{path} still responds with {status}")
        time.sleep(0.001)
    answered = time.monotonic()
    return answered, unexpected | {probe.fetch(path).status for _ in range(20)} - {200}


def measure_new_route(lab: Lab, scale: float) -> Iterator[Row]:
    """Each new route has a backend whose endpoints the ingress has not loaded."""
    present = round(PRESENT_ROUTES * scale)
    start_services(lab, present + NEW_ROUTES)
    apply_gateway(lab)
    apply_numbered_routes(lab, present)
    lab.serve_gateway()
    probe = Probe(lab)
    poll_until_ok(probe, f"/r{present - 1}")
    after_start, after_end, unexpected = [], [], set()
    with ThreadPoolExecutor(1) as poller:
        for number in range(present, present + NEW_ROUTES):
            time.sleep(0.2)
            polling = poller.submit(poll_until_ok, probe, f"/r{number}")
            started = time.monotonic()
            lab.apply("eu", [build_numbered_route(number)])
            ended = time.monotonic()
            answered, statuses = polling.result()
            after_start.append(1000 * (answered - started))
            after_end.append(1000 * max(answered - ended, 0))
            unexpected |= statuses

    def describe(times: list[float]) -> str:
        return f"median {statistics.median(times):.0f} ms, worst of {len(times)} {max(times):.0f} ms"

    figure = f"a new route beside {present:,}"
    is_met = statistics.median(after_end) < 30
    yield Row(f"{figure}: first 200 after `isthmus apply` returns", describe(after_end), "median under 30 ms", is_met)
    yield Row(f"{figure}: first 200 after `isthmus apply` starts", describe(after_start))
    statuses_text = ", ".join(map(str, sorted(unexpected))) or "none"
    yield Row(f"{figure}: statuses out of the order 404, 200", statuses_text, "none", not unexpected)


def measure_memory(lab: Lab, scale: float) -> Iterator[Row]:
    count = round(MEMORY_ROUTES * scale)
    start_services(lab, count)
    apply_gateway(lab)
    ingress = lab.serve_gateway()

    def read_settled_megabytes() -> float:
        time.sleep(SETTLE_SECONDS)
        return read_own_megabytes(ingress)

    yield Row("own memory without routes", f"{read_settled_megabytes():.1f} MB")
    apply_numbered_routes(lab, count)
    probe = Probe(lab)
    for number in (0, count - 1):
        poll_until_ok(probe, f"/r{number}")
    loaded = read_settled_megabytes()
    yield Row(f"own memory with {count:,} routes and services", f"{loaded:.1f} MB", "at most 40 MB", loaded <= 40)
    failed = sum(probe.fetch(f"/r{number}").status != 200 for number in range(count))
    yield Row("one request to each route: failed", f"{failed:,} of {count:,}", "0", not failed)
    used, descriptors = read_settled_megabytes(), sample_usage(ingress)["descriptors"]
    result = f"{used:.1f} MB, with {descriptors:,} open files and connections"
    if descriptors < count:
        raise SetupError(f"idle connections closed before the end ({result}); use an idle machine")
    others = dict(measure_baseline_memory(lab, count))
    for name, megabytes in others.items():
        yield Row(f"{name} with a connection to each of {count:,} backends", f"{megabytes:.1f} MB")
    is_met = used < min(others.values()) or used <= 100
    yield Row("own memory after those requests", result, "below both, or at most 100 MB", is_met)


def measure_baseline_memory(lab: Lab, count: int) -> Iterator[tuple[str, float]]:
    sidecar = baselines.start_sidecar(lab, lab.start_fast_application("eu")[1], connections=count + 100)
    site = lab.authority.issue(lab.directory / "site", SHOP)
    # No name is a prefix of another.
    services = [f"r{number:06}" for number in range(count)]
    for name, start in {"HAProxy": baselines.start_haproxy, "Envoy": baselines.start_envoy}.items():
        port = allocate_port()
        daemon, probe = start(lab, port, site, sidecar, services), Probe(lab, port)
        failed = sum(probe.fetch(f"/{service}").status != 200 for service in services)
        time.sleep(SETTLE_SECONDS)
        usage = sample_process(daemon.pid)
        if failed or usage["descriptors"] < count:
            raise SetupError(f"{name} failed {failed:,} requests, and has {usage['descriptors']:,} open files")
        lab.kill(daemon)
        yield name, usage["memory KiB"] * 1024 / 1e6
