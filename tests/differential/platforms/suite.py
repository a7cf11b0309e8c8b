"""Tests Isthmus against the zones, load balancers, kubeconfigs and admission rules of cloud providers."""

import argparse
from functools import partial
from pathlib import Path

from differential.checks import Groups, add_check_arguments, run_checks
from differential.mesh import Mesh
from differential.platforms import aks, kubeconfigs, load_balancer, zones


def list_groups(previous: Path | None) -> Groups[Mesh]:
    return {
        "default": {
            "zones": partial(zones.check_zones, previous=previous),
            "kubeconfigs": kubeconfigs.check_kubeconfigs,
        },
        "more": {"aks": aks.check_upgrade, "idle-load-balancer": load_balancer.check_idle_connections},
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--previous", type=Path, help="an older binary, for the peer in `zones`")
    add_check_arguments(parser, list_groups(None))


def run(args: argparse.Namespace) -> int:
    return run_checks(args, list_groups(args.previous), Mesh)
