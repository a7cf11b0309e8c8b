"""Tests that every flow reaches a log collector, and that failed and slow requests have traces."""

import argparse

from differential.checks import Groups, add_check_arguments, run_checks
from differential.telemetry import cpu, logs, traces
from differential.telemetry.site import Site

GROUPS: Groups[Site] = {
    "default": {
        "regions": logs.check_regions,
        "gateways": logs.check_gateways,
        "handshakes": logs.check_handshakes,
        "collector-outages": logs.check_collector_outages,
        "late-spans": traces.check_late_spans,
    },
    "more": {
        "jaeger": traces.check_jaeger,
        "flood": logs.check_flood,
        "shutdown": logs.check_shutdown,
        "meshed-collector": logs.check_meshed_collector,
    },
    "figures": {"cpu": cpu.check_cpu},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    return run_checks(args, GROUPS, Site)
