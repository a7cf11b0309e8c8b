"""Machines that are off or asleep while time passes, and clocks that jump."""

import json
import shutil
import signal
import time
from collections.abc import Sequence

from differential.checks import call, eventually, expect
from differential.edge.objects import build_object
from differential.mesh import Daemon, Service
from differential.recovery.fleet import DAY, HOUR, Fleet, data_dir
from differential.restarts.clients import Entry
from differential.servers import BackgroundServer, HttpHandler

# Every process compares its certificate with its clock at least every 5 s.
NOTICE_SECONDS = 7


def expect_recovery(fleet: Fleet, when: str) -> None:
    fleet.expect_renewed(when, *fleet.daemons)
    fleet.expect_service(when)


def pass_time_without(fleet: Fleet, seconds: int, *machines: Daemon) -> None:
    when = f"day {fleet.offset // DAY}, {[it.name for it in machines]} off for {seconds // HOUR} h"
    fleet.turn_off(*machines)
    fleet.advance(seconds)
    if fleet.nodes[0] not in machines:
        fleet.expect_renewed(when, *(it for it in fleet.daemons if it not in machines))
    fleet.turn_on(*machines)
    expect_recovery(fleet, when)


def check_off(fleet: Fleet, nodes: int, periods: Sequence[int]) -> None:
    fleet.start(nodes)
    for seconds in periods:
        pass_time_without(fleet, seconds, *fleet.agents, *fleet.nodes[2:])
        pass_time_without(fleet, seconds, *fleet.daemons)


def check_asleep(fleet: Fleet) -> None:
    fleet.start(3)
    sleepers = [*fleet.agents, fleet.nodes[2]]
    for seconds in (2 * HOUR, 14 * DAY):
        # Alone, because the registry keeps the leases if all machines fall silent together.
        fleet.pay.process.send_signal(signal.SIGSTOP)
        eventually("endpoints after the lease ended", lambda: fleet.query("eu", "status")["endpoints"], 0)
        for machine in sleepers:
            machine.process.send_signal(signal.SIGSTOP)
        fleet.advance(seconds)
        time.sleep(NOTICE_SECONDS)
        fleet.expect_renewed("while the others sleep", *fleet.nodes[:2])
        for machine in sleepers:
            machine.process.send_signal(signal.SIGCONT)
        expect_recovery(fleet, f"asleep for {seconds // HOUR} h")


def check_all_clocks(fleet: Fleet, nodes: int, jumps: Sequence[int]) -> None:
    fleet.start(nodes)
    for seconds in jumps:
        fleet.advance(seconds)
        expect_recovery(fleet, f"all clocks jumped by {seconds // HOUR} h")


def check_one_clock(fleet: Fleet, nodes: int) -> None:
    """A machine may fail while its clock is wrong. At 300 days, the issuing certificate seems due for renewal."""
    fleet.start(nodes)
    for machine in fleet.nodes[:2] if nodes > 1 else (fleet.nodes[0], fleet.pay, fleet.gateway):
        for error in (2 * HOUR, -2 * HOUR, 300 * DAY):
            when = f"the clock of {machine.name} was wrong by {error // HOUR} h"
            fleet.set_clock(machine.name, error)
            time.sleep(NOTICE_SECONDS)
            fleet.set_clock(machine.name, 0)
            expect_recovery(fleet, when)
            # Open connections would hide a certificate that no handshake accepts.
            fleet.turn_off(fleet.web)
            fleet.turn_on(fleet.web)
            fleet.expect_service(when)


def check_leases_under_wrong_clock(fleet: Fleet) -> None:
    """The machines' connections reach their maximum age, and they cannot open new ones."""
    fleet.start(registry_toml='[limits]\nconnection_age = "5s"')
    node = fleet.nodes[0]
    fleet.set_clock(node.name, 2 * DAY)
    time.sleep(30)
    fleet.set_clock(node.name, 0)
    expect_recovery(fleet, "the clock is right again")
    lapses = [line for line in node.log.read_text().splitlines() if "lease lapsed" in line]
    expect("the leases were kept", {"true" in line.partition("held_back")[2] for line in lapses}, {True})

    # A held lease waits for its agent, which can get new rules before it has attached again.
    eventually("unverified endpoints", lambda: fleet.query("eu", "status")["unverified_endpoints"], 0)
    fleet.pay.process.kill()
    eventually("endpoints of a dead machine", lambda: fleet.query("eu", "status")["endpoints"], 0)


def check_slow_replica(fleet: Fleet) -> None:
    """It rejects the client's certificate after the client has sent its request, which then goes to the other."""
    fleet.start_region("eu")
    services = [Service("cart", 80, BackgroundServer(HttpHandler).port)]
    slow, _ = (fleet.add_machine(name, services=services) for name in ("cart-1", "cart-2"))
    fleet.set_clock(slow.name, -2 * HOUR)
    entry = Entry(fleet.add_machine("web").outbound, "http://cart.shop")
    for _ in range(40):
        entry.post_once()
    eventually("the replica was tried", lambda: "sa/web is not valid yet" in slow.log.read_text())


def check_fast_registry(fleet: Fleet) -> None:
    """Its new certificates are not valid yet for the machines, so these keep the old ones meanwhile."""
    fleet.start()
    fleet.offset += 2 * HOUR
    fleet.set_clock(fleet.nodes[0].name, 120)
    time.sleep(NOTICE_SECONDS)
    for name in ("operator", *(it.name for it in fleet.agents)):
        fleet.set_clock(name, 0)

    def has_renewed() -> bool:
        assert fleet.has_valid_certificate(data_dir(fleet.pay) / "identity")
        return "certificate renewed" in fleet.pay.log.read_text()

    eventually("pay has renewed its certificate", has_renewed)
    time.sleep(NOTICE_SECONDS)
    assert has_renewed()


def check_years_wrong(fleet: Fleet, nodes: int) -> None:
    """The CA, a token and a temporary policy outlast a clock that is wrong for 30 s, also across a restart."""

    def read_authority() -> object:
        status = fleet.query("eu", "ca", "status")
        return [status[key] for key in ("stage", "anchors", "issuing_ends_ms")]

    fleet.start(nodes)
    authority = read_authority()
    token = fleet.cli("eu", "token", "--namespace", "shop", "--service-account", "web")
    deny = {"action": "DENY", "rules": [{"to": [{"operation": {"paths": ["/admin"]}}]}]}
    policy = build_object("security.istio.io/v1", "AuthorizationPolicy", "temporary", deny)
    fleet.cli("eu", "apply", "--for", "2h", "-f", "-", stdin=json.dumps(policy))

    for years in (11, 5, -11):
        node, when = fleet.nodes[0], f"the clock was wrong by {years} years"
        fleet.set_clock(node.name, years * 365 * DAY)
        time.sleep(30 - NOTICE_SECONDS)
        if years != 11:
            fleet.restart(node)
        time.sleep(NOTICE_SECONDS)
        fleet.set_clock(node.name, 0)
        expect_recovery(fleet, when)
        expect(f"{when}: the CA", read_authority(), authority)
        expect(f"{when}: the policy exists", "temporary" in fleet.cli("eu", "get", "authorizationpolicy"), True)

    fleet.turn_off(fleet.web)
    shutil.rmtree(data_dir(fleet.web))
    fleet.web.config.with_suffix(".token").write_text(token)
    fleet.turn_on(fleet.web)
    fleet.expect_service("with the earlier token")


def check_clock_reset(fleet: Fleet) -> None:
    """A machine with a dead battery starts years in the past, until NTP corrects it."""
    fleet.start()
    issuing = fleet.query("eu", "ca", "status")["issuing_ends_ms"]
    for machine in (fleet.pay, fleet.nodes[0]):
        fleet.turn_off(machine)
        fleet.set_clock(machine.name, -9000 * DAY)
        fleet.turn_on(machine)
        time.sleep(NOTICE_SECONDS)
        fleet.set_clock(machine.name, 0)
        expect_recovery(fleet, f"{machine.name} started in the past")
    expect("the issuing certificate's end", fleet.query("eu", "ca", "status")["issuing_ends_ms"], issuing)


def check_peer_off(fleet: Fleet) -> None:
    fleet.start()
    us = fleet.start_region("us")
    fleet.peer("eu", "us")
    client = fleet.start_proxy("us", "web", "shop")
    machines = [us.registry, us.gateway, fleet.daemons[-1]]
    eventually("a call from the peer", lambda: call(client, "http://pay.shop/"), (200, "pay"))
    pass_time_without(fleet, 14 * DAY, *machines)
    eventually("a call after the holiday", lambda: call(client, "http://pay.shop/"), (200, "pay"))
    eventually("the peer is connected", lambda: "connected" in fleet.cli("us", "peer", "list").split())


def miss_rotation(fleet: Fleet) -> None:
    def read_stage() -> object:
        return fleet.query("eu", "ca", "status")["stage"]

    fleet.turn_off(fleet.pay, fleet.gateway)
    fleet.cli("eu", "ca", "rotate")
    eventually("the rotation's stage", read_stage, "published")
    time.sleep(NOTICE_SECONDS)
    fleet.advance(HOUR // 2)
    eventually("the rotation's stage", read_stage, "signing")
    pass_time_without(fleet, 14 * DAY, fleet.pay, fleet.gateway)


def check_missed_rotation(fleet: Fleet) -> None:
    fleet.start()
    miss_rotation(fleet)


def check_year(fleet: Fleet) -> None:
    fleet.start(3)
    first = fleet.query("eu", "ca", "status")
    for fortnight in range(27):
        if fortnight == 20:
            renewed = fleet.query("eu", "ca", "status")["issuing_ends_ms"] > first["issuing_ends_ms"]
            expect("the issuing certificate was renewed", renewed, True)
            miss_rotation(fleet)
        else:
            pass_time_without(fleet, 14 * DAY, fleet.agents[fortnight % 3], *fleet.nodes[fortnight % 4 :][:1])
    eventually("roots after the rotation", lambda: fleet.query("eu", "ca", "status")["anchors"], 1)
    fleet.add_machine("new")
