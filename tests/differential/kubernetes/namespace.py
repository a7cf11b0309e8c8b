"""What a scenario works with: a namespace with injection, two clients, and the comparison between them."""

import contextlib
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

from differential.differences import Differences
from differential.kubernetes.api import Object, build_object, build_path
from differential.kubernetes.cluster import Cluster
from differential.kubernetes.kubelet.pod import PodWorker
from differential.kubernetes.manifests import HTTP_PORT, PYTHON, TCP_PORT, build_pod, build_template
from differential.mesh import SETUP_TIMEOUT_SECONDS, SetupError

PLAIN, MESHED = "client-plain", "client-meshed"
CLIENT = [*PYTHON, "/usr/share/client.py"]
FAILED = "failed"
POLL_SECONDS = 0.2
# A result counts once this many rounds in a row agree with it, so that a passing state does not.
ROUNDS = 3
# On a busy machine, a timeout alone would leave room for too few.
ATTEMPTS_MIN = 5 * ROUNDS


@dataclass(frozen=True)
class Call:
    """What a client does. One round has `count` requests."""

    host: str
    port: int = 80
    protocol: str = "http"
    count: int = 12

    def __str__(self) -> str:
        return f"addresses of {self.host}" if self.protocol == "dns" else f"{self.protocol}://{self.host}:{self.port}"


def lookup(host: str) -> Call:
    return Call(host, protocol="dns")


# These pods or addresses, or any pods of this number.
Expected = Collection[str] | int


def summarize(responses: Collection[str]) -> set[str]:
    """Returns the pods or addresses. All failures are the same, because a proxy reports them in its own way."""
    return {response.split()[0].rstrip(":") for response in responses}


def is_within(seen: set[str], expected: Expected) -> bool:
    return len(seen) <= expected and FAILED not in seen if isinstance(expected, int) else seen <= set(expected)


def is_complete(seen: set[str], expected: Expected) -> bool:
    return is_within(seen, expected) and len(seen) == (expected if isinstance(expected, int) else len(expected))


def describe(expected: Expected) -> str:
    return f"any {expected} of the pods" if isinstance(expected, int) else ", ".join(sorted(expected))


def poll(timeout: float, condition: Callable[[], bool]) -> bool:
    """Returns whether `condition` became true."""
    deadline, attempts = time.monotonic() + timeout, 0
    while not condition():
        attempts += 1
        if attempts >= ATTEMPTS_MIN and time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


class Namespace:
    def __init__(self, cluster: Cluster, name: str, differences: Differences, timeout: float) -> None:
        self.cluster = cluster
        self.name = name
        self.timeout = timeout
        self.is_same = True
        self._differences = differences
        labels = {"isthmus.dev/inject": "enabled"}
        cluster.api.create("", build_object("Namespace", name, metadata={"name": name, "labels": labels}))
        account = build_path("ServiceAccount", name, "default")
        self.wait_until("the default service account exists", lambda: cluster.api.find(account))

    def add_neighbor(self, suffix: str) -> Namespace:
        return self.add_namespace(f"{self.name}-{suffix}")

    def add_namespace(self, name: str) -> Namespace:
        return Namespace(self.cluster, name, self._differences, self.timeout)

    def wait_until(self, what: str, condition: Callable[[], object]) -> None:
        self.cluster.wait_until(what, self.name, condition)

    def report(self, step: str, detail: str) -> None:
        self.is_same = False
        self._differences.add(f"{self.name}: {step}", self.name, detail)

    def create(self, manifest: Object) -> Object:
        return self.cluster.api.create(self.name, manifest)

    def patch(self, kind: str, name: str, patch: Object) -> None:
        self.cluster.api.request("PATCH", build_path(kind, self.name, name), patch)

    def add_service(self, name: str = "web", **spec: object) -> Object:
        defaults = {"selector": {"app": name}, "ports": [HTTP_PORT, TCP_PORT]}
        return self.create(build_object("Service", name, spec=defaults | spec))

    def add_pod(self, name: str, labels: dict[str, str] | None = None, **options: Any) -> None:
        """Takes the options of `build_template`. The default labels match the Service `web`."""
        self.create(build_pod(name, build_template(labels or {"app": "web"}, **options)))

    def add_clients(self) -> None:
        for name in (PLAIN, MESHED):
            idle = {"command": ["sleep", "infinity"]}
            self.add_pod(name, {"app": "client"}, sidecar=name == MESHED, probe=None, container=idle)

    def delete_pod(self, name: str) -> None:
        self.cluster.api.request("DELETE", build_path("Pod", self.name, name))

    def wait_until_gone(self, name: str) -> None:
        self.wait_until(f"pod {name} is gone", lambda: not self.cluster.kubelet.find_pod(self.name, name))

    def remove_pods(self) -> None:
        """Frees the CPU for other scenarios."""
        self.cluster.api.request("DELETE", build_path("StatefulSet", self.name, version="apps/v1"))
        self.cluster.api.request("DELETE", build_path("Pod", self.name), {"gracePeriodSeconds": 0})

    def get_pod(self, name: str) -> PodWorker:
        """Waits until the pod's main container runs."""

        def find() -> PodWorker | None:
            pod = self.cluster.kubelet.find_pod(self.name, name)
            return pod if pod and "main" in pod.containers else None

        self.wait_until(f"pod {name} runs", find)
        if not (pod := find()):
            raise SetupError(f"pod {name} is gone")
        return pod

    def get_addresses(self, *pods: str) -> set[str]:
        return {self.get_pod(name).address for name in pods}

    def execute(self, pod: str, *command: str) -> str:
        output, errors = self.get_pod(pod).containers["main"].execute(command).communicate()
        return output + errors

    def set_ready(self, name: str, is_ready: bool) -> None:
        pod = self.get_pod(name)
        self.execute(name, *(["rm", "-f"] if is_ready else ["touch"]), "/tmp/unready")
        self.wait_until(f"pod {name} has Ready={is_ready}", lambda: pod.is_ready == is_ready)

    def call(self, client: str, call: Call) -> list[str]:
        return self.execute(client, *CLIENT, call.protocol, call.host, str(call.port), str(call.count)).splitlines()

    def _list_meshed_pods(self) -> set[str]:
        pods = self.cluster.kubelet.list_pods(self.name)
        return {pod.pod["metadata"]["name"] for pod in pods if "isthmus-proxy" in pod.containers}

    def _observe(self, client: str, call: Call, expected: Expected, mtls: bool, rounds: int, timeout: float) -> str:
        """Calls until the latest rounds reached all that is expected and nothing else. Otherwise returns what they saw.

        Balancing is random, so rounds add up, but each DNS answer must be complete.
        """
        streak: list[list[str]] = []
        latest: list[str] = []

        def run_round() -> bool:
            responses = self.call(client, call)
            latest[:] = [response for earlier in streak for response in earlier] + responses
            # A response is the pod's name alone if the request came in plain text.
            is_plain_text = mtls and not self._list_meshed_pods().isdisjoint(responses)
            is_partial = call.protocol == "dns" and not is_complete(summarize(responses), expected)
            streak.append(responses)
            if is_plain_text or is_partial or not is_within(summarize(latest), expected):
                streak.clear()
            return len(streak) >= rounds and is_complete(summarize(latest), expected)

        self.get_pod(client)
        if poll(timeout, run_round):
            return ""
        return ", ".join(f"{line} ({latest.count(line)})" for line in sorted(set(latest))) or "no output"

    def expect_plain(self, call: Call, expected: Expected) -> None:
        """Waits until Kubernetes does what the scenario says."""
        if seen := self._observe(PLAIN, call, expected, False, 1, SETUP_TIMEOUT_SECONDS):
            raise SetupError(f"{call} without a sidecar: expected {describe(expected)}, but got {seen}")

    def expect(self, step: str, call: Call, expected: Expected, *, mtls: bool = True, client: str = MESHED) -> None:
        """With `mtls`, HTTP requests must reach pods with a sidecar by mutual TLS, so bypassing the mesh fails."""
        mtls = mtls and call.protocol == "http" and client == MESHED
        if seen := self._observe(client, call, expected, mtls, ROUNDS, self.timeout):
            note = " (by mutual TLS, if the pod has a sidecar)" if mtls and expected != {FAILED} else ""
            self.report(step, f"{call}\nexpected: {describe(expected)}{note}\n{client} got: {seen}")

    def compare(self, step: str, call: Call, expected: Expected, *, mtls: bool = True) -> None:
        self.expect_plain(call, expected)
        self.expect(step, call, expected, mtls=mtls)

    @contextlib.contextmanager
    def time_removal(self, event: str, call: Call, pod: str) -> Iterator[list[float]]:
        """Prints when each client began its last request that reached `pod`, after the time that the block appends."""
        command = [*CLIENT, call.protocol, call.host, str(call.port), "0"]
        clients = [self.get_pod(client).containers["main"].execute(command) for client in (MESHED, PLAIN)]
        for client in clients:
            assert client.stdout
            client.stdout.readline()
        started: list[float] = []
        was_same, self.is_same = self.is_same, True
        try:
            yield started
        finally:
            outputs = [client.communicate()[0] for client in clients]
        last = [dict(line.split()[:2] for line in output.splitlines()).get(pod, started[0]) for output in outputs]
        meshed, plain = (f"{max(float(began) - started[0], 0):.2f} s" for began in last)
        meshed = meshed if self.is_same else f"more than {meshed}"
        self.is_same &= was_same
        print(f"time from {event} until no request arrives: {meshed} with a sidecar, {plain} without", flush=True)
