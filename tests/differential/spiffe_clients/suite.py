"""Tests the Workload API, the certificate files and bundle endpoints with go-spiffe, the Python client and OpenSSL."""

import argparse
import contextlib
from collections.abc import Iterator

from differential.mesh import SetupError, require_tools
from differential.spiffe_clients import federation, workload
from differential.spiffe_clients.site import Result, Site


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "--only rotation waits for certificates and foreign roots to change, which takes over a minute"


def run_checks(site: Site, only: str | None) -> Iterator[Result]:
    partner = federation.Partner(site)
    with contextlib.closing(workload.Clients(site)) as clients:
        yield from workload.check_rotation(clients) if only else workload.check_mutual_tls(clients)
    if only:
        yield from federation.check_polling(site, partner)
        yield from workload.check_revocation(site)
        return
    yield from workload.check_api(site)
    yield from workload.check_captured_port(site)
    yield from federation.check_endpoints(site, partner)
    yield from federation.check_access(site, partner)
    yield from workload.check_restart(site)


def run(args: argparse.Namespace) -> int:
    if args.only not in (None, "rotation"):
        raise SetupError("--only takes `rotation`")
    require_tools("go", "curl", "nft")
    has_failed = False
    with Site(args.isthmus, args.directory) as site:
        site.set_up(lifetime="60s" if args.only else "1h")
        for name, got, expected in run_checks(site, args.only):
            print(
                f"ok     {name}: {got!r}" if got == expected else f"FAILED {name}: {got!r}, not {expected!r}",
                flush=True,
            )
            has_failed |= got != expected
    return int(has_failed)
