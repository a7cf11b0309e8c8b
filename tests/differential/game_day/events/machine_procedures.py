"""The procedures of the guides and runbooks for machines with a proxy, gateway or ingress."""

import time

from differential.checks import eventually, expect_refusal
from differential.game_day import inventory as inv
from differential.game_day import setup
from differential.game_day.deployment import Deployment, config_file, data_directory
from differential.game_day.events import actions
from differential.game_day.events.event import BRIEF, LASTING, Steps, procedure
from differential.game_day.inventory import HOSTS, Host, Program, find_agents, find_hosts
from differential.game_day.timeline import Loss

WEB, CLERK, INGRESS = HOSTS["eu-web-2"], HOSTS["eu-clerk"], HOSTS["eu-ingress"]


@procedure(*(host.name for host in HOSTS.values() if host.region == "eu"))
def upgrade_a_region(site: Deployment) -> Steps:
    nodes = sorted(find_hosts(inv.REGISTRY, "eu"), key=lambda node: bool(site.find_node(node).get("leader")))
    for host in nodes + find_agents("eu"):
        actions.replace_process(site, host.daemon)
        if host.role.daemon == "proxy":
            setup.apply_capture(site, host)
    yield None


@procedure("ap-blog")
def join_a_machine(site: Deployment) -> Steps:
    host = Host("ap-blog-2", "ap", inv.BLOG)
    with actions.extra_machine(site, host):
        site.start(Program(host.name, "app"))
        options = ["--port", "8080", "--health", "/healthz"]
        site.machines[host.name].isthmus("join", "proxy", setup.create_token(site, host), *options)
        site.start(host.daemon)
        actions.expect_servers(site, "eu-reader get blog.news", "ap-blog", host.name)
        yield None


@procedure(WEB.name)
def reload_a_weight(site: Deployment) -> Steps:
    site.configure(WEB, {"workload.weight": 50})
    site.machines[WEB.name].isthmus("reload")
    yield None
    site.configure(WEB, {"workload.weight": 100})
    site.machines[WEB.name].isthmus("reload")


@procedure(CLERK.name)
def add_an_upstream(site: Deployment) -> Steps:
    site.configure(CLERK, {"upstream": [{"listen": "127.0.0.1:7000", "service": "web.shop", "port": 80}]})
    actions.replace_process(site, CLERK.daemon)
    eventually("the new listener responds", lambda: site.machines[CLERK.name].responds("http://127.0.0.1:7000/"))
    yield None
    site.configure(CLERK, {"upstream": []})
    actions.replace_process(site, CLERK.daemon)


@procedure(CLERK.name)
def reload_an_invalid_file(site: Deployment) -> Steps:
    machine = site.machines[CLERK.name]
    valid = machine.path(config_file(CLERK)).read_text()
    site.configure(CLERK, {"outbound.misspelled": True})
    expect_refusal(site.units[CLERK.daemon].reload, "misspelled")
    yield None
    machine.write(config_file(CLERK), valid)


@procedure(WEB.name, "eu-web-1")
def drain_a_workload(site: Deployment) -> Steps:
    with site.timeline.outage(Loss.PLANNED, Program(WEB.name, "app")):
        site.machines[WEB.name].isthmus("drain")
        actions.expect_servers(site, "eu-clerk get web.shop", "eu-web-1")
        yield None
        site.machines[WEB.name].isthmus("drain", "--end")


@procedure(WEB.name, "eu-web-1")
def maintain_a_workload(site: Deployment) -> Steps:
    app = Program(WEB.name, "app")
    with site.timeline.outage(Loss.PLANNED, app):
        site.cli("eu", f"endpoints maintenance {WEB.name}")
        actions.expect_servers(site, "eu-clerk get web.shop", "eu-web-1")
        site.units[app].stop()
        yield None
        site.start(app)
        site.cli("eu", f"endpoints maintenance {WEB.name} --end")


@procedure(INGRESS.name, "us-ingress", "us-web")
def maintain_an_ingress(site: Deployment) -> Steps:
    with site.timeline.outage(Loss.PLANNED, inv.Link("edge", INGRESS.name, inv.HEALTH)):
        site.cli("eu", f"endpoints maintenance {INGRESS.name}")
        url = f"http://{INGRESS.name}:{inv.HEALTH}/healthz"
        eventually("the ingress passes its health check", lambda: site.machines["edge"].responds(url), False)
        yield None
        site.cli("eu", f"endpoints maintenance {INGRESS.name} --end")


@procedure(WEB.name)
def replace_a_lost_key(site: Deployment) -> Steps:
    with actions.turned_off(site, WEB.daemon):
        site.machines[WEB.name].path(f"{data_directory(WEB)}/identity/key.pem").unlink()
        site.machines[WEB.name].write("/etc/isthmus/proxy.token", setup.create_token(site, WEB))
    yield None


@procedure(WEB.name, "eu-web-1")
def revoke_a_workload(site: Deployment) -> Steps:
    with site.timeline.outage(Loss.SILENCE, WEB.daemon):
        site.query("eu", f"revoke workload {WEB.name}")
        actions.expect_servers(site, "eu-clerk get web.shop", "eu-web-1")
        yield None
        site.query("eu", f"revoke workload {WEB.name} --undo")


@procedure(CLERK.name, seconds=LASTING)
def reapply_flushed_capture_rules(site: Deployment) -> Steps:
    with site.timeline.outage(Loss.SILENCE, CLERK.daemon):
        site.machines[CLERK.name].run("nft", "flush", "ruleset")
        yield None
        setup.apply_capture(site, CLERK)


@procedure(INGRESS.name)
def renew_the_site_certificate(site: Deployment) -> Steps:
    """The first attempt installs an expired one."""
    setup.issue_site_certificate(site, INGRESS, days=(-9, -1))
    time.sleep(BRIEF)
    setup.issue_site_certificate(site, INGRESS)
    yield None
