"""Tests failover and drills against standbys that refuse, requests that crash and proxies that are starved."""

import argparse
from functools import partial

from differential.checks import Groups, add_check_arguments, run_checks
from differential.failover import deployments, drills, edge, reports, routing, starvation, tcp
from differential.failover.site import Site
from differential.mesh import require_tools

GROUPS: Groups[Site] = {
    "default": {
        "command": drills.check_command,
        "promotion": drills.check_promotion,
        "ingress": edge.check_ingress_drill,
        "egress": edge.check_egress_drill,
        "hung-gateway": routing.check_hung_gateway,
        "tcp-unanswered": tcp.check_unanswered_connections,
        "tcp-hangs": partial(tcp.check_hanging_home, has_session=False),
        "tcp-sessions": partial(tcp.check_hanging_home, has_session=True),
        "tcp-overload": tcp.check_overloaded_home,
        "firewall": reports.check_firewall_behind_gateway,
        "dead-standby": reports.check_dead_standby,
        "proof": partial(drills.check_proof, status=404),
        "members": drills.check_members,
        "usual-404": drills.check_usual_404,
        "standby-404": partial(routing.check_refusing_standby, by_policy=False),
        "standby-denies": partial(routing.check_refusing_standby, by_policy=True),
        "starved": routing.check_starved_sidecar,
        "paused-handshakes": starvation.check_paused_handshakes,
        "evidence-off": partial(routing.check_evidence_switched_off, errors=False, latency=False, capacity=False),
        "evidence-ignored": partial(routing.check_evidence_switched_off, mode="ignore"),
        "report-only": partial(routing.check_evidence_switched_off, mode="report"),
        "shared-address": drills.check_shared_gateway_address,
        "load-balancer": reports.check_broken_load_balancer,
        "figures": reports.check_compared_figures,
        "canary-404": reports.check_canary_with_404,
        "crash-one": partial(routing.check_crashing_request, at_home=1),
        "crash-keep-alive": partial(routing.check_crashing_request, at_home=1, earlier_requests=3),
        "crash-three": partial(routing.check_crashing_request, at_home=3),
    },
    "more": {
        "idle-service": drills.check_idle_service,
        "fault": drills.check_fault_without_standby,
        "proof-302": partial(drills.check_proof, status=302),
    },
    "starvation": {
        **{f"starved-pair-{it}": partial(starvation.check_starved_pair, gateways=it) for it in (1, 2)},
        "starved-node": starvation.check_starved_node,
    },
    "deployments": {f"deployment-{it}": partial(deployments.check_deployment, seed=it) for it in range(30)},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    require_tools("curl", "haproxy", "nft")
    return run_checks(args, GROUPS, Site)
