"""Tests the Workload API, the certificate files and bundle endpoints with go-spiffe, the Python client and OpenSSL."""

import argparse
import contextlib
from collections.abc import Iterator

from differential.mesh import SetupError, require_tools
from differential.spiffe_clients import federation, tokens, workload
from differential.spiffe_clients.site import Result, Site

TOKEN_PARTS = ("jwt-rotation", "jwt-external-ca", "jwt-outage")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "--only rotation waits for certificates and foreign roots to change, which takes over a minute"
    parser.epilog += f"; {', '.join(TOKEN_PARTS)} take about six minutes each"


def run_token_checks(site: Site, only: str | None) -> Iterator[Result]:
    site.issuer.start_vault()
    if only == "jwt-outage":
        yield from tokens.check_load(site)
        yield from tokens.check_outage(site)
        return
    with contextlib.closing(tokens.Verifiers(site)) as verifiers:
        if only:
            yield from tokens.check_rotation(site, verifiers, is_external=only == "jwt-external-ca")
            return
        yield from tokens.check_logins(site, verifiers)
    yield from tokens.check_documents(site)
    yield from tokens.check_joining(site)
    yield from tokens.check_revocation(site)


def run_checks(site: Site, only: str | None) -> Iterator[Result]:
    if only in TOKEN_PARTS:
        yield from run_token_checks(site, only)
        return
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
    yield from run_token_checks(site, None)
    yield from workload.check_restart(site)


def run(args: argparse.Namespace) -> int:
    if args.only not in (None, "rotation", *TOKEN_PARTS):
        raise SetupError(f"--only takes one of rotation, {', '.join(TOKEN_PARTS)}")
    require_tools("go", "curl", "nft", "openssl", "vault")
    has_failed = False
    with Site(args.isthmus, args.directory) as site:
        site.set_up("60s" if args.only == "rotation" else "1h", tokens.ROTATION_TOML)
        for name, got, expected in run_checks(site, args.only):
            print(
                f"ok     {name}: {got!r}" if got == expected else f"FAILED {name}: {got!r}, not {expected!r}",
                flush=True,
            )
            has_failed |= got != expected
    return int(has_failed)
