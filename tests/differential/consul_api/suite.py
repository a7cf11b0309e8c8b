"""Tests Consul's API and names. `--only` takes checks and groups, separated by commas."""

import argparse
from concurrent.futures import ThreadPoolExecutor

from differential.checks import describe_checks, run_check, select_checks
from differential.consul_api import behavior, figures, programs, reference
from differential.consul_api.lab import Lab
from differential.mesh import Mesh

GROUPS = {
    "default": {
        "prometheus": programs.check_prometheus,
        "traefik": programs.check_traefik,
        "go": programs.check_go,
        "python": programs.check_python,
        "outage": behavior.check_outage,
        "addresses": behavior.check_addresses,
        "health": behavior.check_health,
        "shares": behavior.check_shares,
        "refusals": behavior.check_refusals,
        "blocking": behavior.check_blocking,
        "allow": behavior.check_allow_list,
        "dns": behavior.check_dns,
        "declared": behavior.check_declared_service,
    },
    "spring": {"spring": programs.check_spring},
    "reference": {"reference": reference.check_reference},
    "figures": {
        "latency": figures.measure_latency,
        "watchers": figures.measure_watchers,
        "large": figures.measure_large_catalog,
    },
}
CHECKS = {name: check for group in GROUPS.values() for name, check in group.items()}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    describe_checks(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    names = select_checks(args.only or "default", GROUPS)
    jobs = 1 if set(names) & set(GROUPS["figures"]) else 6
    with Mesh(args.isthmus, args.directory) as mesh, ThreadPoolExecutor(jobs) as pool:
        for region in ("eu", "us"):
            mesh.start_region(region)
        mesh.peer("eu", "us")
        results = list(pool.map(lambda name: run_check(name, CHECKS[name], Lab(mesh, name)), names))
        mesh.check_alive()
    return 0 if all(results) else 1
