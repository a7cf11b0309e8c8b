"""Switches an application with its users and its database between regions, and judges by what the clients got."""

import argparse
import threading
from collections.abc import Callable

from differential.checks import describe_checks, run_check, select_checks
from differential.mesh import require_tools
from differential.region_switch import faults, postgres, story, switchovers
from differential.region_switch.site import Site

GROUPS = {"default": ["story"], "long": ["patroni", "sentinel", "faults"]}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--switchovers", type=int, default=20, help="for patroni and sentinel (default: %(default)s)")
    parser.add_argument("--faults", type=int, default=30, help="kills and partitions (default: %(default)s)")
    describe_checks(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    require_tools("curl", "etcd", "haproxy", "nft", "patroni", "psql", "redis-server", "unbound")
    checks: dict[str, Callable[[Site], None]] = {
        "story": story.check_story,
        "patroni": lambda site: switchovers.check_patroni(site, args.switchovers),
        "sentinel": lambda site: switchovers.check_sentinel(site, args.switchovers),
        "faults": lambda site: faults.check_faults(site, args.faults, args.seed),
    }
    threading.Thread(target=postgres.reap_servers, daemon=True).start()
    has_failed = False
    for name in select_checks(args.only or "default", GROUPS):
        site = Site(args.isthmus, args.directory / name)
        has_failed |= not run_check(name, checks[name], site)
        site.destroy()
    return int(has_failed)
