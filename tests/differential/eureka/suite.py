"""Tests Eureka's API. `--only` takes checks and groups, separated by commas."""

import argparse
from concurrent.futures import ThreadPoolExecutor

from differential.checks import describe_checks, run_check, select_checks
from differential.consul_api.lab import Lab
from differential.eureka import behavior, programs
from differential.mesh import Mesh

GROUPS = {
    "default": {
        "restarts": behavior.check_restarts,
        "python": programs.check_python,
        "javascript": programs.check_javascript,
        "guide": behavior.check_guide,
        "statuses": behavior.check_statuses,
        "lease": behavior.check_lease,
        "names": behavior.check_names,
        "ports": behavior.check_ports,
        "xml": behavior.check_xml,
        "refusals": behavior.check_refusals,
    },
    "more": {
        "spring": programs.check_spring,
        "eviction": behavior.check_eviction,
        "large": behavior.check_large,
        "overflow": behavior.check_overflow,
    },
}
CHECKS = {name: check for group in GROUPS.values() for name, check in group.items()}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    describe_checks(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    names = select_checks(args.only or "default", GROUPS)
    # Both need Eureka's own port.
    jobs = 1 if {"guide", "spring"} <= set(names) else 4
    with Mesh(args.isthmus, args.directory) as mesh, ThreadPoolExecutor(jobs) as pool:
        for region in ("eu", "us"):
            mesh.start_region(region)
        mesh.peer("eu", "us")
        results = list(pool.map(lambda name: run_check(name, CHECKS[name], Lab(mesh, name)), names))
        mesh.check_alive()
    return 0 if all(results) else 1
