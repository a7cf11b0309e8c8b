"""Seeded deployments, half with a hidden defect in the standby: a prediction, a drill, and then the real loss."""

import random
from contextlib import ExitStack

from differential.checks import call, expect
from differential.edge.objects import build_object
from differential.failover.site import Site, blocked, list_failed, load, wait_for_more

DEFECTS = ["404", "401", "429", "500", "denied", "firewall", "dead-gateway", "unexported", "dead-application", "idle"]


def add_defect(site: Site, defect: str, stack: ExitStack) -> None:
    match defect:
        case "denied":
            site.apply("us", [build_object("security.istio.io/v1", "AuthorizationPolicy", "pay", {})])
        case "firewall":
            stack.enter_context(blocked(site.standby.proxy.inbound))
        case "dead-gateway":
            site.kill(site.regions["us"].gateway)
        case "unexported":
            site.cli("us", "unexport", "pay.shop")
        case "dead-application":
            site.standby.shutdown()
            site.standby.server_close()
        case "idle":
            site.add_replica("eu", "idle", "idle")
            site.add_replica("us", "idle", "idle").status = 500
            site.export("us", "idle.shop")
            expect("the idle service", call(site.client, "http://idle.shop/"), (200, "eu"))
        case status:
            site.standby.status = int(status)


def check_deployment(site: Site, seed: int) -> None:
    draw, defect = random.Random(seed), DEFECTS[seed // 2 % len(DEFECTS)] if seed % 2 else ""
    rate = draw.choice((8, 15, 25))
    site.start(at_home=draw.randint(1, 3))
    site.standby.delay = draw.choice((0, 0.05, 0.3))
    with ExitStack() as stack:
        if defect:
            add_defect(site, defect, stack)
        if draw.random() < 0.4:
            stack.enter_context(load(site.client.outbound, rate // 3, "/missing"))
        responses = stack.enter_context(load(site.client.outbound, rate))
        wait_for_more(responses, 5 * rate)

        is_predicted = site.try_cli("eu", "what-if", "--region", "eu", "down").returncode != 0
        # Forced, so that the drill has to find every defect by itself.
        outcome, is_proven = site.drill("evacuate --region eu --force --for 8s")["outcome"], site.is_proven()

        for daemon in [it for it in site.daemons if it.name.startswith("eu-") and it is not site.client]:
            site.kill(daemon)
        # The first second has the requests that were in flight.
        after = wait_for_more(responses, 4 * rate)[rate:]
        failed = list_failed(after + ([call(site.client, "http://idle.shop/")] if defect == "idle" else []))

    print(f"seed {seed}, {defect or 'sound'}: {is_predicted=}, {outcome}, {is_proven=}, then {len(failed)} failed")
    expect("the proof, and whether clients were served", (is_proven, not failed), (not defect,) * 2)
    assert defect or not is_predicted, "what-if objects to a sound standby"
