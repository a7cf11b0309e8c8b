"""Checks that a limit admits its number across replicas and regions, and that important requests wait for capacity."""

import argparse
import itertools
import re
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

from differential.checks import Groups, add_check_arguments, call, eventually, expect, run_checks
from differential.edge.objects import build_object
from differential.limits.site import Site, build_limit, visit
from differential.mesh import run_program
from differential.single_writer.site import frozen

HOURLY = build_limit("edge", "remote_address", 10, "hour")
_clients = itertools.count(1 << 20)


def count_admitted(ingresses: list[str]) -> int:
    """Sends 45 requests as a new client."""
    return visit(ingresses, [next(_clients)] * 45).count(200)


def print_memory(site: Site, when: str) -> None:
    for daemon in site.daemons:
        size = re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{daemon.pid}/status").read_text())[0]
        print(f"{when}: {daemon.name} has {int(size) / 1024:.1f} MiB")


def check_visitors(site: Site) -> None:
    ingresses = site.start_edge("eu", 3, HOURLY)
    admitted = 0
    for ingress in ingresses:
        expect("other visitors", set(visit([ingress], [*range(1, 121)] * 2)), {200})
        admitted += visit([ingress], [0] * 15).count(200)
    expect("admitted", admitted, 10)


def check_many_visitors(site: Site) -> None:
    ingresses = site.start_edge("eu", 3, build_limit("edge", "remote_address", 10, "day"))
    print_memory(site, "before")
    admitted = 0
    with ThreadPoolExecutor(20) as pool:
        for start in range(1, 100_000, 5_000):
            groups = [range(first, first + 250) for first in range(start, start + 5_000, 250)]
            expect("other visitors", set(itertools.chain(*pool.map(partial(visit, ingresses), groups))), {200})
            admitted += visit(ingresses, [0] * 3).count(200)
    print_memory(site, "after 100,000 visitors")
    expect("admitted", admitted, 10)


def check_replicas(site: Site) -> None:
    site.start_service("eu", 3, build_limit("pay", "caller", 3, "minute"))
    web = site.start_proxy("eu", "web", "shop")
    eventually("the limit", lambda: call(web, "http://pay.shop/closed")[0], 429)
    start = time.monotonic()
    admitted = [call(web, "http://pay.shop/")[0] for _ in range(30)].count(200)
    refilled = (time.monotonic() - start) // 20
    assert 3 <= admitted <= 3 + refilled, f"admitted {admitted} instead of 3"


def check_preflights(site: Site) -> None:
    ingresses = site.start_edge("eu", 1, HOURLY)
    expect("rejected", visit(ingresses, [1] * 15, method="OPTIONS").count(429), 5)


def check_registry_down(site: Site) -> None:
    ingresses = site.start_edge("eu", 2, HOURLY)
    expect("with the registry", visit(ingresses, [1] * 30).count(200), 10)
    registry = site.regions["eu"].registry
    registry.process.stop()
    expect("a rejected client", visit(ingresses, [1, 1]), [429, 429])
    expect("a new client", count_admitted(ingresses), 20)
    site.restart(registry)
    eventually("after the restart", lambda: count_admitted(ingresses), 10)


def check_followers(site: Site) -> None:
    """Each ingress connects to another follower, so one still needs forwarding after the election."""
    leader = site.start_region("eu").registry
    followers = [site.join_node("eu", number)[1] for number in (2, 3)]
    ingresses = site.start_edge("eu", 2, HOURLY, followers)
    eventually("voters", lambda: [it["voter"] for it in site.query("eu", "status")["nodes"]], [True] * 3)
    eventually("through followers", lambda: count_admitted(ingresses), 10)
    site.kill(leader)
    expect("during the election", set(visit(ingresses, [1] * 30)), {200, 429})
    eventually("with a new leader", lambda: count_admitted(ingresses), 10)


def check_regions(site: Site) -> None:
    limit = build_limit("edge", "remote_address", 10, "hour", homeRegion="eu")
    eu, us = site.start_edge("eu", 1, limit), site.start_edge("us", 2, limit)
    site.peer("eu", "us")
    eventually("both regions", lambda: count_admitted(eu + us), 10)
    with frozen(site.regions["eu"].registry):
        eventually("cut off from the home region", lambda: count_admitted(us), 10)
    eventually("reconnected", lambda: count_admitted(eu + us), 10)
    site.apply("eu", [HOURLY])
    eventually("not declared in the home region", lambda: count_admitted(eu + us), 20)


def check_large_limit(site: Site) -> None:
    limit = build_limit("edge", "generic_key", 100, "second", homeRegion="eu")
    eu, us = site.start_edge("eu", 1, limit), site.start_edge("us", 2, limit)
    site.peer("eu", "us")

    def load(ingress: str) -> int:
        output = run_program("hey", "-z", "30s", "-c", "4", "-q", "50", f"http://{ingress}/")
        return sum(map(int, re.findall(r"\[200\]\s+(\d+) responses", output)))

    def measure(what: str, ingresses: list[str]) -> None:
        with ThreadPoolExecutor() as pool:
            admitted = sum(pool.map(load, ingresses))
        print(f"{what}: {admitted} admitted; the limit and its burst allow 3100")
        assert 2790 <= admitted <= 3410, what

    measure("two regions", eu + us[:1])
    with frozen(site.regions["eu"].registry):
        eventually("the link is down", lambda: "connected" not in site.cli("us", "peer", "list").split())
        measure("cut off from the home region", us)


def check_priority(site: Site, replicas: int) -> None:
    classes = [{"name": "top", "maxWait": "60s", "to": [{"operation": {"paths": ["/top/*"]}}]}, {"name": "batch"}]
    spec = {"selector": {"matchLabels": {"app": "pay"}}, "concurrent": 5, "classes": classes}
    site.start_service("eu", replicas, build_object("isthmus.dev/v1", "RequestPriority", "pay", spec))
    web, application = site.start_proxy("eu", "web", "shop"), site.application

    def get(path: str) -> int:
        return call(web, f"http://pay.shop{path}")[0]

    eventually("the service", lambda: get("/"), 200)
    with ThreadPoolExecutor(30 * replicas) as pool:
        try:
            pool.map(get, ["/batch/hold"] * 20 * replicas)
            eventually("the flood's slots", lambda: len(application.held), 4 * replicas)
            burst = pool.map(get, ["/top/hold"] * 10 * replicas)
            eventually("all slots", lambda: len(application.held), 5 * replicas)
            expect("the flood", {get("/batch") for _ in range(20)}, {503})
        finally:
            application.release.set()
        expect("the burst", list(burst), [200] * 10 * replicas)


def check_slow_registry(site: Site) -> None:
    """A request that waits for the registry leaves the only slot to a later one."""
    limit = build_limit("pay", "path", 100, "minute")
    limit["spec"]["descriptors"][1]["value"] = "/login/hold"
    spec = {"concurrent": 1, "classes": [{"name": "all", "maxWait": "60s"}]}
    site.start_service("eu", 1, limit, build_object("isthmus.dev/v1", "RequestPriority", "pay", spec))
    web, application = site.start_proxy("eu", "web", "shop"), site.application
    application.release.set()
    eventually("the limit", lambda: call(web, "http://pay.shop/closed")[0], 429)

    def list_arrivals() -> list[str]:
        application.held.clear()
        with frozen(site.regions["eu"].registry), ThreadPoolExecutor() as pool:
            wait([pool.submit(call, web, "http://pay.shop/login/hold")], timeout=0.5)
            call(web, "http://pay.shop/other/hold")
        return application.held

    eventually("the order of arrival", list_arrivals, ["/other/hold", "/login/hold"])


GROUPS: Groups[Site] = {
    "default": {
        "regions": check_regions,
        "registry-down": check_registry_down,
        "followers": check_followers,
        "slow-registry": check_slow_registry,
        "visitors": check_visitors,
        "replicas": check_replicas,
        "preflights": check_preflights,
        "priority": partial(check_priority, replicas=1),
        "priority-replicas": partial(check_priority, replicas=2),
    },
    "long": {"many-visitors": check_many_visitors, "large-limit": check_large_limit},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    return run_checks(args, GROUPS, Site)
