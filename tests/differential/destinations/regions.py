"""Rules that name places, and rules that travel to peers."""

from differential.checks import eventually, expect, list_findings
from differential.destinations.hosts import on_path
from differential.istio_tasks.client import Request, expect_always
from differential.istio_tasks.network import dial_local
from differential.istio_tasks.objects import (
    VERSIONS,
    build_destination,
    build_destination_rule,
    build_virtual_service,
    route_to,
)
from differential.istio_tasks.site import CATALOG, STOCK, Site

PLACES = {
    "us-a": {"topology.istio.io/network": "us"},
    "ap-a": {"topology.kubernetes.io/region": "ap"},
    "eu-b": {"topology.kubernetes.io/zone": "eu-b", "topology.istio.io/cluster": "eu"},
}


def check_place_subsets(site: Site) -> None:
    places = PLACES | {"nowhere": {"topology.istio.io/cluster": "moon"}}
    subsets = build_destination_rule("stock", subsets=[{"name": name, "labels": it} for name, it in places.items()])
    routes = build_virtual_service("stock", http=[on_path(f"/{it}", route_to("stock", subset=it)) for it in places])
    site.put(subsets, routes)
    expect_always("by place", *[(Request(f"{STOCK}/{it}"), it) for it in PLACES])
    expect("warnings", site.put(routes).count("has no endpoints"), 1)


def check_partial_export(site: Site) -> None:
    site.export("eu", "catalog.shop")
    split = [build_destination("catalog", subset="old") | {"weight": 70}, build_destination("ledger") | {"weight": 30}]
    default = {"route": split, "mirror": {"host": "catalog-new"}}
    routes = build_virtual_service("catalog", http=[on_path("/new", route_to("catalog-new")), default])
    output = site.put(VERSIONS, routes)

    us, ap = (Request(f"{CATALOG}/new", dial=dial_local(site.stock[it].outbound)) for it in ("us-a", "ap-a"))
    expect_always("the rest holds", (us, "old"), (ap, "old"), (Request(f"{CATALOG}/new"), "new"))
    assert "catalog-new.shop is not exported to" in output, output
    site.cli("eu", "export", "catalog-new.shop", "--to", "us", "--force")
    expect_always("each peer gets its part", (us, "new"), (ap, "old"))
    known = site.cli("ap", "get", "vs", "--output", "json")
    assert "catalog" in known and "catalog-new" not in known, known


def check_different_rules(site: Site) -> None:
    short, long = (build_virtual_service("stock", http=[route_to("stock") | {"timeout": it}]) for it in ("1m", "2m"))
    site.apply("us", [short])
    site.put(long)
    eventually("a finding", lambda: "stock.shop" in "".join(list_findings(site, "rules-differ")))
    assert "runs the service: stock.shop" in site.try_cli("eu", "status").stdout
    site.put(short)
    eventually("findings for equal rules", lambda: list_findings(site, "rules-differ"), [])
    site.cli("us", "delete", "vs", "shop/stock")
