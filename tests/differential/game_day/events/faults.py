"""Every fault for every process of the inventory, and every way to block each of its ports."""

import contextlib
import os
import signal
import subprocess
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial

from differential.game_day import inventory as inv
from differential.game_day.deployment import Deployment, data_directory
from differential.game_day.events import actions
from differential.game_day.events.event import BRIEF, LASTING, OUTLASTS_LEASES, Event, Steps
from differential.game_day.inventory import HOSTS, Link, Program, find_hosts
from differential.game_day.machine import DISK, DISK_SIZE, send_signal
from differential.game_day.routes import list_links
from differential.game_day.timeline import Loss
from differential.mesh import SetupError, wait_until
from differential.recovery.fleet import DAY, HOUR


def kill(site: Deployment, program: Program) -> Steps:
    """Its unit starts it again."""
    unit = site.units[program]
    with site.timeline.outage(Loss.CRASH, program):
        pid = unit.main_pid
        send_signal(unit.find_processes(), signal.SIGKILL)
        wait_until(f"{program} is started again", lambda: unit.main_pid not in (0, pid))
        site.wait_ready(program)
    yield None


def keep_down(site: Deployment, program: Program) -> Steps:
    with actions.turned_off(site, program):
        yield None


def pause(site: Deployment, program: Program) -> Steps:
    with site.timeline.outage(Loss.SILENCE, program):
        send_signal(pids := site.units[program].find_processes(), signal.SIGSTOP)
        yield None
        send_signal(pids, signal.SIGCONT)


def starve(site: Deployment, program: Program) -> Steps:
    """It runs for a fifth of each second. Nothing has died, so nothing may fail."""
    pids = site.units[program].find_processes()
    # Not in a thread: whenever this interpreter stalled, the program would stay stopped.
    loop = 'while sleep 0.2; do kill -STOP "$@"; sleep 0.8; kill -CONT "$@"; done'
    with subprocess.Popen(["sh", "-c", loop, "sh", *map(str, pids)], stderr=subprocess.DEVNULL) as throttle:
        try:
            yield None
        finally:
            throttle.kill()
            throttle.wait()
            send_signal(pids, signal.SIGCONT)


def restart(site: Deployment, program: Program) -> Steps:
    actions.restart(site, program)
    yield None


def upgrade(site: Deployment, program: Program) -> Steps:
    """To the same release: `just upgrade-test` mixes versions."""
    actions.replace_process(site, program)
    yield None


def fill_disk(site: Deployment, program: Program) -> Steps:
    """A registry node needs its disk for changes. No other daemon needs one while it runs."""
    machine = site.machines[program.host]
    with site.timeline.outage(Loss.PLANNED, *([program] if program.unit == "registry" else [])):
        disk = os.statvfs(machine.path(DISK))
        machine.run("mount", "-o", f"remount,nr_blocks={disk.f_blocks - disk.f_bfree + 256}", DISK)
        machine.run("sh", "-c", f"! head --bytes=64M /dev/zero >{DISK}/filler")
        yield None
        machine.path(f"{DISK}/filler").unlink()
        machine.run("mount", "-o", f"remount,size={DISK_SIZE}", DISK)


def roll_back_disk(site: Deployment, program: Program) -> Steps:
    """The machine boots from a snapshot of its disk, which lacks some changes."""
    host, machine = HOSTS[program.host], site.machines[program.host]
    directory = data_directory(host)
    with contextlib.contextmanager(pause)(site, program):
        machine.run("cp", "--archive", directory, "/run/older")

    # In a pair, the region may accept no changes.
    with contextlib.suppress(SetupError):
        for line in ("export retired.shop --to all --force", "unexport retired.shop") * 2:
            site.cli(host.region, line)

    with actions.turned_off(site, program):
        machine.run("sh", "-ec", f"rm -r {directory}; mv /run/older {directory}")
    yield None


def set_wrong_clock(site: Deployment, program: Program, error: int) -> Steps:
    with site.timeline.outage(Loss.SILENCE, program):
        site.machines[program.host].set_clock(site.clock_offset + error)
        yield None
        site.machines[program.host].set_clock(site.clock_offset)


def give_new_address(site: Deployment, program: Program) -> Steps:
    """It changes under the running process. Later, the operator reloads whatever has the old one in its file."""
    links = [link for link in list_links() if program.host in link]
    with site.timeline.outage(Loss.SILENCE, *links):
        actions.change_address(site, HOSTS[program.host])
        yield None
        actions.replace_process(site, program)
        for source in {link.source for link in links if "haproxy" in HOSTS[link.source].role.units}:
            if site.units[Program(source, "haproxy")].is_active:
                site.units[Program(source, "haproxy")].reload()


SERVERS = (*inv.DAEMONS, "haproxy", "app", "postgres")
# Each fault's steps, how long it lasts, and the units that it applies to.
FAULTS: dict[str, tuple[Callable[..., Steps], float, tuple[str, ...]]] = {
    "kill": (kill, BRIEF, SERVERS),
    "down": (keep_down, LASTING, SERVERS),
    "pause": (pause, LASTING, SERVERS),
    "starve": (starve, LASTING, SERVERS),
    "restart": (restart, BRIEF, SERVERS),
    "upgrade": (upgrade, BRIEF, (*inv.DAEMONS, "haproxy")),
    "new-address": (give_new_address, LASTING, (*inv.DAEMONS, "haproxy")),
    "full-disk": (fill_disk, LASTING, inv.DAEMONS),
    "older-disk": (roll_back_disk, BRIEF, inv.DAEMONS),
    "clock-ahead": (partial(set_wrong_clock, error=2 * DAY), LASTING, inv.DAEMONS),
    "clock-behind": (partial(set_wrong_clock, error=-2 * HOUR), LASTING, inv.DAEMONS),
}

TO_PORT = "iifname {0.source} oifname {0.target} meta l4proto {{ tcp, udp }} th dport {0.port}"
FROM_PORT = "iifname {0.target} oifname {0.source} meta l4proto {{ tcp, udp }} th sport {0.port}"
DIRECTIONS = {"both": [TO_PORT, FROM_PORT], "requests": [TO_PORT], "responses": [FROM_PORT]}


def block(site: Deployment, links: list[Link], direction: str = "both") -> Steps:
    matches = [match.format(link) for link in links for match in DIRECTIONS[direction]]
    with site.timeline.outage(Loss.SILENCE, *links), site.router.drop(matches) as count_dropped:
        yield count_dropped


def describe_role(name: str) -> object:
    """Machines are alike if they run the same, and have a replica equally near."""
    host = HOSTS[name]
    return host.role.units, len(find_hosts(host.role, host.region)) > 1, len(find_hosts(host.role)) > 1


def list_process_faults() -> Iterator[Event]:
    programs = [program for host in HOSTS.values() if host.region != inv.INTERNET for program in host.processes]
    for program in programs:
        for name, (steps, seconds, units) in FAULTS.items():
            if program.unit in units:
                seconds = OUTLASTS_LEASES if program.unit == "registry" and seconds == LASTING else seconds
                likeness = name, program.unit, describe_role(program.host)
                hosts = frozenset([program.host])
                yield Event(f"{name}/{program}", partial(steps, program=program), hosts, seconds, likeness)


def build_block(name: str, links: list[Link], direction: str, likeness: object) -> Event:
    hosts = frozenset(host for link in links for host in link[:2])
    seconds = OUTLASTS_LEASES if links[0].port in (inv.API, inv.RAFT) else LASTING
    return Event(name, partial(block, links=links, direction=direction), hosts, seconds, likeness)


def list_network_faults() -> Iterator[Event]:
    """`block` is between two machines. `firewall` is between one machine and all others."""
    links = [it for it in list_links() if {HOSTS[it.source].region, HOSTS[it.target].region} != {inv.INTERNET}]
    firewalls: dict[tuple[str, int], dict[str, list[Link]]] = defaultdict(lambda: defaultdict(list))
    for link in links:
        firewalls[link.target, link.port]["in"].append(link)
        if HOSTS[link.source].role is not inv.OPERATOR:
            firewalls[link.source, link.port]["out"].append(link)
            for direction in DIRECTIONS:
                likeness = direction, link.port, HOSTS[link.target].role.daemon
                yield build_block(
                    f"block/{link.source}/{link.target}:{link.port}/{direction}", [link], direction, likeness
                )

    for (host, port), sides in sorted(firewalls.items()):
        if len(sides) == 2:
            sides["both"] = sides["in"] + sides["out"]
        for side, group in sides.items():
            if len(group) > 1:
                role = describe_role(host) if side == "in" else HOSTS[host].role.daemon
                yield build_block(f"firewall/{host}:{port}/{side}", group, "both", (side, port, role, "firewall"))
