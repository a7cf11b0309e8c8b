"""Which objects apply to a caller or a workload (pilot/pkg/model)."""

from collections.abc import Sequence

from differential.envoy.scenario import Json
from differential.envoy.topology import DOMAIN_SUFFIX, ROOT_NAMESPACE, Workload

POLICY_BLOCKS = ("loadBalancer", "connectionPool", "outlierDetection")


def namespace_of(item: Json) -> str:
    return str(item["metadata"]["namespace"])


def qualify_host(host: str, namespace: str) -> str:
    return host if "." in host else f"{host}.{namespace}{DOMAIN_SUFFIX}"


def is_exported(item: Json, namespace: str) -> bool:
    targets = {namespace_of(item) if target == "." else target for target in item["spec"].get("exportTo", ["*"])}
    return bool(targets & {"*", namespace})


def oldest_first(objects: Sequence[Json], kind: str) -> list[Json]:
    def age(item: Json) -> tuple[str, str, str]:
        return item["metadata"].get("creationTimestamp", "9"), item["metadata"]["name"], namespace_of(item)

    return sorted((item for item in objects if item["kind"] == kind), key=age)


def select_for_workload(objects: Sequence[Json], kind: str, workload: Workload) -> list[Json]:
    def selects(item: Json) -> bool:
        spec = item["spec"]
        labels = spec.get("selector", {}).get("matchLabels") or spec.get("workloadSelector", {}).get("labels", {})
        return namespace_of(item) in (workload.namespace, ROOT_NAMESPACE) and workload.has_labels(labels)

    return list(filter(selects, oldest_first(objects, kind)))


def find_virtual_services(objects: Sequence[Json], caller: Workload, host: str) -> list[Json]:
    """Returns the objects that name the host, in order of precedence, then the best wildcard if none names it."""

    def visibility(item: Json) -> int:
        if "*" in item["spec"].get("exportTo", ["*"]):
            return 2
        return 0 if namespace_of(item) == caller.namespace else 1

    visible = [
        item
        for item in sorted(oldest_first(objects, "VirtualService"), key=visibility)
        if "mesh" in item["spec"].get("gateways", ["mesh"]) and is_exported(item, caller.namespace)
    ]
    names = [
        (qualify_host(name, namespace_of(item)), item) for item in visible for name in item["spec"].get("hosts", [])
    ]
    wildcards = [(name, item) for name, item in names if name.startswith("*") and host.endswith(name[1:])]
    wildcards.sort(key=lambda entry: -len(entry[0]))
    return [item for name, item in names if name == host] or [item for _, item in wildcards[:1]]


def find_destination_rule(objects: Sequence[Json], caller: Workload, host: str) -> Json:
    """Returns the spec of the first rule in the caller's, the service's or the root namespace."""
    for namespace in (caller.namespace, host.split(".")[1], ROOT_NAMESPACE):
        for item in oldest_first(objects, "DestinationRule"):
            names_host = namespace_of(item) == namespace and qualify_host(item["spec"]["host"], namespace) == host
            if names_host and is_exported(item, caller.namespace):
                return dict(item["spec"])
    return {}


def merge_traffic_policy(rule: Json, subset: Json, port: int) -> Json:
    """A port's settings replace their level's. The subset's blocks then replace the host's."""
    merged: Json = {}
    for level in (rule, subset):
        policy = level.get("trafficPolicy", {})
        policy = next((item for item in policy.get("portLevelSettings", []) if item["port"]["number"] == port), policy)
        merged |= {block: policy[block] for block in POLICY_BLOCKS if block in policy}
    return merged
