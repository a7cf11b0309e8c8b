"""The procedures of the guides and runbooks for rules, tenants, peers and drills."""

from differential.checks import eventually, expect_refusal
from differential.game_day import inventory as inv
from differential.game_day import setup
from differential.game_day.deployment import Deployment
from differential.game_day.events import actions
from differential.game_day.events.event import BRIEF, LASTING, Steps, procedure
from differential.game_day.inventory import HOSTS, Link, find_hosts
from differential.game_day.objects import build
from differential.game_day.routes import list_links
from differential.game_day.timeline import Loss

WEBS = [host.name for host in find_hosts(inv.WEB)]
BROWSING = "eu-clerk get web.shop"
ROUTE = build("VirtualService", "shop/web", hosts=["web"], http=[{"route": [{"destination": {"host": "web"}}]}])


def find_links_between(a: str, b: str) -> list[Link]:
    return [it for it in list_links() if {HOSTS[it.source].region, HOSTS[it.target].region} == {a, b}]


@procedure()
def change_and_roll_back_a_route(site: Deployment) -> Steps:
    subsets = build("DestinationRule", "shop/web", host="web", subsets=[{"name": "v1", "labels": {"version": "v1"}}])
    rule = {"route": [{"destination": {"host": "web", "subset": "v1"}}]}
    with actions.applied(site, "eu", subsets, ROUTE):
        site.apply("eu", build("VirtualService", "shop/web", hosts=["web"], http=[rule]))
        yield None
        site.cli("eu", "rollback VirtualService shop/web")


@procedure(*WEBS)
def roll_out_and_abort(site: Deployment) -> Steps:
    canary = HOSTS["eu-web-2"]

    def deploy(version: str) -> None:
        site.configure(canary, {"workload.labels.version": version})
        actions.replace_process(site, canary.daemon)

    rollout = build("Rollout", "shop/web", steps=[{"weight": 50, "hold": "1h"}], objectives={"successRate": 50})
    rollout["spec"] |= {"from": "v1", "to": "v2"}
    with actions.applied(site, "eu", rollout):
        deploy("v2")
        actions.expect_servers(site, BROWSING, "eu-web-1", canary.name)
        yield None
        site.cli("eu", "rollout abort shop/web")
        actions.expect_servers(site, BROWSING, "eu-web-1")
        deploy("v1")


@procedure(*WEBS)
def split_traffic_between_regions(site: Deployment) -> Steps:
    with actions.applied(site, "eu", build("FailoverPolicy", "shop/web", service="web", weights={"eu": 60, "us": 40})):
        actions.expect_servers(site, BROWSING, *WEBS)
        yield None


@procedure()
def tighten_policies(site: Deployment) -> Steps:
    """None of these forbids anything that the clients do."""
    callers = [{"from": [{"source": {"namespaces": ["shop"]}}]}]
    limit = [{"key": "remote_address", "rate_limit": {"unit": "second", "requests_per_unit": 100}}]
    gateway = [{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "public"}]
    objects = [
        build(
            "PeerAuthentication", "isthmus-system/strict", {"isthmus.dev/guardrail": "true"}, mtls={"mode": "STRICT"}
        ),
        build("AuthorizationPolicy", "shop/db", selector={"matchLabels": {"app": "primary"}}, rules=callers),
        build("RequestLimit", "shop/public", targetRefs=gateway, descriptors=limit),
        build("VirtualService", "shop/web", {"isthmus.dev/personal-data": "true"}, **ROUTE["spec"]),
    ]
    with actions.applied(site, "eu", *objects):
        yield None


@procedure(*WEBS)
def add_an_endpoint_without_a_proxy(site: Deployment) -> Steps:
    labels, ports = {"app": "legacy"}, [{"name": "http", "port": 80, "protocol": "http"}]
    entry = build("WorkloadEntry", "shop/legacy", address=site.machines["partner"].address, labels=labels)
    selector = build("ServiceSelector", "shop/legacy", selector=labels, accounts=[], ports=ports)
    with actions.applied(site, "eu", entry, selector):
        curl = ["curl", "--max-time", "5", "--proxy", "127.0.0.1:15001", "http://legacy.shop"]
        eventually("the endpoint's response", lambda: site.machines["eu-web-1"].run(*curl), "partner")
        yield None
    eventually("whether the service is still listed", lambda: "legacy.shop" in site.cli("eu", "services"), False)


@procedure()
def delegate_to_a_team(site: Deployment) -> Steps:
    for tenant in ("shop", "news"):
        site.operator("eu").run("rm", "-rf", f"/run/{tenant}")
        site.cli("eu", f"operators add {tenant}-team --role operate --tenant {tenant} --to /run/{tenant}")
    expect_refusal(lambda: site.apply("eu", ROUTE, command="--credentials /run/news apply"), "exited with 4")
    site.apply("eu", ROUTE, command="--credentials /run/shop apply")
    yield None
    site.apply("eu", ROUTE, command="--credentials /run/shop delete")


@procedure()
def change_a_quota(site: Deployment) -> Steps:
    site.cli("eu", "tenants set shop --namespaces shop --requests-per-second 100")
    yield None
    site.cli("eu", "tenants set shop --namespaces shop --requests-per-second 1000")


@procedure()
def investigate(site: Deployment) -> Steps:
    with actions.applied(site, "eu", build("ServiceLevelObjective", "shop/web", successRate=50)):
        for line in ("status", "tenants", "peer list", "top --edges", "access report", "what-if --region eu down"):
            site.query("eu", line)
        for command in ("why", "events", "slo", "resolve", "endpoints"):
            site.query("eu", f"{command} web.shop")
        yield None


@procedure()
def repair_a_peering(site: Deployment) -> Steps:
    site.cli("us", "peer repair eu")
    setup.join_regions(site, "eu", "us")
    yield None


@procedure("eu-registry-1", "ap-registry")
def remove_and_rejoin_a_peer(site: Deployment) -> Steps:
    """Meanwhile, `eu` takes over the peer's tenant."""
    with site.timeline.outage(Loss.SILENCE, *find_links_between("eu", "ap"), inv.Name("blog.news")):
        site.cli("ap", "peer remove eu")
        site.cli("eu", "peer remove ap")
        site.cli("eu", "tenants set news --namespaces news --requests-per-second 1000")
        yield None
        site.cli("eu", "tenants remove news")
        setup.join_regions(site, "eu", "ap")


@procedure(*WEBS)
def evacuate_a_region(site: Deployment) -> Steps:
    site.cli("eu", "evacuate eu --force")
    actions.expect_servers(site, BROWSING, "us-web")
    yield None
    site.cli("eu", "evacuate --undo")


@procedure(*(host.name for host in HOSTS.values() if host.region == "us"), seconds=LASTING)
def lose_and_evacuate_a_region(site: Deployment) -> Steps:
    with actions.turned_off(site, *(it for host in HOSTS.values() if host.region == "us" for it in host.processes)):
        site.cli("eu", "evacuate us --force")
        yield None
    site.cli("eu", "evacuate --undo")


def run_drill(site: Deployment, line: str) -> Steps:
    drill = site.query("eu", f"drill {line} --for 10m --detach --force --no-guards")["id"]
    yield None
    site.cli("eu", f"drill end {drill}")


@procedure(*WEBS, seconds=3 * BRIEF)
def drill_an_evacuation(site: Deployment) -> Steps:
    yield from run_drill(site, "evacuate --region eu")


@procedure("eu-gateway-1", "eu-gateway-2", seconds=3 * BRIEF)
def drill_a_gateway(site: Deployment) -> Steps:
    yield from run_drill(site, "gateway eu-gateway-1")


@procedure("us-registry", seconds=LASTING)
def drill_a_cut_link(site: Deployment) -> Steps:
    yield from run_drill(site, "cut-link us")


@procedure(*WEBS, seconds=3 * BRIEF)
def drill_a_delay(site: Deployment) -> Steps:
    yield from run_drill(site, "fault web.shop --delay 200ms")
