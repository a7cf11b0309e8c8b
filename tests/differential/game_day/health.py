"""Waits for the deployment to recover, and compares `isthmus doctor` with what the clients got."""

import time
from collections.abc import Callable, Iterable, Iterator

from differential.game_day import inventory as inv
from differential.game_day.deployment import Deployment
from differential.game_day.inventory import HOSTS, find_hosts
from differential.game_day.judge import Violation, find_failing, find_unwell
from differential.game_day.known_gaps import find_gap
from differential.mesh import SETUP_TIMEOUT_SECONDS, SetupError

# `doctor` judges a service by its last 10 s, which proxies report every few seconds.
DIAGNOSIS_SECONDS = 14
# A new deployment is quicker than waiting out a known gap.
KNOWN_GAP_SECONDS = 30


class RecoveryError(Exception):
    def __init__(self, rule: str, seconds: float, problems: list[str]) -> None:
        self.violation = Violation(rule, f"after {seconds:.0f} s, {'; '.join(problems)}")
        super().__init__(str(self.violation))


def wait_until_none(site: Deployment, rule: str, find_problems: Callable[[], Iterable[str]], pause: float = 2) -> None:
    start = time.monotonic()
    while True:
        try:
            problems = list(find_problems())
        except SetupError as error:
            problems = [str(error)]
        if not problems:
            return

        site.log(f"waiting: {problems}")
        waited = time.monotonic() - start
        failure = RecoveryError(rule, waited, problems)
        if waited > (KNOWN_GAP_SECONDS if find_gap(site.case, str(failure)) else SETUP_TIMEOUT_SECONDS):
            raise failure
        time.sleep(pause)


def ask_doctor(site: Deployment, region: str) -> list[str]:
    """A region's warnings and faults. It is right to report the calls that are denied on purpose."""
    return [
        f"{region} reports {it['name']}: {it['seen']}"
        for it in site.query(region, "doctor")["findings"]
        if it["level"] in ("warning", "fault") and not it["seen"].startswith(inv.FORBIDDEN_SERVICE)
    ]


def wait_until_quiet(site: Deployment) -> None:
    noisy = list(inv.REGIONS)

    def ask_noisy_regions() -> list[str]:
        findings = {region: ask_doctor(site, region) for region in noisy}
        noisy[:] = filter(findings.get, findings)
        return [line for lines in findings.values() for line in lines]

    wait_until_none(site, "doctor-noisy", ask_noisy_regions, pause=3)


def check_diagnosis(site: Deployment) -> Iterator[Violation]:
    def find_failing_probes() -> list[str]:
        return find_failing(site.record.read_calls(), time.monotonic() - DIAGNOSIS_SECONDS)

    # `doctor` cannot see the internet.
    outside = {host.name for host in HOSTS.values() if host.region == inv.INTERNET}
    if any(outside.intersection(part) for part in site.timeline.find_broken(time.monotonic())):
        return

    for _ in range(3):
        if not (failing := find_failing_probes()) or any(ask_doctor(site, it) for it in inv.REGIONS):
            return
        time.sleep(2)
    yield Violation("doctor-silent", f"no finding in any region while these fail: {', '.join(failing)}")


def find_missing(site: Deployment, hosts: Iterable[str]) -> Iterator[str]:
    """A replica that does not return is no problem for the clients, until the next event."""
    yield from (f"{program} is not running" for program, unit in site.units.items() if not unit.is_active)
    for host in (HOSTS[name] for name in hosts):
        yield from (f"{program} is not ready" for program in host.processes if not site.is_ready(program))
        for service in host.role.services[-1:]:
            rows = [line.split() for line in site.cli(host.region, f"endpoints {service}").splitlines()]
            if not any("ready" in row and site.machines[host.name].address in str(row) for row in rows):
                yield f"{host.name} is not a ready endpoint of {service}"


def find_lost_orders(site: Deployment, orders: set[str]) -> Iterator[str]:
    for host in find_hosts(inv.PRIMARY) + find_hosts(inv.STANDBY):
        if lost := orders.difference(site.sql(host, "SELECT id FROM orders")):
            yield f"{host.name} lacks {len(lost)} acknowledged orders"


def wait_for_changes(site: Deployment) -> None:
    """Waits until a new policy is in effect, and all clients are well."""
    wait_until_none(site, "recovery", lambda: site.forbid_new_path(inv.REGIONS))
    since = time.monotonic()
    wait_until_none(site, "recovery", lambda: find_unwell(site.record.read_calls(), since, time.monotonic()), pause=0.3)
    site.timeline.settle()


def wait_for_recovery(site: Deployment, hosts: Iterable[str]) -> None:
    """Nobody repairs anything here."""
    wait_until_none(site, "recovery", lambda: find_missing(site, hosts), pause=1)
    wait_for_changes(site)

    orders = {call.result["order"] for call in site.record.read_calls() if "order" in call.result}
    wait_until_none(site, "lost", lambda: find_lost_orders(site, orders))
    wait_until_quiet(site)
