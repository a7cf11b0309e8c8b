"""Tests the public zone with dig, and with Unbound below a root and a parent zone that NSD serves."""

import argparse

from differential.checks import Groups, describe_checks, run_check, select_checks
from differential.mesh import require_tools
from differential.public_dns import failures, figures, protocol
from differential.public_dns.site import Site

# They share port 53 and one site, and run in this order.
GROUPS: Groups[Site] = {
    "default": {
        "records": protocol.check_records,
        "refusals": protocol.check_refusals,
        "resolver": protocol.check_resolver,
        "load-balancer-name": protocol.check_load_balancer_name,
        "doctor": protocol.check_doctor,
        "flood": protocol.check_flood,
        "evacuation": failures.check_evacuation,
        "drain-and-drill": failures.check_drain_and_drill,
        "hot-restart": failures.check_hot_restart,
        "last-resort": failures.check_last_resort,
        "dark-region": failures.check_dark_region,
        "no-quorum": failures.check_no_quorum,
    },
    "figures": {"cpu": figures.compare_servers},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    describe_checks(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    require_tools("dig", "dnsperf", "nsd", "unbound")
    selected = select_checks(args.only or "default", GROUPS)
    with Site(args.isthmus, args.directory) as site:
        if set(selected) & set(GROUPS["default"]):
            site.start()
        checks = [item for group in GROUPS.values() for item in group.items() if item[0] in selected]
        results = [run_check(name, check, site) for name, check in checks]
        site.check_alive()
    return int(not all(results))
