"""Failover must not make things worse for the client."""

import signal
import time

from differential.checks import call, eventually, expect
from differential.edge.objects import build_object
from differential.failover.site import Site, list_failed, load, wait_for_more


def check_refusing_standby(site: Site, by_policy: bool) -> None:
    site.start()
    if by_policy:
        site.apply("us", [build_object("security.istio.io/v1", "AuthorizationPolicy", "pay", {})])
    else:
        site.standby.status = 404
    with load(site.client.outbound) as responses:
        site.home[0].delay = 0.4
        failed = list_failed(wait_for_more(responses, 300))
    assert not failed, f"{len(failed)} of 300 requests failed, such as {failed[0]}"

    with load(site.client.outbound):
        is_predicted = site.try_cli("eu", "what-if", "--region", "eu", "down").returncode != 0
        assert is_predicted or not by_policy, "what-if overlooks the policy"
        site.kill(site.home[0].proxy)
        eventually(
            "the health without a home", lambda: site.query("eu", "why", "pay.shop")["health"][0]["state"], "failing"
        )
        eventually("the column of client errors", lambda: "4XX" in site.try_cli("eu", "top").stdout, not by_policy)


def check_hung_gateway(site: Site) -> None:
    """The only endpoint stays reachable through a second gateway."""
    site.start(at_home=0)
    site.start_gateway("us", "second", "")
    with load(site.client.outbound) as responses:
        site.regions["us"].gateway.process.send_signal(signal.SIGSTOP)
        wait_for_more(responses, 100)
    expect("failed requests", list_failed(responses), [])


def check_crashing_request(site: Site, at_home: int, earlier_requests: int = 0) -> None:
    site.start(at_home)
    for _ in range(earlier_requests):
        call(site.client, "http://pay.shop/keep-alive")
    if earlier_requests:
        # The replica also stops listening, so a retry may be refused.
        assert call(site.client, "http://pay.shop/exit")[0] in (502, 503)
    else:
        expect("status", call(site.client, "http://pay.shop/crash")[0], 502)
    crashed = [it.region for it in (*site.home, site.standby) if it.has_crashed]
    expect("crashed replicas", crashed, ["eu"] * min(at_home, 2))


def check_starved_sidecar(site: Site) -> None:
    site.start(at_home=0)
    site.standby.requests = 0
    with load(site.client.outbound, per_second=10) as responses:
        for gap in (2, 3, 2, 2, 3):
            site.standby.proxy.process.send_signal(signal.SIGSTOP)
            time.sleep(gap)
            site.standby.proxy.process.send_signal(signal.SIGCONT)
            time.sleep(0.3)
    failed = list_failed(responses)
    assert not failed, f"{len(failed)} of {len(responses)} requests failed, such as {failed[0]}"
    expect("executions", site.standby.requests, len(responses))


def check_evidence_switched_off(site: Site, **evidence: object) -> None:
    site.start(at_home=2)
    with load(site.client.outbound) as responses:
        for replica in site.home:
            replica.status = 500
        eventually("the last responses", lambda: set(responses[-40:]), {(200, "us")})

        site.apply("eu", [build_object("isthmus.dev/v1", "FailoverPolicy", "pay", {"evidence": evidence})])
        wait_for_more(responses, 60)
        expect("responses", set(wait_for_more(responses, 60)), {(500, "eu")})
        is_reported = evidence.get("mode") == "report"
        eventually("the report", lambda: "would try" in site.cli("eu", "why", "pay.shop"), is_reported)

        for replica in site.home:
            site.kill(replica.proxy)
        eventually("responses without live endpoints at home", lambda: set(responses[-20:]), {(200, "us")})
