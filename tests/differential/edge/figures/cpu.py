"""CPU time of the ingress, HAProxy and Envoy under the same load. They take turns, and each figure is a median."""

import re
import statistics
import time
from collections.abc import Iterator

from differential.edge.figures import baselines
from differential.edge.figures.common import LISTENER, Row, apply_gateway
from differential.edge.figures.h2load import run_h2load
from differential.edge.lab import SHOP, Lab
from differential.edge.objects import NAMESPACE, build_route, build_rule
from differential.mesh import Daemon, Service, allocate_port, run_program

ROUNDS = 5
CONNECTIONS, REQUESTS_PER_SECOND, REQUESTS = 16, 4000, 8000
NEW_CONNECTIONS = 500
# The bars over HAProxy for a request over HTTP/1.1 and HTTP/2 and for a new connection, and the one over Envoy for all.
HAPROXY_BARS, ENVOY_BAR = (0.8, 0.9, 1.0), 0.5
VERSION_COMMANDS = [("haproxy", "-v"), ("envoy", "--version")]


def read_cpu_seconds(daemon: Daemon) -> float:
    """Reads the clock that clock_getcpuclockid(3) returns. /proc counts only whole ticks."""
    return time.clock_gettime(~daemon.pid << 3 | 2)


def measure_microseconds(daemon: Daemon, port: int, options: list[object]) -> float:
    before = read_cpu_seconds(daemon)
    responses = run_h2load(port, *options)
    return 1e6 * (read_cpu_seconds(daemon) - before) / responses


def start_contenders(lab: Lab) -> dict[str, tuple[Daemon, int]]:
    lab.start_region("eu")
    _, application_port = lab.start_fast_application("eu")
    lab.start_proxy("eu", "pay", NAMESPACE, services=[Service("pay", 80, application_port)])
    apply_gateway(lab, build_route("pay", [LISTENER], build_rule("/pay", "pay")))
    site, sidecar = lab.write_secret("site", SHOP), baselines.start_sidecar(lab, application_port)
    contenders = {"Isthmus": (lab.serve_gateway(top_level="threads = 1"), 443)}
    for name, start in {"HAProxy": baselines.start_haproxy, "Envoy": baselines.start_envoy}.items():
        port = allocate_port()
        contenders[name] = start(lab, port, site, sidecar), port
    return contenders


def measure_cpu(lab: Lab, scale: float) -> Iterator[Row]:
    contenders = start_contenders(lab)
    versions = [re.findall(r"\d+\.\d+\.\d+", run_program(*command))[0] for command in VERSION_COMMANDS]
    yield Row("versions of HAProxy / Envoy", " / ".join(versions))
    rate, handshakes = REQUESTS_PER_SECOND * scale, round(NEW_CONNECTIONS * scale)
    steady = ["--clients", CONNECTIONS, "--requests", round(REQUESTS * scale), "--rps", rate / CONNECTIONS]
    # h2load resumes no sessions.
    fresh = ["--h1", "--clients", handshakes, "--requests", handshakes, "--rate", 2, "--rate-period", "5ms"]
    loads: dict[str, list[object]] = {
        f"HTTP/1.1 request at {rate:,.0f}/s": ["--h1", *steady],
        f"HTTP/2 request at {rate:,.0f}/s": steady,
        "new TLS 1.3 connection with one request": fresh,
    }
    for _, port in contenders.values():
        run_h2load(port, "--clients", CONNECTIONS, "--requests", 50 * CONNECTIONS)
    for (figure, options), haproxy_bar in zip(loads.items(), HAPROXY_BARS, strict=True):
        samples: dict[str, list[float]] = {name: [] for name in contenders}
        for _ in range(ROUNDS):
            for name, (daemon, port) in contenders.items():
                samples[name].append(measure_microseconds(daemon, port, options))
        ours = statistics.median(samples["Isthmus"])
        for name, bar in {"HAProxy": haproxy_bar, "Envoy": ENVOY_BAR}.items():
            theirs = statistics.median(samples[name])
            result = f"{ours / theirs:.2f} ({ours:.0f} µs / {theirs:.0f} µs)"
            yield Row(f"CPU per {figure}, over {name}", result, f"at most {bar}", ours / theirs <= bar)
