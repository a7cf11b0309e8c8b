"""Checks and measures `isthmus ingress` and `isthmus egress-gateway`.

`--only` takes names and the groups `quick`, `matrix`, `programs` and `figures`, separated by commas.
The default is `quick`.
"""

import argparse
import contextlib
from collections.abc import Callable, Iterator

from differential.checks import describe_checks, run_check, select_checks
from differential.edge.checks import authorization, egress, mutual_tls, programs, requests, tls
from differential.edge.checks.site import Site
from differential.edge.clients import certificate_checks, change_checks, request_checks
from differential.edge.clients.deployment import Deployment
from differential.edge.clients.target import ALL_TRANSPORTS, QUICK_TRANSPORTS, Transport
from differential.edge.figures import connections, cpu, failover, routes, upload
from differential.edge.figures.common import Row
from differential.edge.lab import Lab, define_hosts, open_lab
from differential.mesh import require_tools

Check = Callable[[Site], None]
ClientCheck = Callable[[Deployment], None]


QUICK_CHECKS: dict[str, Check] = {
    "versions": requests.check_versions,
    "body-limit": requests.check_body_limit,
    "misdirected": requests.check_misdirected,
    "redirect": requests.check_redirect,
    "paths": requests.check_paths,
    "prefix-rewrite": requests.check_prefix_rewrite,
    "missing-host": requests.check_missing_host,
    "health-methods": requests.check_health_methods,
    "forwarded-ipv6": requests.check_forwarded_ipv6,
    "forwarding-headers": requests.check_forwarding_headers,
    "error-responses": requests.check_error_responses,
    "stalled-body": requests.check_stalled_body,
    "websocket": requests.check_websocket,
    "istio-gateway": requests.check_istio_gateway,
    "external-destination": requests.check_external_destination,
    "authorizer-cookies": authorization.check_authorizer_cookies,
    "large-denial": authorization.check_large_denial,
    "server-names": tls.check_server_names,
    "resumption": tls.check_resumption,
    "reload": tls.check_reload,
    "client-certificates": tls.check_client_certificates,
    "separate-ca": mutual_tls.check_separate_ca,
    "revoked-client": mutual_tls.check_revoked_client,
    "revoked-intermediate": mutual_tls.check_revoked_intermediate,
    "self-signed-client": mutual_tls.check_self_signed_client,
    "client-names": mutual_tls.check_client_names,
    "v1-client": mutual_tls.check_v1_client,
    "passthrough": tls.check_passthrough,
    "egress-gateway": egress.check_egress_gateway,
    "revoked-ingress": requests.check_revoked_ingress,
}
CLIENT_CHECKS: dict[str, ClientCheck] = {
    "same-as-direct": request_checks.check_same_as_direct,
    "grpc-web": request_checks.check_grpc_web,
    "preflight": request_checks.check_preflight,
    "large-upload": request_checks.check_large_upload,
    "upload-window": request_checks.check_upload_window,
    "deadlines": request_checks.check_deadlines,
    "kept-connections": change_checks.check_kept_connections,
    "replacement": change_checks.check_replacement,
    "removal": change_checks.check_removal,
    "denial": change_checks.check_denial,
    "expired-certificate": certificate_checks.check_expired_certificate,
    "expired-at-start": certificate_checks.check_expired_at_start,
    "joined-chain": certificate_checks.check_joined_chain,
}
# These use every transport and larger bodies.
MATRIX_CHECKS: dict[str, ClientCheck] = {
    **{f"matrix-{name}": check for name, check in CLIENT_CHECKS.items()},
    "matrix-drain": change_checks.check_drain,
    "matrix-restart": change_checks.check_restart,
    "matrix-hot-restart": change_checks.check_hot_restart,
    "matrix-invalid-certificates": certificate_checks.check_invalid_certificates,
}
# By the name of the program that each needs.
PROGRAM_CHECKS: dict[str, Check] = {
    "haproxy": programs.check_proxy_protocol,
    "opa": programs.check_opa,
    "chromium": programs.check_chromium,
    "h2spec": programs.check_h2spec,
    "testssl": programs.check_testssl,
}
FIGURES: dict[str, tuple[Callable[[Lab, float], Iterator[Row]], list[str]]] = {
    "failover": (failover.measure_failover, ["haproxy"]),
    "changes": (routes.measure_changes, ["haproxy"]),
    "new-route": (routes.measure_new_route, ["haproxy"]),
    "memory": (routes.measure_memory, ["haproxy", "envoy"]),
    "cpu": (cpu.measure_cpu, ["haproxy", "h2load", "envoy"]),
    "connections": (connections.measure_connections, ["haproxy", "h2load"]),
    "upload": (upload.measure_upload, ["envoy"]),
}
CHECKS = QUICK_CHECKS | PROGRAM_CHECKS
GROUPS = {
    "quick": [*QUICK_CHECKS, *CLIENT_CHECKS],
    "matrix": list(MATRIX_CHECKS),
    "programs": list(PROGRAM_CHECKS),
    "figures": list(FIGURES),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the figures' sizes and rates (default: 1)")
    describe_checks(parser, GROUPS)


def run_checks(args: argparse.Namespace, names: list[str]) -> Iterator[bool]:
    with open_lab(args.isthmus, args.directory / "checks") as lab:
        site = Site(lab)
        for name in names:
            yield run_check(name, CHECKS[name], site)


def run_client_checks(
    args: argparse.Namespace, group: str, names: list[str], transports: list[Transport], body_bytes: int
) -> Iterator[bool]:
    with open_lab(args.isthmus, args.directory / group) as lab, contextlib.ExitStack() as resources:
        deployment = Deployment(lab, resources, transports, body_bytes)
        for name in names:
            with deployment.isolate_check():
                yield run_check(name, (CLIENT_CHECKS | MATRIX_CHECKS)[name], deployment)


def run_figure(args: argparse.Namespace, name: str) -> bool:
    print(f"\n| {name} | result | bar | |\n|---|---|---|---|", flush=True)
    is_met = True
    try:
        with open_lab(args.isthmus, args.directory / name) as lab:
            for row in FIGURES[name][0](lab, args.scale):
                verdict = ("met" if row.is_met else "**missed**") if row.bar else ""
                print(f"| {row.figure} | {row.result} | {row.bar} | {verdict} |", flush=True)
                is_met &= row.is_met
    except Exception as error:
        print(f"FAILED {name}: {type(error).__name__}: {error}", flush=True)
        return False
    return is_met


def run(args: argparse.Namespace) -> int:
    names = select_checks(args.only or "quick", GROUPS)
    tables = (CHECKS, CLIENT_CHECKS, MATRIX_CHECKS, FIGURES)
    checks, clients, matrix, figures = ([name for name in names if name in table] for table in tables)
    tools = {tool for name in figures for tool in FIGURES[name][1]} | (PROGRAM_CHECKS.keys() & checks)
    tools |= {"chromium", "envoy"} if clients or matrix else set()
    require_tools("mount", "curl", "openssl", *sorted(tools))
    define_hosts(args.directory)
    results = list(run_checks(args, checks)) if checks else []
    results += run_client_checks(args, "clients", clients, QUICK_TRANSPORTS, 2_000_000) if clients else []
    results += run_client_checks(args, "matrix", matrix, ALL_TRANSPORTS, 20_000_000) if matrix else []
    results += [run_figure(args, name) for name in figures]
    if not args.only:
        print(f"not run without --only: matrix, {', '.join([*PROGRAM_CHECKS, *FIGURES])}")
    print(f"\nedge: {results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1
