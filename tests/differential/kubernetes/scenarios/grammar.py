"""Names and labels from Kubernetes' grammar. The API server confirms that each one is valid."""

import argparse
import random
import string
from collections.abc import Callable

from differential.kubernetes.api import build_object
from differential.kubernetes.namespace import Call, Namespace

LOWER = string.ascii_lowercase + string.digits
ZONE, REGION = "topology.kubernetes.io/zone", "topology.kubernetes.io/region"
# TOML or YAML would read these as something other than text.
AMBIGUOUS = ["0", "007", "1e3", "0x1f", "true", "null", "inf", "2024-01-01", "9" * 20]
ROUNDS = 6


class NameGenerator(random.Random):
    def generate(self, ends: str, inner: str, length_max: int) -> str:
        if self.random() < 0.25:
            return self.choice(AMBIGUOUS)
        length = self.choice([length_max, self.randint(2, length_max)])
        return self.choice(ends) + "".join(self.choices(ends + inner * 5, k=length - 2)) + self.choice(ends)

    def dns_label(self, length_max: int = 63) -> str:
        return self.generate(LOWER, "-", length_max)

    def subdomain(self) -> str:
        parts = self.choice([1, 2, 4])
        return ".".join(self.dns_label(254 // parts - 1) for _ in range(parts))

    def label_value(self) -> str:
        return self.generate(LOWER + string.ascii_uppercase, "-_.", 63)

    def label_key(self) -> str:
        return self.choice(["", f"{self.subdomain()}/"]) + self.label_value()


def list_distinct(generate: Callable[[], str]) -> list[str]:
    return list(dict.fromkeys(generate() for _ in range(10 * ROUNDS)))[:ROUNDS]


def call_generated_service(space: Namespace, names: NameGenerator, node: str) -> None:
    # Kubernetes wants a letter at the start of a Service's name, and somewhere in that of a container's port.
    service, target = "s" + names.dns_label(62), f"{names.randrange(10**12)}-p"
    account, pod, zone = names.subdomain(), names.subdomain(), names.label_value()
    selector = {names.label_key(): names.label_value(), names.label_key(): ""}
    # Kubernetes copies these from the node to its pods from 1.35 on.
    place = {ZONE: zone, REGION: names.label_value()}
    space.cluster.api.create("", build_object("Node", node, metadata={"name": node, "labels": place}))
    space.create(build_object("ServiceAccount", account))
    port = {"name": names.dns_label(), "port": 80, "targetPort": target, "appProtocol": "http"}
    space.add_service(service, selector=selector, ports=[port])

    spec = {"serviceAccountName": account, "nodeName": node, "hostname": names.dns_label()}
    container = {"ports": [{"name": target, "containerPort": 8080}]}
    other_zone = zone.swapcase() if zone != zone.swapcase() else "other"
    space.add_pod(pod, selector | place, spec=spec, container=container, probe=None)
    space.add_pod("other", selector | {ZONE: other_zone}, container=container, probe=None)
    space.add_pod("client", place, spec=spec)
    space.expect("a client stays in its zone", Call(service), {pod}, client="client")

    setting = {"distribute": [{"from": f"eu/{zone}/*", "to": {f"eu/{other_zone}/*": 100}}]}
    rule = {"host": service, "trafficPolicy": {"loadBalancer": {"localityLbSetting": setting}}}
    space.create(build_object("DestinationRule", names.subdomain(), "networking.istio.io/v1", spec=rule))
    space.expect("a rule names both zones", Call(service), {"other"}, client="client")


def use_generated_names(parent: Namespace, args: argparse.Namespace) -> None:
    names = NameGenerator(args.seed)
    for namespace, node in zip(list_distinct(names.dns_label), list_distinct(names.subdomain), strict=True):
        space = parent.add_namespace(namespace)
        call_generated_service(space, names, node)
        space.remove_pods()
        parent.is_same &= space.is_same
