"""Tests which machines come back by themselves after damaged files, time off and clock jumps."""

import argparse
from functools import partial
from pathlib import Path

from differential.checks import Groups, add_check_arguments, run_checks
from differential.mesh import require_tools, run_program
from differential.recovery import clocks, disks, expired, files, lockouts, outages, partitions, restores
from differential.recovery.fleet import DAY, HOUR, Fleet, find_libfaketime

AGENT_SAMPLE = [("identity/svid.pem", "truncated"), ("identity/bundles", "missing"), ("view", "empty")]
NODE_SAMPLE = [("node.json", "empty"), ("raft/log/*.log", "missing")]
CUTS = [("in", "in", "raft"), ("out", "out", "raft"), ("both", "in out", "raft"), ("all", "in out", "raft api")]
GROUPS: Groups[Fleet] = {
    "default": {
        "night-restore": restores.check_night,
        "wrong-clock-leases": clocks.check_leases_under_wrong_clock,
        "slow-replica": clocks.check_slow_replica,
        "verify": restores.check_verify,
        "leader-cut-off": partial(partitions.check_cut_off, leads=True, directions="in out"),
        "night": outages.check_night,
        "failed-saves": outages.check_full_disk,
        "node-sample": partial(files.check_node, nodes=3, cases=NODE_SAMPLE),
        "missed-rotation": clocks.check_missed_rotation,
        "revoked": partial(lockouts.check_revoked, subject="workload eu-pay"),
        "too-late": lockouts.check_too_late,
        "jump": partial(clocks.check_all_clocks, nodes=1, jumps=[2 * DAY, -2 * DAY]),
        "holiday": partial(clocks.check_off, nodes=1, periods=[14 * DAY]),
        "agent-sample": partial(files.check_agents, cases=AGENT_SAMPLE),
        "full-disk": partial(disks.check_full_disk, nodes=1, restarts=2),
        "zeroed-log": partial(disks.check_salvage, damage=disks.zero_end, kept=disks.TENANTS[:2]),
        "expired": expired.check_workload,
    },
    "partitions": {
        **{
            f"{role}-{name}": partial(
                partitions.check_cut_off, leads=role == "leader", directions=ways, listeners=ports
            )
            for role in ("leader", "follower")
            for name, ways, ports in CUTS
        },
        "peer-of-cut-off": partitions.check_peer,
        "paused": partitions.check_paused,
        "replaced-process": partitions.check_replaced_process,
        "no-majority": partitions.check_no_majority,
    },
    "files": {
        "node-files": partial(files.check_node, nodes=3),
        "single-node-files": partial(files.check_node, nodes=1),
        "agent-files": files.check_agents,
        "power-cut": files.check_power_cut,
    },
    "disks": {
        "older-majority": disks.check_older_majority,
        "older-leader": partial(disks.check_older_disk, number=0),
        "older-follower": partial(disks.check_older_disk, number=2),
        "second-copy": disks.check_second_copy,
        "flipped-byte": partial(
            disks.check_salvage, damage=disks.flip_middle_byte, kept=disks.TENANTS[:2] + disks.TENANTS[3:]
        ),
        "full-disk-restarts": partial(disks.check_full_disk, nodes=1, restarts=20),
        "full-disk-of-three": partial(disks.check_full_disk, nodes=3, restarts=2),
        "full-disk-up": disks.check_full_local_region,
    },
    "time": {
        "years-wrong": partial(clocks.check_years_wrong, nodes=1),
        "years-wrong-of-three": partial(clocks.check_years_wrong, nodes=3),
        "fast-registry": clocks.check_fast_registry,
        "year": clocks.check_year,
        "off": partial(clocks.check_off, nodes=3, periods=[2 * HOUR, 64 * HOUR, 14 * DAY]),
        "peer-off": clocks.check_peer_off,
        "clock-reset": clocks.check_clock_reset,
        "asleep": clocks.check_asleep,
        "all-clocks": partial(clocks.check_all_clocks, nodes=3, jumps=[14 * DAY, -2 * HOUR, -13 * DAY, 2 * HOUR]),
        "one-clock": partial(clocks.check_one_clock, nodes=1),
        "one-clock-of-three": partial(clocks.check_one_clock, nodes=3),
    },
    "restores": {
        "copy": partial(restores.check_copy, advertises_original=False),
        "copy-same-config": partial(restores.check_copy, advertises_original=True),
        "rehearsal": restores.check_rehearsal,
        "withdrawn-grant": restores.check_withdrawn_grant,
        "only-node-goes-back": restores.check_only_node_goes_back,
        "clone": partial(restores.check_clone, nodes=1),
        "clone-of-three": partial(restores.check_clone, nodes=3),
        "lost-nodes-return": restores.check_lost_nodes_return,
        "restored-twice": restores.check_restored_twice,
        "readmit": restores.check_readmit,
        "new-address": partial(restores.check_new_address, is_standby=True),
        "new-address-unattended": partial(restores.check_new_address, is_standby=False),
        "one-moved": partial(restores.check_all_moved, nodes=1),
        "all-moved": partial(restores.check_all_moved, nodes=3),
    },
    "lockouts": {
        "turned-off": lockouts.check_turned_off,
        "revoked-account": partial(lockouts.check_revoked, subject="account shop/pay"),
        "restored": lockouts.check_restored,
        "key-lost": lockouts.check_key_lost,
        "operator": expired.check_operator,
    },
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS)
    parser.add_argument("--agents", type=Path, help="another binary for the proxies and gateways")


def run(args: argparse.Namespace) -> int:
    require_tools("curl", "mount", "nft", "openssl")
    Fleet.agent_binary = args.agents
    find_libfaketime()
    # libfaketime names its shared memory by process ID, and leaves it behind when a process is killed.
    run_program("mount", "--types", "tmpfs", "tmpfs", "/dev/shm")
    return run_checks(args, GROUPS, Fleet)
