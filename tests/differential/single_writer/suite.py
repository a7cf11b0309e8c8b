"""Tests what clients and operators see of a primary and its standby when roles change and parts fail."""

import argparse
import time
from functools import partial
from pathlib import Path

from differential.checks import (
    Groups,
    add_check_arguments,
    eventually,
    expect,
    expect_refusal,
    list_findings,
    run_checks,
)
from differential.mesh import format_toml, run_program
from differential.single_writer.site import DB, LABEL, MEMBER, Database, Session, Site, frozen, write


def check_failing_endpoint(site: Site) -> None:
    """Without the label. While the primary fails its check, nobody gets connections, with or without the registry."""
    site.start(labels={})
    site.eu.is_primary = False
    site.expect_writer("closed")
    site.eu.is_primary = True
    site.expect_writer("eu")
    with frozen(site.regions["eu"].registry):
        site.eu.is_primary = False
        site.expect_writer("closed")
    expect("writes to the standby", site.us.writes, [])
    assert "gets no new connections" in site.eu.proxy.log.read_text()


def check_own_health(site: Site) -> None:
    """The standby's other service stays ready."""
    site.start(labels={})
    endpoints = site.query("us", "why", "member.shop")["candidates"]
    expect("the member", [it["reason"] for it in endpoints], ["ready"])
    expect("the member's response", write(site.clients[1], MEMBER), "us")


def check_maintenance(site: Site) -> None:
    site.start()
    sessions = [Session(client) for client in site.clients]
    expect("before", [it.write() for it in sessions], ["eu", "eu"])
    site.cli("eu", "endpoints", "maintenance", "eu-db")
    expect("idle sessions", [it.read() for it in sessions], ["closed", "closed"])
    site.us.is_primary = True
    site.expect_writer("us")


def check_waiting(site: Site) -> None:
    """A write that begins between demotion and promotion arrives once. Without a promotion, the wait ends."""
    site.start()
    site.eu.is_primary = False
    site.eu.wait_for_failed_checks()
    expect("without a promotion", write(site.clients[0]), "closed")
    health = site.why("us")["health"][0]
    expect("health", (health["state"], {it["mitigation"] for it in health["problems"]}), ("failing", {""}))
    sessions = [Session(client) for client in site.clients]
    for number, session in enumerate(sessions):
        session.sendall(b"early %d\n" % number)
    site.eu.wait_for_failed_checks()
    site.us.is_primary = True
    expect("responses", [it.read() for it in sessions], ["us", "us"])
    early = [sorted(row for row in it.writes if "early" in row) for it in (site.eu, site.us)]
    expect("early writes", early, [[], ["early 0", "early 1"]])


def check_unconfirmed_connection(site: Site) -> None:
    """The switchover happens while the old primary's proxy has neither accepted nor refused a connection."""
    site.start()
    site.cli("eu", *"drill fault db.shop --delay 20s --no-guards --force --detach --for 60s".split())
    site.us.wait_for_failed_checks()
    session = Session(site.clients[1])
    session.sendall(b"early\n")
    site.us.wait_for_failed_checks()
    site.eu.is_primary, site.us.is_primary = False, True
    expect("the response", (session.read(), "early" in site.eu.writes), ("us", False))


def check_http(site: Site) -> None:
    """A request waits for a promotion. Clients follow the next one although the old primary's registry is down."""
    for region in ("eu", "us"):
        site.start_region(region)
    site.peer("eu", "us")
    eu, us = (site.add_database(region, False, LABEL, protocol="http") for region in site.regions)
    client = site.start_proxy("us", "web", "shop", upstreams=[DB])
    eventually("both endpoints", lambda: len(site.why("us")["candidates"]), 2)
    session, request = Session(client), "GET / HTTP/1.1\r\nhost: db.shop\r\n\r"
    session.sendall(f"{request}\n".encode())
    eu.wait_for_failed_checks()
    eu.is_primary = True
    expect("the status", session.read().split()[1], "200")
    with frozen(site.regions["eu"].registry):
        eu.is_primary = False
        eu.wait_for_failed_checks()
        us.is_primary = True
        eventually("the next status", lambda: Session(client).write(request).split()[1:2], ["200"])


def check_hot_restart(site: Site) -> None:
    """The old process closes the connections that it still holds, without the registry."""
    site.start()
    session = Session(site.clients[0])
    expect("before", session.write(), "eu")
    run_program(site.isthmus, "hot-restart", site.eu.proxy.pid)
    expect("after the restart", session.write(), "eu")
    with frozen(site.regions["eu"].registry):
        site.eu.is_primary = False
        site.eu.wait_for_failed_checks(12)
        expect("after the demotion", session.write(), "closed")


def check_without_registry(site: Site) -> None:
    """Clients still believe in the demoted primary. Its proxy refuses them, and loses none of their bytes."""
    site.start()
    sessions = [Session(client) for client in site.clients]
    expect("before", [it.write() for it in sessions], ["eu", "eu"])
    with frozen(*(region.registry for region in site.regions.values())):
        site.eu.is_primary = False
        expect("idle sessions", [it.read() for it in sessions], ["closed", "closed"])
        late = Session(site.clients[1])
        late.sendall(b"late\n")
        site.eu.wait_for_failed_checks()
        assert "late" not in site.eu.writes
        site.eu.is_primary = True
        expect("the response", (late.read(), site.eu.writes.count("late")), ("eu", 1))


def start_second_writer(site: Site) -> None:
    """The standby restarts as a primary."""
    site.us.stop()
    eventually("the failed check", lambda: "refused" in site.us.proxy.log.read_text())
    site.us = Database("us", is_primary=True, port=site.us.port)
    eventually("doctor's finding", lambda: len(list_findings(site, "multiple-active")), 1)


def check_two_writers(site: Site) -> None:
    """Clients stay with the active endpoint, also during a fault drill, until it is demoted."""
    site.start()
    sessions = [Session(client) for client in site.clients]
    start_second_writer(site)
    report = site.query("eu", *"drill fault db.shop --errors 100 --no-guards --force --for 13s".split())
    expect("a drill that injects nothing", report["outcome"], "INCONCLUSIVE")
    expect("sessions", [it.write() for it in sessions], ["eu", "eu"])
    expect("new connections", [write(client) for client in site.clients], ["eu", "eu"])
    site.eu.is_primary = False
    expect("idle sessions", [it.read() for it in sessions], ["closed", "closed"])
    site.expect_writer("us")


def check_stale_writer(site: Site) -> None:
    """Neither a standby that passes nor a restart of the primary's proxy moves a client."""
    site.start()
    site.us.is_primary = True
    eventually("problems", lambda: site.list_problems("us"), ["multiple-active"])
    time.sleep(32)
    site.expect_writer("eu")
    site.restart(site.eu.proxy)
    site.expect_writer("eu")
    expect("writes to the stale primary", site.us.writes, [])


def check_hanging_command(site: Site) -> None:
    """A check that times out leaves no process."""
    site.start_region("eu")
    pids = site.directory / "pids"
    pids.touch()
    health = {"kind": "exec", "command": ["sh", "-c", f"sleep 600 & echo $! >>{pids}; wait"]}
    service = {"name": "db", "port": 1, "app": "127.0.0.1:1", "health": health}
    site.start_proxy("eu", "db", "shop", extra_toml=f"service = [{format_toml(service)}]")
    eventually("checks", lambda: len(pids.read_text().split()) >= 2)
    first = Path(f"/proc/{pids.read_text().split()[0]}/cmdline")
    eventually("the first check has ended", lambda: not (first.exists() and first.read_text()))


def check_dark_region(site: Site, has_standby_restarted: bool) -> None:
    """`us` keeps the last state of `eu`, whose primary returns as it was."""
    site.start()
    client, eu = site.clients[1], site.regions["eu"]
    pooled = Session(client)
    expect("before", pooled.write(), "eu")
    with frozen(eu.registry, eu.gateway, site.eu.proxy):
        if has_standby_restarted:
            site.us.stop()
            eventually("the failed check", lambda: "refused" in site.us.proxy.log.read_text())
            site.us = Database("us", is_primary=True, port=site.us.port)
        dialing = Session(client)
        site.us.is_primary, promoted_at = True, time.monotonic()
        expect("the pooled session", pooled.read(), "closed")
        expect("a session that was connecting", dialing.write(), "us")
        print(f"       writes resumed {time.monotonic() - promoted_at:.1f} s after the promotion")
    eventually("problems", lambda: site.list_problems("eu"), ["multiple-active"])
    site.expect_writer("us")
    expect("writers", {write(client) for client in site.clients * 10}, {"us"})


def check_reports(site: Site) -> None:
    """The standby's region is healthy, and an evacuation leaves its clients with the writer."""
    site.start()
    pooled = Session(site.clients[1])
    expect("before", pooled.write(), "eu")
    eventually("states", lambda: [site.why(it)["health"][0]["state"] for it in site.regions], ["healthy"] * 2)
    for region in site.regions:
        expect("roles", [it["reason"] for it in site.why(region)["candidates"]], ["active", "standby"])
        findings = site.query(region, "doctor")["findings"]
        expect("doctor", [it for it in findings if "db.shop" in it["seen"] and it["level"] != "ok"], [])

    def read_load() -> list[tuple[int, bool]]:
        pooled.write("x" * 1000)
        return [(it["connections"], it["bytes_per_second"] > 0) for it in site.query("us", "top", "db.shop")["rows"]]

    eventually("connections and bytes", lambda: (1, True) in read_load())
    for event in ("down", "evacuated"):
        output = site.cli("eu", "what-if", "--region", "eu", "--service", "db.shop", event)
        assert "a standby of db.shop must be promoted" in output, output
    assert "promote" not in site.cli("us", "what-if", "--region", "us", "--service", "db.shop", "down")
    assert "until a standby is promoted" in site.try_cli("eu", "evacuate", "eu", "--reason", "test", "--force").stderr
    eventually("problems", lambda: site.list_problems("us"), ["evacuated"])
    expect("during the evacuation", [pooled.write(), write(site.clients[0])], ["eu", "eu"])
    site.cli("us", "unexport", "db.shop")
    eventually("doctor", lambda: "isthmus export db.shop --to eu" in site.try_cli("us", "doctor").stdout)


def check_configuration(site: Site) -> None:
    site.start_region("eu")
    for name, problem in (("typo", "not the name of a [[service]]"), ("member", "passes on a standby too")):
        expect_refusal(partial(site.add_database, "eu", True, dict.fromkeys(LABEL, name)), problem)
    only_port = '[[service]]\nname = "db"\nport = 1\napp = "127.0.0.1:1"\nhealth = { port = 2 }'
    expect_refusal(lambda: site.start_proxy("eu", "db", "shop", labels=LABEL, extra_toml=only_port), "on a standby too")
    headless = f"{only_port}\nheadless = true"
    expect_refusal(lambda: site.start_proxy("eu", "db", "shop", labels=LABEL, extra_toml=headless), "is headless")
    manager = Database("manager", is_primary=True)
    site.add_database("eu", False, LABEL, health=f", port = {manager.port}")
    eventually("a check on another port", lambda: [it["reason"] for it in site.why("eu")["candidates"]], ["active"])
    site.start_region("us")
    secure = site.add_database("us", True, LABEL, health=", tls = true")
    eventually("a check with TLS", lambda: "https://" in secure.proxy.log.read_text())


GROUPS: Groups[Site] = {
    "default": {
        "waiting": check_waiting,
        "reports": check_reports,
        "two-writers": check_two_writers,
        "dark-region": partial(check_dark_region, has_standby_restarted=False),
        "dark-region-restart": partial(check_dark_region, has_standby_restarted=True),
        "failing-endpoint": check_failing_endpoint,
        "unconfirmed-connection": check_unconfirmed_connection,
        "http": check_http,
        "hot-restart": check_hot_restart,
        "own-health": check_own_health,
        "maintenance": check_maintenance,
        "without-registry": check_without_registry,
        "configuration": check_configuration,
        "hanging-command": check_hanging_command,
    },
    # A probe must be answered within 0.7 s, and a proxy must restart within 10 s.
    "idle-machine": {"stale-writer": check_stale_writer},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    return run_checks(args, GROUPS, Site)
