"""Where users go while regions are evacuated, dark or without a quorum."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from differential.checks import eventually, expect, list_findings
from differential.mesh import Daemon, Process, fetch_page, run_program, wait_until
from differential.public_dns.site import INGRESSES, NAME_SERVERS, SECOND_NODE, SHOP, TTL, Site, dig, visit

EU, US = INGRESSES["eu"], INGRESSES["us"]
SERVERS = [*NAME_SERVERS.values(), SECOND_NODE]


@contextmanager
def pause(*daemons: Daemon) -> Iterator[None]:
    """Their connections stay open and silent, as when a region goes dark."""
    try:
        for daemon in daemons:
            daemon.process.send_signal(signal.SIGSTOP)
        yield
    finally:
        for daemon in daemons:
            daemon.process.send_signal(signal.SIGCONT)


def send_users_to(site: Site, region: str) -> None:
    site.set_policy(weights={region: 100})
    for server in SERVERS:
        site.wait_for(server, SHOP, INGRESSES[region])
    eventually("users", lambda: visit(SHOP), INGRESSES[region])


def check_evacuation(site: Site) -> None:
    send_users_to(site, "eu")
    site.cli("eu", "evacuate", "eu", "--reason", "test", "--force")
    # Not `eventually`, which would forgive a failed request.
    visits, deadline = [visit(SHOP)], time.monotonic() + 24 * TTL
    while visits[-20:] != [US] * 20:
        assert time.monotonic() < deadline, "users stay in eu"
        visits.append(visit(SHOP))
    print(f"       none of {len(visits)} requests failed; eu served {visits.count(EU)}")
    for server in SERVERS:
        site.wait_for(server, SHOP, US)
    site.cli("eu", "evacuate", "--undo", "eu")
    send_users_to(site, "eu")


def check_drain_and_drill(site: Site) -> None:
    """Neither the drill's guards nor the prediction object to a service that no client of the mesh calls."""
    send_users_to(site, "eu")
    admin = ["--admin", f"127.0.0.1:{site.ingresses['eu'].admin}"]
    site.cli("eu", "drain", *admin)
    site.wait_for(NAME_SERVERS["us"], SHOP, US)
    site.cli("eu", "drain", "--end", *admin)
    site.wait_for(NAME_SERVERS["us"], SHOP, EU)

    site.cli("eu", "what-if", "--region", "eu", "evacuated")
    command = [site.isthmus, "drill", "evacuate", "--region", "eu", "--for", "10m"]
    with Process(site.directory / "drill.log", *command, env=site.cli_environment("eu")) as drill:
        drill.wait_ready(lambda: all(dig(server, SHOP).data == [US] for server in SERVERS))
        drill.stop(signal.SIGINT)
    site.wait_for(NAME_SERVERS["us"], SHOP, EU)


def check_hot_restart(site: Site) -> None:
    send_users_to(site, "eu")
    log = site.regions["eu"].registry.log
    changes = log.read_text().count("public zone changed")
    for _ in range(3):
        run_program(site.isthmus, "hot-restart", site.ingresses["eu"].pid)
    assert changes > 0
    expect("changes of the zone", log.read_text().count("public zone changed"), changes)


def check_dark_region(site: Site) -> None:
    send_users_to(site, "us")
    with pause(site.regions["us"].registry, site.regions["us"].gateway, site.ingresses["us"]):
        start = time.monotonic()
        wait_until(
            "us is left out", lambda: all(dig(it, SHOP).data == [EU] for it in (NAME_SERVERS["eu"], SECOND_NODE))
        )
        left_out = time.monotonic() - start
        wait_until("users are served", lambda: visit(SHOP) == EU)
        print(
            f"       left out after {left_out:.1f} s, served after {time.monotonic() - start:.1f} s; the TTL is {TTL} s"
        )
        expect("failing name servers", len(list_findings(site, "name-server-failing")), 1)
    send_users_to(site, "us")


def check_last_resort(site: Site) -> None:
    def set_maintenance(region: str, *options: str) -> None:
        site.cli(region, "endpoints", "maintenance", f"{region}-public", *options)

    send_users_to(site, "eu")
    set_maintenance("eu")
    site.wait_for(NAME_SERVERS["eu"], SHOP, US)
    set_maintenance("us")
    site.wait_for(NAME_SERVERS["eu"], SHOP, EU, US)
    expect("findings", len(list_findings(site, "no-healthy-ingress")), 1)
    set_maintenance("us", "--end")
    site.set_policy(allowedRegions=["eu"])
    for server in SERVERS:
        site.wait_for(server, SHOP, EU)
    set_maintenance("eu", "--end")


def check_no_quorum(site: Site) -> None:
    """The node cannot know whether `us` still serves. It also responds after a restart."""
    send_users_to(site, "us")
    registry = site.regions["eu"].registry
    with pause(*site.other_nodes):
        site.wait_for(NAME_SERVERS["eu"], SHOP, EU)
        site.restart(registry)
        site.wait_for(NAME_SERVERS["eu"], SHOP, EU)
        expect("/ready", fetch_page(registry.admin, "/ready")[0], 503)
    send_users_to(site, "us")
