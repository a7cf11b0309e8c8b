"""Measures how long a new HTTPRoute takes from the API server to the ingress, while many others exist."""

import http.client
import random
import statistics
import time
from contextlib import closing

from differential.kubernetes.api import Object, build_object, build_path
from differential.kubernetes.cluster import build_definition
from differential.kubernetes.namespace import Namespace
from differential.mesh import SETUP_TIMEOUT_SECONDS, SetupError

GROUP = "gateway.networking.k8s.io"
VERSION = f"{GROUP}/v1"
PORT = 8080
SAMPLES = 100
# The pauses between samples vary, so that they do not fall in step with the controller's periodic work.
PAUSE_SECONDS = (0.1, 0.5)
POLL_SECONDS = 0.001
MEDIAN_MILLISECONDS_MAX = 30


def build_route(name: str) -> Object:
    rules = [{"backendRefs": [{"name": "web", "port": 80}]}]
    spec = {"parentRefs": [{"name": "public"}], "hostnames": [f"{name}.example"], "rules": rules}
    return build_object("HTTPRoute", name, VERSION, spec=spec)


def start_ingress(space: Namespace) -> str:
    """Returns the address of its pod."""
    for kind, scope in (("GatewayClass", "Cluster"), ("Gateway", "Namespaced"), ("HTTPRoute", "Namespaced")):
        definition = build_definition(kind, GROUP, scope)
        definition["metadata"]["annotations"] = {"api-approved.kubernetes.io": "unapproved, for a test"}
        space.cluster.api.create("", definition)
    space.cluster.install("ingress.enabled=true", "ingress.replicas=1")
    spec = {"gatewayClassName": "isthmus", "listeners": [{"name": "http", "port": PORT, "protocol": "HTTP"}]}
    space.create(build_object("Gateway", "public", VERSION, spec=spec))

    def list_addresses() -> list[str]:
        pods = space.cluster.kubelet.list_pods(space.name)
        return [pod.address for pod in pods if "ingress" in pod.containers and pod.is_ready]

    space.wait_until("the ingress is ready", list_addresses)
    return list_addresses()[0]


def wait_for_route(connection: http.client.HTTPConnection, name: str) -> set[int]:
    """Returns the statuses before the first 200."""
    statuses: set[int] = set()
    deadline = time.monotonic() + SETUP_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        connection.request("GET", "/", headers={"Host": f"{name}.example"})
        with connection.getresponse() as response:
            response.read()
        if response.status == 200:
            return statuses
        statuses.add(response.status)
        time.sleep(POLL_SECONDS)
    raise SetupError(f"route {name} responded only with {sorted(statuses)}")


def create_routes(space: Namespace, count: int) -> None:
    """Returns once the controller has written the status of each."""
    api, path = space.cluster.api, build_path("HTTPRoute", space.name, version=VERSION)
    with api.keep_alive() as send:
        for number in range(count):
            send("POST", path, build_route(f"old-{number}"))

    def has_statuses() -> bool:
        time.sleep(2)  # The list is large.
        return all("status" in route for route in api.request("GET", path)["items"])

    space.wait_until("every route has a status", has_statuses)


def measure(space: Namespace, routes: int, seed: int) -> None:
    if routes < 1:
        raise SetupError("--routes must be at least 1")
    space.add_service()
    space.add_pod("a")
    address, pauses = start_ingress(space), random.Random(seed)
    create_routes(space, routes)
    writes, totals = [], []
    ingress = http.client.HTTPConnection(address, PORT, timeout=SETUP_TIMEOUT_SECONDS)
    with space.cluster.api.keep_alive() as send, closing(ingress):
        wait_for_route(ingress, "old-0")
        for number in range(SAMPLES):
            time.sleep(pauses.uniform(*PAUSE_SECONDS))
            name, started = f"new-{number}", time.monotonic()
            send("POST", build_path("HTTPRoute", space.name, version=VERSION), build_route(name))
            writes.append(1000 * (time.monotonic() - started))
            statuses = wait_for_route(ingress, name) - {404}
            totals.append(1000 * (time.monotonic() - started))
            if statuses:
                space.report("between 404 and 200", f"route {name} responded with {sorted(statuses)}")
    print(f"new-routes: {SAMPLES} new routes beside {routes}, from the start of the API request")
    for what, times in (("the API server responds", writes), ("the route responds", totals)):
        median, p90 = statistics.median(times), statistics.quantiles(times, n=10)[-1]
        print(f"new-routes: until {what}: median {median:.1f} ms, p90 {p90:.1f} ms, maximum {max(times):.1f} ms")
    if (median := statistics.median(totals)) >= MEDIAN_MILLISECONDS_MAX:
        space.report("the median", f"{median:.1f} ms; the limit is {MEDIAN_MILLISECONDS_MAX} ms")
