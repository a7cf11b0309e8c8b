"""Tests that upgrading, reconfiguring and stopping a daemon refuses no connection and loses no request."""

import argparse
from functools import partial

from differential.checks import Groups, add_check_arguments, run_checks
from differential.edge.lab import define_hosts
from differential.restarts import last_good, logs, processes, state, systemd, under_load
from differential.restarts.site import Site


def build_groups(upgrades: int) -> Groups[Site]:
    return {
        "default": {
            "upgrades": partial(under_load.check_upgrades, count=upgrades),
            "stops": under_load.check_stops,
            "late-request": under_load.check_late_request,
            "application-pool": processes.check_application_with_pool,
            "full-log": logs.check_full_disk,
            "stalled-log": logs.check_stalled_reader,
            "moved-registry": state.check_moved_registry,
            "maintenance": state.check_maintenance,
            "failures": processes.check_failures,
            "reconfiguration": state.check_reconfiguration,
            "slow-disk": last_good.check_slow_disk,
            "just-loaded-service": last_good.check_just_loaded_service,
            "drain": state.check_drain,
            "haproxy": partial(under_load.check_haproxy, count=upgrades),
        },
        "more": {
            "application": processes.check_application,
            "stop-after-upgrades": under_load.check_stop_after_upgrades,
            "local-apis": state.check_local_apis,
            "kill": processes.check_kill,
        },
        "timeouts": {
            "never-ready": processes.check_never_ready,
            "hang": processes.check_hang,
            "hung-registry": processes.check_hung_registry,
            "hung-disk": last_good.check_hung_disk,
            "unsaved-policy": last_good.check_unsaved_policy,
            "damaged-certificate": last_good.check_damaged_certificate,
            "unreachable-issuer": last_good.check_unreachable_issuer,
        },
        "systemd": {"units": systemd.check_units},
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--upgrades", type=int, default=2, help="upgrades of each daemon (default: %(default)s)")
    add_check_arguments(parser, build_groups(0))


def run(args: argparse.Namespace) -> int:
    define_hosts(args.directory)
    return run_checks(args, build_groups(args.upgrades), Site)
