"""Seeded kills and partitions under pooled writers in three regions, with the guide's database."""

import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from differential.checks import expect
from differential.game_day.deployment import in_parallel
from differential.game_day.inventory import NETWORKS, REGIONS
from differential.game_day.machine import send_signal
from differential.region_switch import postgres
from differential.region_switch.site import Client, Site, print_figure
from differential.region_switch.switchovers import start_writers

# Below and above Patroni's `ttl`.
SHORT_SECONDS, LONG_SECONDS = 3, 25


@contextmanager
def killed(site: Site, machine: str, name: str) -> Iterator[None]:
    site.units[machine, name].power_off()
    yield
    site.units[machine, name].start()


@contextmanager
def frozen(site: Site, region: str) -> Iterator[None]:
    """The old primary wakes up without knowing that it has been replaced."""
    pids = site.machines[f"{region}-db"].find_processes()
    send_signal(pids, signal.SIGSTOP)
    yield
    send_signal(pids, signal.SIGCONT)


def cut_link(site: Site, region: str) -> AbstractContextManager[object]:
    ends = [f"{NETWORKS[it]}.0/24" for it in (region, REGIONS[REGIONS.index(region) - 1])]
    return site.router.drop([f"ip saddr {a} ip daddr {b}" for a, b in (ends, ends[::-1])])


FAULTS: dict[str, Callable[[Site, str], AbstractContextManager[object]]] = {
    "kill the database": lambda site, region: killed(site, f"{region}-db", "patroni"),
    "kill its proxy": lambda site, region: killed(site, f"{region}-db", "isthmus-proxy"),
    "kill the gateway": lambda site, region: killed(site, f"{region}-gateway", "isthmus-gateway"),
    "power off its machine": lambda site, region: site.powered_off(f"{region}-db"),
    "freeze its machine": frozen,
    "cut off the region": Site.cut_off,
    "cut one link": cut_link,
}


def check_faults(site: Site, rounds: int, seed: int) -> None:
    site.start_regions("etcd", "db", "web")
    postgres.start_database(site)
    writers, generator, first = start_writers(site, "postgres", 5432), random.Random(seed), time.time()
    names: list[str] = []
    for number in range(1, rounds + 1):
        names = names or generator.sample(list(FAULTS), len(FAULTS))
        name, seconds = names.pop(), generator.choice([SHORT_SECONDS, LONG_SECONDS, LONG_SECONDS])
        old, start = postgres.wait_for_standbys(site), time.time()
        region = REGIONS[REGIONS.index(old) - generator.choice([0, 0, 0, 0, 1])]
        print(f"       fault {number}: {name} in {region} for {seconds} s; the primary is in {old}", flush=True)
        with FAULTS[name](site, region):
            time.sleep(seconds)
        new = postgres.wait_for_standbys(site)
        in_parallel(Client.wait_until_served, writers)
        for standby in set(REGIONS) - {new}:
            sessions = postgres.run_sql(site, standby, "SELECT pid FROM pg_stat_activity WHERE usename = 'shop'")
            expect(f"clients on the standby in {standby}", sessions, [])
        pauses = ", ".join(f"{it.name[:2]} {it.measure_pause(start):.1f} s" for it in writers)
        print_figure(f"  the primary is in {new}; pauses: {pauses}")
    refused = sum("RefusedWrite" in call.error for writer in writers for call in writer.read_calls(first))
    print_figure(f"{refused} writes reached a standby")
    postgres.check_no_write_lost(site, writers)
