"""Locality load balancing and multicluster traffic. The client is in the zone `eu-a` of the cluster `eu`."""

import contextlib
import itertools
from collections.abc import Iterator

from differential.checks import eventually
from differential.istio_tasks.client import Request, expect_always, expect_outcomes, expect_shares
from differential.istio_tasks.objects import (
    ISTHMUS,
    Json,
    build_destination_rule,
    build_object,
    build_virtual_service,
    route_to,
)
from differential.istio_tasks.site import STOCK, ZONES, Site

HOST = "stock.shop.svc.cluster.local"
CLUSTER_LABEL = "topology.istio.io/cluster"


def build_locality_rule(setting: Json, **policy: object) -> Json:
    policy["loadBalancer"] = {"simple": "ROUND_ROBIN", "localityLbSetting": {"enabled": True, **setting}}
    policy["outlierDetection"] = {"consecutive5xxErrors": 1, "interval": "1s", "baseEjectionTime": "5s"}
    return build_destination_rule(HOST, trafficPolicy=policy)


@contextlib.contextmanager
def drain(site: Site, zone: str) -> Iterator[None]:
    command = ZONES[zone], "endpoints", "maintenance", site.stock[zone].name
    site.cli(*command)
    try:
        yield
    finally:
        site.cli(*command, "--end")


def check_distribution(site: Site) -> None:
    weights = {"eu/eu-a/*": 20, "eu/eu-b/*": 60, "ap/ap-a/*": 20}
    site.put(build_locality_rule({"distribute": [{"from": "eu/eu-a/*", "to": weights}]}))
    expect_shares("zones", Request(STOCK), {"eu-a": 20, "eu-b": 60, "ap-a": 20})


def check_failover(site: Site) -> None:
    pool = {"http": {"maxRequestsPerConnection": 1}}
    site.put(build_locality_rule({"failover": [{"from": "eu", "to": "us"}]}, connectionPool=pool))
    expect_always("the client's zone", (Request(STOCK), "eu-a"))
    with contextlib.ExitStack() as drains:
        for drained, successor in itertools.pairwise(ZONES):
            drains.enter_context(drain(site, drained))
            expect_always(f"without {drained}", (Request(STOCK), successor))


def check_cluster_subsets(site: Site) -> None:
    """Each cluster's clients go to the other one, because they would stay in their own without any rule."""
    subsets = [{"name": cluster, "labels": {CLUSTER_LABEL: cluster}} for cluster in ("eu", "us")]
    site.put(build_destination_rule(HOST, subsets=subsets))
    rules = [
        {"name": source, "match": [{"sourceLabels": {CLUSTER_LABEL: source}}]} | route_to(HOST, subset=target)
        for source, target in (("us", "eu"), ("eu", "us"))
    ]
    site.put(build_virtual_service(HOST, http=rules))
    expect_always("by the client's cluster", (Request(STOCK), "us-a"))


def check_cluster_local(site: Site) -> None:
    """A FailoverPolicy stands for `clusterLocal` in meshConfig.serviceSettings."""
    with drain(site, "eu-a"), drain(site, "eu-b"):
        eventually("another region responds", lambda: Request(STOCK).fetch_outcome() in ("us-a", "ap-a"))
        site.put(build_object(ISTHMUS, "FailoverPolicy", "stock", service="stock", localOnly=True))
        expect_outcomes("no local endpoint", (Request(STOCK), 503), repeat=3)
