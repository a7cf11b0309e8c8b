"""Runs the checks in the mesh of Istio's tasks."""

import argparse

from differential.checks import Groups, describe_checks
from differential.destinations import fallback, hosts, regions
from differential.istio_tasks.site import Site
from differential.istio_tasks.suite import run_in_one_site

GROUPS: Groups[Site] = {
    "default": {
        "route-out": hosts.check_route_out,
        "route-out-limits": hosts.check_route_out_limits,
        "mirror-out": hosts.check_mirror_out,
        "ingress-out": hosts.check_ingress_out,
        "external-rules": hosts.check_external_rules,
        "routed-names": hosts.check_routed_names,
        "foreign-route": hosts.check_foreign_route,
        "wildcard-rule": hosts.check_wildcard_rule,
        "host-like-a-service": hosts.check_host_like_a_service,
        "two-labels": hosts.check_two_labels,
        "undefined-subset": hosts.check_undefined_subset,
        "place-subsets": regions.check_place_subsets,
        "partial-export": regions.check_partial_export,
        "different-rules": regions.check_different_rules,
        "subset-fallback": fallback.check_subset,
        "maintenance-page": fallback.check_maintenance_page,
        "fallback-why": fallback.check_why,
        "fallback-breaker": fallback.check_circuit_breaker,
        "denied-rollout": fallback.check_denied_rollout,
        "flagger": fallback.check_flagger,
    }
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    describe_checks(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    return run_in_one_site(args, GROUPS)
