"""What the measurements share."""

from dataclasses import dataclass

from differential.edge.lab import SHOP, Lab
from differential.edge.objects import NAMESPACE, Json, build_gateway, build_https_listener
from differential.mesh import Daemon, Service
from differential.soak.usage import sample_usage

LISTENER = "https"


@dataclass(frozen=True)
class Row:
    """A row without a bar only informs."""

    figure: str
    result: str
    bar: str = ""
    is_met: bool = True


def apply_gateway(lab: Lab, *routes: Json) -> None:
    lab.write_secret("site", SHOP)
    lab.apply("eu", [build_gateway(build_https_listener(LISTENER, 443, SHOP, "site")), *routes])


def start_replica(lab: Lab, region: str, service: str, number: int = 1) -> tuple[Daemon, Daemon]:
    """Returns an application that responds with the name of its region, and its proxy."""
    application, port = lab.start_fast_application(region)
    services = [Service(service, 80, port)]
    proxy = lab.start_proxy(region, f"{service}-{number}", NAMESPACE, services=services, account=service)
    return application, proxy


def read_own_megabytes(daemon: Daemon) -> float:
    return sample_usage(daemon)["memory KiB"] * 1024 / 1e6
