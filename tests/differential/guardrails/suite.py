"""Checks guardrails, personal data tags and the access report in two regions."""

import argparse
from pathlib import Path

from differential.guardrails import auth_services, enforcement, reporting
from differential.guardrails.shop import Shop
from differential.mesh import Mesh


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--previous", type=Path, help="also run a proxy of this binary, which predates guardrails")


def run(args: argparse.Namespace) -> int:
    with Mesh(args.isthmus, args.directory) as mesh:
        shop = Shop(mesh)
        try:
            reporting.check_tags(shop)
            reporting.check_serving_regions(shop)
            reporting.check_external_route(shop)
            enforcement.check_loosening(shop)
            reporting.check_differences(shop)
            auth_services.check_auth_services(shop)
            if args.previous:
                enforcement.check_older_proxy(shop, args.previous)
            enforcement.check_expiry_without_registry(shop)
            reporting.check_unreachable_region(shop)
        except AssertionError as error:
            print(f"FAILED {error}")
            return 1
    print("all checks passed")
    return 0
