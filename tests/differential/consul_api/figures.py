"""Measures blocking queries. Needs a release binary and an idle machine."""

import http.client
import os
import selectors
import statistics
import time
from pathlib import Path

from differential.consul_api.lab import Lab, Workload, expect
from differential.soak.usage import read_metric

CHANGES = 100
WATCHERS = 1000
SECONDS = 30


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


def measure_watchers(lab: Lab) -> None:
    """The whole proxy's CPU. Each watcher has another query, so none share a result."""
    pay, web = start_pay(lab)
    web.register("web")
    connections = [block(web, f"health/service/web?filter=Service.ID!={at}") for at in range(WATCHERS)]
    selector = selectors.DefaultSelector()
    for connection in connections:
        selector.register(connection.sock, selectors.EVENT_READ)
    shares = []
    for rate in (0, 5):
        builds = read_metric(web.proxy, "isthmus_consul_results_built_total")
        started, used = time.monotonic(), read_cpu_seconds(web.proxy.pid)
        for step in range(SECONDS * max(rate, 1)):
            if rate:
                toggle_check(pay, step)
            expect(len(selector.select(1 / max(rate, 1))), 0)
        shares.append(100 * (read_cpu_seconds(web.proxy.pid) - used) / (time.monotonic() - started))
        print(f"{WATCHERS} watchers, {rate} changes/s to another service: {shares[-1]:.2f}% of a core (bar: 1%)")
        expect(read_metric(web.proxy, "isthmus_consul_results_built_total"), builds)
    web.put("service/deregister/web")
    expect({connection.getresponse().read() for connection in connections}, {b"[]"})
    expect(max(shares) < 1, True)
