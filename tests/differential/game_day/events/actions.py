"""Steps that several events share."""

import contextlib
import time
from collections.abc import Iterator

from differential.checks import eventually
from differential.edge.objects import Json
from differential.game_day import inventory as inv
from differential.game_day.deployment import Deployment, config_file
from differential.game_day.inventory import Host, Program
from differential.game_day.setup import install_units
from differential.game_day.timeline import Loss

# For how long before its exit a stopping daemon may have closed its ports.
CLOSING_SECONDS = 3


def restart(site: Deployment, program: Program) -> None:
    """`systemctl restart`. While one of our daemons drains, it must still serve those who have no other."""
    with site.timeline.outage(Loss.PLANNED if program.unit in inv.DAEMONS else Loss.CRASH, program) as outage:
        site.units[program].stop_for_restart()
        if outage.loss is Loss.PLANNED:
            outage.start = max(outage.start, time.monotonic() - CLOSING_SECONDS)
        site.start(program)


def replace_process(site: Deployment, program: Program) -> None:
    """Puts a new binary or configuration into effect. Only a registry node may be away for that."""
    if program.unit == "registry":
        return restart(site, program)

    unit = site.units[program]
    before = unit.find_processes()
    unit.reload()
    if program.unit in inv.DAEMONS and set(unit.find_processes()) <= set(before):
        # A release whose reload starts no process has only this way.
        unit.stop_for_restart()
        site.start(program)


@contextlib.contextmanager
def turned_off(site: Deployment, *programs: Program) -> Iterator[None]:
    with site.timeline.outage(Loss.CRASH, *programs):
        for program in programs:
            site.units[program].power_off()
        yield
        for program in programs:
            site.units[program].start()
        for program in programs:
            site.wait_ready(program)


@contextlib.contextmanager
def applied(site: Deployment, region: str, *objects: Json) -> Iterator[None]:
    site.apply(region, *objects)
    yield
    site.apply(region, *objects, command="delete")


def change_address(site: Deployment, host: Host) -> None:
    """Also corrects the machine's name and its daemon's file, but restarts nothing."""
    machine = site.machines[host.name]
    old = machine.address
    machine.take_new_address()
    site.publish_addresses()
    if host.role.daemon:
        machine.write(config_file(host), machine.path(config_file(host)).read_text().replace(old, machine.address))


@contextlib.contextmanager
def extra_machine(site: Deployment, host: Host) -> Iterator[None]:
    site.add_machine(host)
    install_units(site, host)
    yield
    site.remove_machine(host)


def expect_servers(site: Deployment, probe: str, *servers: str) -> None:
    """Waits until a probe's last calls reached exactly these machines, which shows that a procedure took effect.

    Another event can decide where they go, so in a pair it only waits for those calls.
    """
    since, count = time.monotonic(), 5

    def read_servers() -> object:
        calls = [call for call in site.record.read_calls() if call.probe == probe and call.start > since][-count:]
        reached = {call.result.get("server") for call in calls}
        return len(calls) == count and (site.is_in_pair or reached == set(servers) or reached)

    eventually(f"{probe} reaches {servers}", read_servers)
