"""A drill claims only what its clients got, and ends when it harms them."""

import http.client
import re
from typing import Any

from differential.checks import eventually, expect
from differential.failover.site import Replica, Site, list_failed, load, repeated, wait_for_more
from differential.mesh import Process, Service, allocate_port, fetch_page

EVACUATE = "evacuate --region eu --force"


def check_proof(site: Site, status: int) -> None:
    site.start()
    with load(site.client.outbound):
        expect(
            "a sound standby", (site.drill(f"{EVACUATE} --for 4s")["outcome"], site.is_proven()), ("SUCCEEDED", True)
        )

        site.standby.status = status
        report = site.drill(f"{EVACUATE} --for 30s")
        expect(f"a standby with only {status}", (report["outcome"], site.is_proven()), ("FAILED", False))
        assert report["run"]["ended_at_ms"] < report["run"]["ends_at_ms"], "the drill ran to its end"

    def is_drill_named() -> bool:
        return report["run"]["id"] in site.try_cli("eu", "what-if", "--region", "eu", "down").stdout

    eventually("what-if names the failed drill", is_drill_named)


def check_usual_404(site: Site) -> None:
    site.start()
    with load(site.client.outbound, 9, "/missing"), load(site.client.outbound, 21) as responses:
        wait_for_more(responses, 210)
        report = site.drill(f"{EVACUATE} --for 8s")
    assert report["outcome"] == "SUCCEEDED", report["run"]["verdict"]


def check_idle_service(site: Site) -> None:
    site.start()
    site.add_replica("eu", "idle", "idle")
    with load(site.client.outbound):
        report = site.drill(f"{EVACUATE} --for 4s")
    expect("outcome and proof", (report["outcome"], site.is_proven()), ("SUCCEEDED", False))
    assert "not tested: idle.shop" in report["run"]["verdict"]["text"], report["run"]["verdict"]


def check_fault_without_standby(site: Site) -> None:
    site.start()
    site.cli("us", "unexport", "pay.shop")
    with load(site.client.outbound):
        report = site.drill("fault pay.shop --errors 100 --min-success 99 --for 40s")
    expect("outcome and cause", (report["outcome"], report["cause"]["kind"]), ("FAILED", "breach"))


def check_command(site: Site) -> None:
    """The command is the only load. The standby responds with 200, but not with what the last command expects."""
    site.start()
    curl = f"curl --fail --silent --noproxy '' --proxy 127.0.0.1:{site.client.outbound} http://pay.shop/[1-3]"
    refused = site.try_cli("eu", "drill", *EVACUATE.split(), "--", "false")
    assert refused.returncode == 1 and "did not start: false failed" in refused.stderr, refused

    report = site.drill(f"{EVACUATE} --for 5s", "sh", "-c", curl)
    expect("outcome", report["outcome"], "SUCCEEDED")
    assert "sh passed" in str(report["run"]["timeline"]), report["run"]["timeline"]

    site.drill(f"{EVACUATE} --for 60s", "sh", "-c", f"{curl} | grep eu")
    stored = site.drill("report")
    expect("the stored report", (stored["outcome"], stored["cause"]["kind"]), ("FAILED", "command"))
    expect("the region is proven", site.is_proven(), False)

    report = site.drill(f"{EVACUATE} --for 60s", "sh", "-c", f"{curl} | grep eu || sleep 600")
    assert "sh did not finish" in report["run"]["verdict"]["text"], report["run"]["verdict"]

    report = site.drill(f"{EVACUATE} --for 9s", "sh", "-c", f"sleep 1; {curl} | grep eu || sleep 600")
    assert "sh did not finish" in report["run"]["verdict"]["text"], report["run"]["verdict"]


def check_promotion(site: Site) -> None:
    """The promotion is a command that makes every replica fail for a while."""
    site.start()
    curl = f"curl --fail --silent --noproxy '' --proxy 127.0.0.1:{site.client.outbound} http://pay.shop/[1-3]"
    runs, pause = site.directory / "promotions", site.directory / "pause"
    test = ["--", "sh", "-c", f"{curl} && test ! -e {pause}"]

    def promote(flags: str, command: str) -> Any:
        return site.query("eu", "drill", *f"{EVACUATE} {flags}".split(), "--promote", command, *test)

    def fail_during_pause() -> None:
        for replica in (*site.home, site.standby):
            replica.status = 500 if pause.exists() else 200

    with repeated(fail_during_pause, 20):
        report = promote("--for 15s", f"echo secret >>{runs}; touch {pause}; sleep 2; rm {pause}")
    expect("outcome", (report["outcome"], report["promotion"]["result"]), ("SUCCEEDED", "succeeded"))
    assert report["promotion"]["pause_ms"] >= 1900 and report["traffic"]["failed"] >= 5, report
    assert "secret" not in str(report), report
    expect("runs of the promotion", runs.read_text(), "secret\n")
    expect("the stored report", site.drill("report")["promotion"], report["promotion"])

    for flags, command, result, text in (
        ("--for 60s", "exit 3", "failed", "promotion failed (exit status: 3)"),
        ("--for 3s", "exec sleep 600 >/dev/null 2>&1", "unfinished", "ended before the promotion was over"),
        ("--for 60s --max-pause 3s", f"touch {pause}", "succeeded", "--max-pause"),
    ):
        report = promote(flags, command)
        expect(command, (report["outcome"], report["promotion"]), ("FAILED", {"result": result, "pause_ms": None}))
        assert text in report["cause"]["measured"], report["cause"]


def check_shared_gateway_address(site: Site) -> None:
    shared, *own = (f"127.0.0.1:{allocate_port()}" for _ in range(3))
    config = site.directory / "balancer.cfg"
    config.write_text(f"listen gateways\nbind {shared}\nserver a {own[0]}\nserver b {own[1]}\n")
    balancer = Process(config.with_suffix(".log"), "haproxy", "-db", "-f", config)
    first, second = (f'listen = "{it}"\nadvertise = "{shared}"' for it in own)
    site.start(at_home=0, gateway_toml=first)
    site.start_gateway("us", "second", second)

    def count_tunnels() -> float:
        page = fetch_page(site.regions["us"].gateway.metrics, "/metrics")[1]
        return sum(map(float, re.findall(r"^isthmus_gateway_tunnels\{.*\} (.*)", page, re.MULTILINE)))

    with load(site.client.outbound) as responses:
        site.cli("us", "drill", "gateway", "us-gateway", "--detach", "--for", "10m")
        wait_for_more(responses, 40)
    expect("failed requests", list_failed(responses), [])

    # The load balancer takes turns, so one of two new clients reaches the gateway.
    for name in ("one", "other"):
        with load(site.start_proxy("eu", name, "shop").outbound, per_second=5) as responses:
            eventually("tunnels through the gateway", count_tunnels, 0)
        expect("failed requests", list_failed(responses), [])
    balancer.stop()


def check_members(site: Site) -> None:
    """Two of a store's three members are in `eu`."""
    site.start()
    for number, region in enumerate(("eu", "eu", "us")):
        name, service = f"store-{number}", Service("store", 2380, Replica(region).port, "tcp", headless=True)
        site.start_proxy(region, name, "shop", services=[service], extra_toml=f'workload.hostname = "{name}"')
    for region in site.regions:
        site.export(region, "store.shop")

    def predict_outage() -> tuple[int, bool]:
        done = site.try_cli("eu", "what-if", "--region", "eu", "down")
        return done.returncode, "1 of 3, too few" in done.stdout

    eventually("the prediction", predict_outage, (1, True))
    member = http.client.HTTPConnection("127.0.0.1", site.client.outbound)
    member.set_tunnel("store-0.eu.store.shop.svc.clusterset.local", 2380)
    member.connect()
    with load(site.client.outbound):
        report = site.drill("evacuate --region eu --drain --for 8s")
    assert "not tested: store.shop" in report["run"]["verdict"]["text"], report["run"]["verdict"]
    expect("outcome and proof", (report["outcome"], site.is_proven()), ("SUCCEEDED", False))
    member.request("GET", "/")
    expect("the member's response", member.getresponse().read(), b"eu")
