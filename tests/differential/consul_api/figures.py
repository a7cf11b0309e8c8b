"""Measures blocking queries. Needs a release binary and an idle machine."""

import http.client
import os
import re
import selectors
import statistics
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from differential.consul_api.lab import Lab, Workload, expect
from differential.mesh import HOST_ADDRESS, wait_until
from differential.soak.usage import read_metric

CHANGES = 100
WATCHERS = 1000
SECONDS = 30
CHANGES_PER_SECOND = 5
SERVICES_PER_NAMESPACE = 500


def start_pay(lab: Lab) -> tuple[Workload, Workload]:
    """Returns a workload that has registered `pay`, and one that follows its endpoints."""
    pay, web = lab.start("pay"), lab.start("web")
    pay.register("pay", Check={"TTL": "1h"})
    web.wait_for("pay", "critical")
    return pay, web


def toggle_check(pay: Workload, step: int) -> None:
    pay.put(f"check/{'fail' if step % 2 else 'pass'}/service:pay")


def block(workload: Workload, route: str) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection("127.0.0.1", workload.port, timeout=60)
    connection.request("GET", f"/v1/{route}&index={workload.call('GET', route).index}")
    return connection


def measure_latency(lab: Lab) -> None:
    """From the start of a check update at one proxy, through the registry, to the response at another."""
    pay, web = start_pay(lab)
    times = []
    for step in range(CHANGES):
        connection = block(web, "health/service/pay?passing")
        time.sleep(0.1)
        started = time.monotonic()
        toggle_check(pay, step)
        expect(connection.getresponse().read() == b"[]", step % 2 == 1)
        times.append((time.monotonic() - started) * 1000)
        connection.close()
    print(f"{CHANGES} changes: median {statistics.median(times):.1f} ms, maximum {max(times):.1f} ms (bar: 100 ms)")
    expect(max(times) < 100, True)


def read_cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def add_services(lab: Lab, namespace: str, count: int) -> None:
    """Adds the services `s0`, `s1` and so on, each with one endpoint."""
    labels, ports = {"app": "filler"}, [{"name": "tcp", "port": 1, "protocol": "tcp"}]
    entry = {"apiVersion": "networking.istio.io/v1", "kind": "WorkloadEntry"}
    selector = {"apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector"}
    specs: list[tuple[dict[str, str], str, object]] = [(entry, "filler", {"address": HOST_ADDRESS, "labels": labels})]
    specs += [(selector, f"s{at}", {"selector": labels, "accounts": [], "ports": ports}) for at in range(count)]
    objects = [{**kind, "metadata": {"name": name, "namespace": namespace}, "spec": spec} for kind, name, spec in specs]
    for at in range(0, len(objects), 100):
        lab.mesh.apply("eu", objects[at : at + 100])

    def are_created() -> bool:
        return len(set(re.findall(rf"\bs\d+\.{namespace}\s", lab.mesh.cli("eu", "services")))) == count

    wait_until("the registry has created the services", are_created, 600)


def measure_cpu(workloads: Sequence[Workload], change: Callable[[int], object]) -> list[float]:
    """Returns the percentage of a core that each proxy uses while `change` is called at a fixed rate."""
    started, used = time.monotonic(), [read_cpu_seconds(it.proxy.pid) for it in workloads]
    for step in range(SECONDS * CHANGES_PER_SECOND):
        change(step)
        time.sleep(max(0, started + (step + 1) / CHANGES_PER_SECOND - time.monotonic()))
    elapsed = time.monotonic() - started
    return [100 * (read_cpu_seconds(it.proxy.pid) - used[at]) / elapsed for at, it in enumerate(workloads)]


def measure_watchers(lab: Lab, namespaces: int = 0) -> None:
    """Compares two proxies that have loaded the same services. No two watchers have the same query."""
    for at in range(namespaces):
        add_services(lab, f"other-{at}" if at else lab.namespace, SERVICES_PER_NAMESPACE)
    pay, web = start_pay(lab)
    web.register("web")
    baseline = lab.start("baseline")
    count = 2 + (SERVICES_PER_NAMESPACE if namespaces else 0)
    wait_until(
        "both proxies list all services",
        lambda: all(it.call("GET", "catalog/services").text.count("[]") == count for it in (web, baseline)),
    )
    others = [f"health/service/{name}?stale" for name in web.get("catalog/services") if name not in ("pay", "web")]
    routes = ["catalog/services?stale", *others]
    routes += [f"health/service/web?filter=Service.ID!={at}" for at in range(WATCHERS - len(routes))]
    connections = [block(web, route) for route in routes]
    selector = selectors.DefaultSelector()
    for connection in connections:
        selector.register(connection.sock, selectors.EVENT_READ)
    builds, costs = read_metric(web.proxy, "isthmus_consul_results_built_total"), []
    changes: dict[str, Callable[[int], object]] = {
        "no changes": lambda _: None,
        f"{CHANGES_PER_SECOND} changes/s to another service": lambda step: toggle_check(pay, step),
    }
    for name, change in changes.items():
        watched, unwatched = measure_cpu([web, baseline], change)
        # A change also costs a proxy without watchers, which saves its view to disk.
        costs.append(watched if name == "no changes" else watched - unwatched)
        print(f"{name}: {watched:.2f}% of a core with {WATCHERS} watchers, {unwatched:.2f}% without (bar: 1%)")
    add_services(lab, f"{lab.namespace}-late", 1)
    web.wait_for(f"s0.{lab.namespace}-late", "passing")
    expect(len(selector.select(0)), 0)
    # Only the last query is built, as its service and then its endpoint appear.
    expect(read_metric(web.proxy, "isthmus_consul_results_built_total") - builds <= 3, True)
    web.put("service/deregister/web")
    expect({connection.getresponse().read() for connection in connections[1 + len(others) :]}, {b"[]"})
    expect(max(costs) < 1, True)


def measure_large_catalog(lab: Lab) -> None:
    """With 4,000 services, of which 500 are watched."""
    measure_watchers(lab, 8)
