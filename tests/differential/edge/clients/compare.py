"""Compares what a client sees through a proxy with what it sees directly."""

import dataclasses
import functools
import re
from collections.abc import Iterable, Iterator

from differential.edge.clients.curl import Curl
from differential.edge.clients.deployment import Deployment
from differential.edge.clients.grpcio import GrpcClient
from differential.edge.clients.page import Page
from differential.edge.clients.target import Client, Target, Transport
from differential.edge.objects import Json
from differential.servers import HOP_HEADERS, PROXY_HEADERS

FORWARDING_HEADERS = {"x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "cdn-loop"}
# Chromium sends `priority` only by HTTP/2.
IGNORED_HEADERS = HOP_HEADERS | PROXY_HEADERS | FORWARDING_HEADERS | {"date", "priority"}
# Only Envoy may change these.
ENVOY_HEADERS = {"server", "expect", "x-envoy-upstream-service-time", "x-envoy-expected-rq-timeout-ms"}
LINES_MAX = 40


def flatten(value: object, ignored: set[str], path: str = "") -> Iterator[tuple[str, str]]:
    """Yields each value with its path, and without the ports, which differ between targets."""
    if not isinstance(value, dict | list):
        yield path, re.sub(r"(?<=\.example):\d+", ":PORT", repr(value))
        return
    if isinstance(value, dict) and isinstance(value.get("body"), dict):
        # This body lists the request's headers, so its length includes those that a proxy added.
        value = value | {"headers": value["headers"] | {"content-length": "content-length" in value["headers"]}}
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if not (path.endswith("headers") and key in ignored):
            yield from flatten(item, ignored, f"{path}.{key}")


def find_differences(client: Client, actual: Json, expected: Json) -> Iterator[str]:
    ignored = IGNORED_HEADERS | (ENVOY_HEADERS if client.target.ports.name == "Envoy" else set())
    for case in expected:
        prefix = f"{client.name} to {client.target}: {case}"
        if "error" in expected[case]:
            yield f"{prefix}: the reference failed: {expected[case]['error']}"
        elif "error" in actual[case]:
            yield f"{prefix}: {actual[case]['error']}"
        else:
            got, wanted = (dict(flatten(results[case], ignored)) for results in (actual, expected))
            for path in sorted({path for path, _ in got.items() ^ wanted.items()}):
                yield f"{prefix}{path}: expected {wanted.get(path)}, got {got.get(path)}"


def expect_no_differences(differences: Iterable[str]) -> None:
    if lines := list(differences):
        raise AssertionError("\n".join([f"{len(lines)} differences", *lines[:LINES_MAX]]))


@functools.cache
def run_directly(deployment: Deployment, name: str, transport: Transport) -> Json:
    if name == GrpcClient.name:
        return deployment.open_channel(Target(deployment.grpc, transport)).run_cases(deployment.body_bytes)
    target = Target(deployment.web, transport)
    client = deployment.open_page(target) if name == Page.name else Curl(deployment.lab, target)
    return client.run_cases(deployment.body_bytes)


def expect_same_as_direct(deployment: Deployment, clients: Iterable[Client]) -> None:
    differences: list[str] = []
    for client in clients:
        # The web application speaks only HTTP/1.1.
        transport = dataclasses.replace(client.target.transport, is_http2=client.name == GrpcClient.name)
        expected = run_directly(deployment, client.name, transport)
        differences += find_differences(client, client.run_cases(deployment.body_bytes), expected)
    expect_no_differences(differences)
