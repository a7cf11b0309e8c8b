"""Tests the rate limit service with two stock Envoys, each beside its own proxy.

`--only bounds` instead measures what both admit together, against docs/reference/quotas.md.
"""

import argparse
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from differential.mesh import Mesh, Proxy, SetupError, allocate_port, fetch_page, require_tools, wait_until
from differential.rate_limit.envoy import EnvoyClient, connect_new_envoy

# A check's name, what it got, and whether that is right.
Result = tuple[str, object, bool]

# Envoy sends the name of its cluster as `:authority`. These are in the styles of Istio and Contour.
CLUSTERS = {"first": "outbound|8081||limits.edge.svc.cluster.local", "second": "extension/edge/limits"}

LIMITS = """domain: edge
descriptors:
- {key: user, rate_limit: {name: users, unit: day, requests_per_unit: 3}}
- {key: user, value: "bot-*", share_threshold: true, rate_limit: {unit: day, requests_per_unit: 1}}
- {key: user, value: admin, rate_limit: {unlimited: true}}
- {key: user, value: 42, rate_limit: {unit: day, requests_per_unit: 2}}
- {key: plan, descriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 5, replaces: [{name: users}]}}]}
- {key: trial, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 1}}
- {key: tokens, rate_limit: {unit: day, requests_per_unit: 1000}}
- {key: afterward, rate_limit: {unit: day, requests_per_unit: 1000}}
- {key: second, rate_limit: {unit: second, requests_per_unit: 100}}
- {key: minute, rate_limit: {unit: minute, requests_per_unit: 600}}
"""

# How many of ten requests with these headers one Envoy admits.
ADMITTED = [
    ({"user": "a"}, 3),
    ({"user": "\xff"}, 3),
    ({"user": "x" * 50_000}, 3),
    ({"user": "bot-1"}, 1),
    ({"user": "bot-2"}, 0),
    ({"user": "admin"}, 10),
    ({"user": "42"}, 2),
    ({"user": "a", "plan": "paid"}, 5),
    ({"trial": "a"}, 10),
    ({"tokens": "a", "cost": "500"}, 2),
    ({"override": "a"}, 4),
]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=int, default=20, help="length of each load of `bounds` (default: 20)")


def apply_limits(mesh: Mesh, text: str) -> None:
    metadata = {"name": "limits", "namespace": "edge"}
    mesh.apply("eu", [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"edge.yaml": text}}])


def check_descriptors(envoy: EnvoyClient, proxy: Proxy) -> Iterator[Result]:
    for headers, admitted in ADMITTED:
        statuses = Counter(envoy.get(headers).status for _ in range(10))
        yield f"{headers!a:.50}", dict(statuses), statuses == Counter({200: admitted, 429: 10 - admitted})
    response = envoy.get({"user": "new"})
    values = [response.getheader(f"x-ratelimit-{name}") for name in ("limit", "remaining", "reset")]
    yield "X-RateLimit headers", values, values == ['3, 3;w=86400;name="users"', "2", "28800"]
    status = envoy.get({"refund": "a"}).status
    yield "negative hits fail the call", status, status == 500
    costly = {"afterward": "a", "cost": "700"}
    status = envoy.get(costly).status
    wait_until("hits after a response count", lambda: envoy.get(costly).status == 429)
    yield "hits after a response", status, status == 200
    status = envoy.get({"user": "a"}, "/unknown").status
    wait_until("the unknown domain is logged", lambda: 'domain "typo" is not limited' in proxy.log.read_text())
    is_counted = 'calls_total{result="unknown-domain"} 1\n' in fetch_page(proxy.metrics, "/metrics")[1]
    yield "an unknown domain is admitted and counted", status, status == 200 and is_counted


def check_sharing(mesh: Mesh, first: EnvoyClient, second: EnvoyClient) -> Iterator[Result]:
    apply_limits(mesh, LIMITS + "- {key: user, value: late, rate_limit: {unit: day, requests_per_unit: 0}}")
    wait_until(
        "a changed limit applies",
        lambda: second.get({"user": "late"}).getheader("x-ratelimit-limit", "").startswith("0"),
    )
    first.get({"tokens": "shared", "cost": "1000"})
    admitted = 0
    while admitted < 20 and second.get({"tokens": "shared", "cost": "50"}).status == 200:
        admitted += 1
        time.sleep(0.5)
    yield "of 20, admitted after the other Envoy used up the limit", admitted, admitted < 20


def measure(envoys: Sequence[EnvoyClient], unit: str, rate: int, seconds: int, *, shared: bool = True) -> Result:
    """Sends `rate` requests a second to the Envoys in turn, all for one new counter."""
    limit, period = {"second": (100, 1), "minute": (600, 60)}[unit]
    start, sent = time.monotonic(), rate * seconds
    statuses: Counter[int] = Counter()
    peak = 0.0
    for number in range(sent):
        time.sleep(max(0, start + number / rate - time.monotonic()))
        statuses[envoys[number % len(envoys)].get({unit: str(start)}).status] += 1
        peak = max(peak, statuses[200] - limit - (time.monotonic() - start) * limit / period)
    refill = (time.monotonic() - start) * limit / period
    unreported = 2 * 0.05 * limit
    # Without the registry, each replica allows the whole limit.
    most = min(sent, round(limit + refill + unreported if shared else 2 * (limit + refill)))
    least = min(sent, int(refill))
    name = f"{limit} a {unit}, {rate}/s split {len(envoys) - 1}:1" + ("" if shared else ", registry down")
    is_within = least <= statuses[200] <= most and statuses[200] + statuses[429] == sent
    return name, f"admitted {statuses[200]} of {sent}, bounds {least} to {most}, peak excess {peak:.0f}", is_within


def measure_bounds(mesh: Mesh, first: EnvoyClient, second: EnvoyClient, seconds: int) -> Iterator[Result]:
    for unit, rate in [("second", 90), ("second", 130), ("second", 300), ("minute", 9), ("minute", 100)]:
        yield measure([first, second], unit, rate, seconds)
    yield measure([first] * 9 + [second], "second", 300, seconds)
    mesh.regions["eu"].registry.process.kill()
    yield measure([first, second], "second", 300, seconds, shared=False)


def run(args: argparse.Namespace) -> int:
    if args.only not in (None, "bounds"):
        raise SetupError("--only takes `bounds`")
    require_tools("envoy")
    with Mesh(args.isthmus, args.directory) as mesh:
        mesh.start_region("eu")
        apply_limits(mesh, LIMITS)
        proxies, envoys = [], []
        for name, cluster in CLUSTERS.items():
            port = allocate_port()
            setting = f'rate_limit_service.listen = "127.0.0.1:{port}"'
            proxies.append(mesh.start_proxy("eu", name, "edge", account="envoy", extra_toml=setting))
            envoys.append(connect_new_envoy(mesh, port, cluster))
        first, second = envoys
        if args.only:
            results = list(measure_bounds(mesh, first, second, args.seconds))
        else:
            results = [*check_descriptors(first, proxies[0]), *check_sharing(mesh, first, second)]
    for name, got, is_right in results:
        print(f"{'ok' if is_right else 'FAILED':6} {name}: {got}")
    return int(not all(is_right for _, _, is_right in results))
