"""Tests the mesh beside other tenants, slow DNS, meshed providers and unusual clients."""

import argparse
from functools import partial

from differential.checks import Groups, add_check_arguments, run_checks
from differential.mesh import Mesh, require_tools
from differential.neighbors import discovery, evidence, hidden_tenants, jetstream, providers, requests, tenants
from differential.neighbors.resolver import start_resolver

GROUPS: Groups[Mesh] = {
    "default": {
        "drill": evidence.check_drill,
        "objectives": evidence.check_objectives,
        "rollout": evidence.check_rollout,
        "hidden-tenants": hidden_tenants.check_guide,
        "gateway-name": discovery.check_gateway_name,
        "bare-name": discovery.check_bare_name,
        "no-gateway": discovery.check_cluster_without_gateway,
        "unready-members": discovery.check_unready_members,
        "http-provider": partial(providers.check_provider, protocol="http"),
        "grpc-provider": partial(providers.check_provider, protocol="grpc"),
        "collector": providers.check_collector,
        "key-set": providers.check_key_set,
        "reused-name": tenants.check_reused_name,
        "retired-home": tenants.check_retired_home,
        "open-catalog": partial(tenants.check_http_catalog, is_open=True),
        "closed-catalog": partial(tenants.check_http_catalog, is_open=False),
        "cookie": requests.check_sticky_cookie,
        "upgrade": requests.check_upgrade_with_body,
        "sds": requests.check_sds_stream,
    },
    "stores": {"jetstream": jetstream.check_cluster},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    require_tools("curl", "dig", "mount", "nft", "setpriv")
    start_resolver(args.directory)
    return run_checks(args, GROUPS, Mesh)
