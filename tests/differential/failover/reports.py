"""What `what-if`, `doctor`, `why` and a rollout say must match what clients get."""

import re

from differential.checks import call, eventually, expect, list_findings
from differential.edge.objects import build_object
from differential.failover.site import Site, blocked, list_failed, load, wait_for_more
from differential.mesh import Process, allocate_port

STANDBY = "http://pay.shop.svc.us.region.isthmus/"


def check_broken_load_balancer(site: Site) -> None:
    """It accepts every connection to the standby's gateway."""
    shared, own, old = (f"127.0.0.1:{allocate_port()}" for _ in range(3))

    def start_balancer(backend: str) -> Process:
        config = site.directory / "balancer.cfg"
        config.write_text(f"listen gateways\nbind {shared}\nretries 0\nserver a {backend}\n")
        return Process(config.with_suffix(".log"), "haproxy", "-db", "-f", config)

    def ask_tools() -> tuple[bool, bool]:
        findings = [it["name"] for it in site.query("eu", "doctor")["findings"]]
        prediction = site.query("eu", "what-if", "--region", "eu", "down")
        return "gateway-probe-failed" in findings, "'unreachable'" in str(prediction)

    balancer = start_balancer(own)
    site.start(gateway_toml=f'listen = "{own}"\nadvertise = "{shared}"')
    with load(site.client.outbound, per_second=5):
        for backend in (old, own, f"{own} send-proxy"):
            balancer.stop()
            balancer = start_balancer(backend)
            eventually(f"doctor and what-if object to {backend}", ask_tools, (backend != own,) * 2)
    expect("a call to the standby", call(site.client, STANDBY)[0], 503)
    balancer.stop()


def check_canary_with_404(site: Site) -> None:
    """The client reports to another node than the leader."""
    site.start_region("eu")
    _, follower = site.join_node("eu", 2)
    _, canary = (site.add_replica("eu", it, version=it) for it in ("v1", "v2"))
    client = site.start_proxy("eu", "web", "shop", extra_toml=f'registry = ["{follower}"]')
    spec = {"from": "v1", "to": "v2", "steps": [{"weight": 50, "hold": "10m"}], "objectives": {"successRate": 99}}
    site.apply("eu", [build_object("isthmus.dev/v1", "Rollout", "pay", spec)])

    with load(client.outbound) as responses:
        canary.status = 404
        eventually("the reason", lambda: "unusual-4xx" in site.cli("eu", "rollout", "status", "shop/pay"))
        eventually("failed requests", lambda: list_failed(wait_for_more(responses, 30)), [])
    shares = site.query("eu", "why", "pay.shop")["live"]["shares"]
    expect("versions with client errors in `why`", [it["version"] for it in shares if it["client_errors"]], ["v2"])


def check_compared_figures(site: Site) -> None:
    def read_tiers() -> dict[str, tuple[int, int, bool]]:
        """Each tier's loss rate and share, rounded to 0 or 100, and whether `why` says what brings traffic back."""
        found = re.findall(r"pay.shop, (.*): (.*)% lost.* gets (.*)%(.*)", site.cli("eu", "why", "pay.shop"))
        return {
            tier: (round(int(float(lost)), -2), round(int(float(share)), -2), "traffic returns" in rest)
            for tier, lost, share, rest in found
        }

    site.start(at_home=2)
    with load(site.client.outbound):
        expect("figures without a problem", read_tiers(), {})
        for replica in site.home:
            replica.status = 500
        eventually("figures", read_tiers, {"same zone": (100, 0, True), "region us": (0, 100, False)})
        for replica in site.home:
            replica.status = 200
        eventually("figures after the recovery", read_tiers, {})


def check_firewall_behind_gateway(site: Site) -> None:
    """The gateway responds to probes, and no request goes to the standby."""

    def ask_tools() -> tuple[bool, bool]:
        prediction = site.query("eu", "what-if", "--region", "eu", "down")
        return bool(list_findings(site, "standby-unreachable")), "'unreachable'" in str(prediction)

    site.start()
    with load(site.client.outbound, per_second=5) as responses:
        with blocked(site.standby.proxy.inbound):
            eventually("doctor and what-if object", ask_tools, (True, True))
        eventually("they object after the repair", ask_tools, (False, False))
    expect("responses", set(responses), {(200, "eu")})


def check_dead_standby(site: Site) -> None:
    def is_reported() -> bool:
        return "standby-down" in [it["name"] for it in site.query("eu", "doctor")["findings"]]

    site.start()
    assert not is_reported()
    site.kill(site.standby.proxy)
    eventually("the finding", is_reported)
