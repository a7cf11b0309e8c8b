"""CPU per request of two proxies with OTLP logs, beside two Envoys with an access log file. Needs an optimized build.

The comparison favors Envoy, which uses no TLS and exports nothing.
"""

import os
import statistics
from collections.abc import Sequence
from pathlib import Path

from differential import envoy_config as envoy
from differential.checks import eventually, expect
from differential.mesh import Daemon, allocate_port, run_program
from differential.telemetry.collector import Collector, Json
from differential.telemetry.site import Site, read_counter

REQUESTS, ROUNDS = 32_000, 3


def start_envoy(site: Site, name: str, action: Json, clusters: list[Json], **options: object) -> Daemon:
    port, routes = allocate_port(), envoy.build_route_config("*", {"match": {"prefix": "/"}} | action)
    listener = envoy.build_listener("127.0.0.1", port, {"filters": [envoy.build_http_manager(routes, (), **options)]})
    return envoy.start_static_envoy(site, port, [listener], clusters, name)


def start_logging_envoy(site: Site, name: str, upstream: Daemon, *, http2: bool) -> Daemon:
    log = envoy.build_extension("file", "access_loggers.file.v3.FileAccessLog", path=str(site.directory / name))
    cluster = envoy.build_cluster("next", "127.0.0.1", [upstream.admin], http2=http2)
    return start_envoy(site, name, {"route": {"cluster": "next"}}, [cluster], access_log=[log])


def measure_microseconds(port: int, daemons: Sequence[Daemon]) -> float:
    def read_ticks() -> int:
        return sum(int(ticks) for it in daemons for ticks in Path(f"/proc/{it.pid}/stat").read_text().split()[13:15])

    before = read_ticks()
    report = run_program("hey", "-n", REQUESTS, "-c", 32, "-host", "pay.shop", f"http://127.0.0.1:{port}/load")
    assert f"[200]\t{REQUESTS} responses" in report, report
    return (read_ticks() - before) / os.sysconf("SC_CLK_TCK") / REQUESTS * 1e6


def check_cpu(site: Site) -> None:
    collector = Collector()
    collector.start_http()
    site.export_guide_variables(collector)
    backend = start_envoy(site, "backend", {"direct_response": {"status": 200}}, [])
    server = start_logging_envoy(site, "server", backend, http2=False)
    client = start_logging_envoy(site, "client", server, http2=True)
    pair = site.start_shop('threads = 1\ntelemetry.access_log = "all"', backend.admin)
    ours, theirs = [], []
    for _ in range(ROUNDS):
        ours.append(measure_microseconds(pair[0].outbound, pair))
        theirs.append(measure_microseconds(client.admin, [client, server]))
        print(f"       CPU per request: Isthmus {ours[-1]:.0f} µs, Envoy {theirs[-1]:.0f} µs", flush=True)
        expect("lost records", [read_counter(it, "isthmus_log_records_lost_total") for it in pair], [0, 0])
        eventually("records", lambda: len(collector.find(path="/load")), 2 * REQUESTS)
        collector.items.clear()
    assert statistics.median(ours) < statistics.median(theirs), "Isthmus used more CPU than Envoy"
