"""Tests that every name resolves and leads to the right endpoint, also after a machine's address changes."""

import argparse
from functools import partial
from pathlib import Path

from differential.checks import Groups, add_check_arguments, run_checks
from differential.mesh import SetupError, require_tools
from differential.names import addresses, capture, haproxy, matrix
from differential.names.site import Site


def list_groups(previous: Path | None) -> Groups[Site]:
    def check_upgrade(site: Site) -> None:
        if not previous:
            raise SetupError("this check needs --previous")
        capture.check_upgrade(site, previous.absolute())

    return {
        "default": {
            "configured-address": addresses.check_configured,
            "detected-address": addresses.check_detected,
            "connections": capture.check_connections,
            "haproxy": haproxy.check_server_template,
            "matrix": matrix.check_names,
            "lookups": partial(capture.check_lookups, count=2000),
            "machine": partial(capture.check_resolvers, mode=capture.MACHINE),
            "pod": partial(capture.check_resolvers, mode=capture.POD),
            "no-zones": partial(capture.check_resolvers, mode=capture.MACHINE, has_zones=False),
        },
        "figures": {"many-lookups": partial(capture.check_lookups, count=100_000)},
        "upgrade": {"older-rules": check_upgrade},
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--previous", type=Path, help="an older binary, for `upgrade`")
    add_check_arguments(parser, list_groups(None), jobs=5)


def run(args: argparse.Namespace) -> int:
    require_tools("curl", "dig", "haproxy", "nft")
    return run_checks(args, list_groups(args.previous), Site)
