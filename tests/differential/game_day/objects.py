"""The rules and policies of the deployment."""

from differential.edge.objects import Json, build_gateway, build_object, build_route, build_rule, match_prefix
from differential.game_day import inventory as inv

API_VERSIONS = {
    **dict.fromkeys(["AuthorizationPolicy", "PeerAuthentication"], "security.istio.io/v1"),
    **dict.fromkeys(["VirtualService", "DestinationRule", "WorkloadEntry"], "networking.istio.io/v1"),
}
# The label of the workloads that serve the forbidden service.
GUARDED = {"guarded": "true"}


def build(kind: str, path: str, annotations: Json | None = None, **spec: object) -> Json:
    """`path` is NAMESPACE/NAME."""
    namespace, name = path.split("/")
    item = build_object(API_VERSIONS.get(kind, "isthmus.dev/v1"), kind, name, spec)
    item["metadata"] |= {"namespace": namespace, "annotations": annotations or {}}
    return item


def build_denial(region: str, paths: list[str]) -> Json:
    """Denies the other tenant everything, and everybody these paths."""
    rules = [{"from": [{"source": {"namespaces": ["news"]}}]}, {"to": [{"operation": {"paths": paths}}]}]
    selector = {"selector": {"matchLabels": GUARDED}} if region in inv.GUARDED_REGIONS else {}
    return build("AuthorizationPolicy", "shop/forbidden", action="DENY", rules=rules, **selector)


def build_region_objects(region: str) -> list[Json]:
    # All regions are equally near here, so the order makes runs alike.
    objects = [build("FailoverPolicy", "shop/default", order=[peer for peer in inv.REGIONS if peer != region])]
    for host in inv.find_hosts(inv.PRIMARY) + inv.find_hosts(inv.STANDBY):
        name = host.role.ports[0].service
        stay: Json = {"localOnly": True} if host.region == region else {"allowedRegions": [host.region]}
        objects.append(build("FailoverPolicy", f"shop/{name}", service=name, **stay))

    if region in inv.GUARDED_REGIONS:
        # Or calls would prefer the replicas that deny them, which respond sooner.
        in_turn = {"loadBalancer": {"simple": "ROUND_ROBIN"}}
        objects.append(build("DestinationRule", "shop/admin", host="admin", trafficPolicy=in_turn))

    if inv.find_hosts(inv.INGRESS, region):
        tls = {"certificateRefs": [{"name": "site"}]}
        chat = match_prefix("/chat") | {"backendRefs": [{"name": "web", "port": 81}]}
        objects.append(build_gateway({"name": "https", "port": inv.HTTPS, "protocol": "HTTPS", "tls": tls}))
        objects.append(build_route("web", ["https"], chat, build_rule("/", "web")))

    if inv.find_hosts(inv.EGRESS, region):
        gateway = "egress-gateway.isthmus-egress"
        objects.append(build("EgressPolicy", "news/default", default="deny", allow=[inv.PARTNER], gateway=gateway))
    return objects
