"""An upload from 50 ms away on a new TLS connection. Proxies and versions take turns, and each figure is a median."""

import contextlib
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from differential.checks import expect
from differential.edge.clients.curl import Curl, write_body
from differential.edge.clients.deployment import Deployment
from differential.edge.clients.target import Target, Transport
from differential.edge.figures.common import Row
from differential.edge.lab import Lab

ROUNDS, BODY_BYTES, BAR = 5, 20_000_000, 1.3
HTTP1, HTTP2 = (Transport(is_http2, is_tls=True, is_far=True) for is_http2 in (False, True))


def time_upload(curl: Curl, file: Path) -> float:
    started = time.monotonic()
    # By default, curl spends a round trip on `Expect`, but only in HTTP/1.1.
    response = curl.request("/upload", "--upload-file", file, "-H", "expect:")
    expect(f"upload to {curl.target}: status and error", (response["status"], response.get("error")), (200, None))
    return time.monotonic() - started


def measure_upload(lab: Lab, scale: float) -> Iterator[Row]:
    size = round(BODY_BYTES * scale)
    with contextlib.ExitStack() as resources:
        deployment = Deployment(lab, resources, [HTTP1, HTTP2], size)
        resources.enter_context(deployment.isolate_check())
        deployment.start_ingress()
        proxies, direct = (deployment.envoy, deployment.ingress), Target(deployment.web, HTTP1)
        targets = [direct, *(Target(ports, transport) for ports in proxies for transport in (HTTP1, HTTP2))]
        file = write_body(lab, size)
        rounds = [{target: time_upload(Curl(lab, target), file) for target in targets} for _ in range(ROUNDS)]
    medians = {target: statistics.median(times[target] for times in rounds) for target in targets}
    yield Row(f"{size / 1e6:g} MB directly, HTTP/1.1", f"{medians[direct]:.2f} s")
    for ports in proxies:
        http1, http2 = medians[Target(ports, HTTP1)], medians[Target(ports, HTTP2)]
        row = f"through {ports.name}, HTTP/2 over HTTP/1.1", f"{http2 / http1:.2f} ({http2:.2f} s / {http1:.2f} s)"
        yield Row(*row, f"at most {BAR}", http2 / http1 <= BAR) if ports == deployment.ingress else Row(*row)
