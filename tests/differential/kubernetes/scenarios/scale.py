"""Measures the controller and a registry node in a large cluster whose pods keep changing. The pods do not run."""

import copy
import ipaddress
import os
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from differential.kubernetes.api import Object, RequestSender, build_object, build_path
from differential.kubernetes.cluster import SYSTEM_NAMESPACE, Cluster
from differential.kubernetes.kubelet.node import OTHER_NODE, SIMULATED
from differential.kubernetes.kubelet.pod import PodWorker
from differential.kubernetes.manifests import HTTP_PORT, build_pod, build_template
from differential.kubernetes.namespace import Namespace
from differential.mesh import SetupError, fetch_page

PODS_PER_SERVICE = 5
PODS_PER_NAMESPACE = 200
# Every tenth pod has no sidecar, so the controller publishes an endpoint for half of the Services.
PLAIN_EVERY = 10
CHANGES_PER_SECOND = 10
# Threads that call the API server, each for its own pods.
WRITERS = 7
FIRST_ADDRESS = ipaddress.ip_address("10.128.0.1")
REGISTRY_METRICS_PORT = 15021
CONTROLLER_MEGABYTES_MAX = 100
CONTROLLER_CPU_PERCENT_MAX = 5


@dataclass
class SimulatedPod:
    number: int
    generation: int = 0
    is_ready: bool = True

    @property
    def namespace(self) -> str:
        return f"scale-{self.number // PODS_PER_NAMESPACE}"

    @property
    def service(self) -> str:
        return f"app-{self.number // PODS_PER_SERVICE}"

    @property
    def name(self) -> str:
        return f"{self.service}-{self.number}-{self.generation}"

    @property
    def path(self) -> str:
        return build_path("Pod", self.namespace, self.name)

    @property
    def has_sidecar(self) -> bool:
        return self.number % PLAIN_EVERY != 1


class SimulatedWorkloads:
    """Writes pods and Services. The real controller manager writes their EndpointSlices."""

    def __init__(self, space: Namespace, count: int) -> None:
        self.pods = [SimulatedPod(number) for number in range(count)]
        self._space = space
        self._api = space.cluster.api
        plain = build_pod("template", build_template({}))
        # Copies of one injected pod have the size of real ones, without a call to the webhook for each.
        injected = self._api.request("POST", build_path("Pod", space.name) + "?dryRun=All", plain)
        self._templates = {False: plain, True: injected}

    def create(self) -> None:
        groups = [self.pods[at : at + PODS_PER_NAMESPACE] for at in range(0, len(self.pods), PODS_PER_NAMESPACE)]
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(self._fill_namespace, groups))

    def _fill_namespace(self, pods: list[SimulatedPod]) -> None:
        namespace = pods[0].namespace
        self._api.create("", build_object("Namespace", namespace))
        account = build_path("ServiceAccount", namespace, "default")
        self._space.wait_until("the default service account exists", lambda: self._api.find(account))
        with self._api.keep_alive() as send:
            for pod in pods:
                self._create_pod(send, pod)
            for name in sorted({pod.service for pod in pods}):
                spec = {"selector": {"app": name}, "ports": [HTTP_PORT]}
                send("POST", build_path("Service", namespace), build_object("Service", name, spec=spec))

    def _create_pod(self, send: RequestSender, pod: SimulatedPod) -> None:
        template = copy.deepcopy(self._templates[pod.has_sidecar])
        labels = {"app": pod.service, "version": "v1", "pod-template-hash": f"{pod.generation:010x}"}
        annotations = template["metadata"].get("annotations", {}) | {SIMULATED: "true"}
        metadata = {"name": pod.name, "labels": labels, "annotations": annotations}
        manifest = build_object("Pod", pod.name, metadata=metadata, spec=template["spec"] | {"nodeName": OTHER_NODE})
        send("POST", build_path("Pod", pod.namespace), manifest)
        self.set_ready(send, pod, True)

    def set_ready(self, send: RequestSender, pod: SimulatedPod, is_ready: bool) -> None:
        pod.is_ready = is_ready
        address = str(FIRST_ADDRESS + pod.generation * len(self.pods) + pod.number)
        conditions = [{"type": "Ready", "status": str(is_ready)}]
        status: Object = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions}
        send("PATCH", f"{pod.path}/status", {"status": status})

    def keep_changing(self, seconds: float, seed: int) -> float:
        """Returns the changes per second that the API server took."""
        steps, started = int(seconds * CHANGES_PER_SECOND), time.monotonic()

        def write(writer: int) -> None:
            pods, choose = self.pods[writer::WRITERS], random.Random(seed + writer).choice
            with self._api.keep_alive() as send:
                for step in range(writer, steps, WRITERS):
                    time.sleep(max(0, started + step / CHANGES_PER_SECOND - time.monotonic()))
                    self._change(send, choose(pods), step)

        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(write, range(WRITERS)))
        return steps / max(seconds, time.monotonic() - started)

    def _change(self, send: RequestSender, pod: SimulatedPod, step: int) -> None:
        """In turn, a pod changes its readiness, changes a label, or is replaced by one with a new address."""
        if step % 3 == 0:
            self.set_ready(send, pod, not pod.is_ready)
        elif step % 3 == 1:
            send("PATCH", pod.path, {"metadata": {"labels": {"version": f"v{step}"}}})
        else:
            send("DELETE", pod.path, {"gracePeriodSeconds": 0})
            pod.generation += 1
            self._create_pod(send, pod)

    def wait_until_published(self) -> None:
        """Only the ready pods without a sidecar are in the catalog, because no sidecar runs."""
        expected = sum(pod.is_ready and not pod.has_sidecar for pod in self.pods)
        cluster = self._space.cluster
        cluster.wait_until(
            f"the registry has {expected} endpoints", SYSTEM_NAMESPACE, lambda: count_endpoints(cluster) == expected
        )


def find_component(cluster: Cluster, name: str) -> PodWorker:
    pods = cluster.kubelet.list_pods(SYSTEM_NAMESPACE)
    found = [pod for pod in pods if pod.pod["metadata"]["name"].startswith(f"isthmus-{name}-")]
    if len(found) != 1:
        raise SetupError(f"expected one pod of the {name}, but found {len(found)}")
    return found[0]


def count_endpoints(cluster: Cluster) -> float | None:
    address = find_component(cluster, "registry").address
    _, page = fetch_page(REGISTRY_METRICS_PORT, "/metrics", host=address)
    found = re.search(r"^isthmus_registry_endpoints(?:\{.*\})? (\S+)$", page, re.MULTILINE)
    return float(found[1]) if found else None


class ProcessMeter:
    """Reads the usage of one process. A restart is an error, since it would reset the figures."""

    def __init__(self, pod: PodWorker) -> None:
        self._directory = Path("/proc", str(pod.containers[pod.pod["spec"]["containers"][0]["name"]].pid))
        if (program := (self._directory / "comm").read_text().strip()) != "isthmus":
            raise SetupError(f"{self._directory} is {program}, not isthmus")
        self._started = (time.monotonic(), self._read_cpu_seconds())

    def _read(self, name: str) -> str:
        try:
            return (self._directory / name).read_text()
        except OSError:
            raise SetupError(f"process {self._directory.name} ended during the measurement") from None

    def _read_cpu_seconds(self) -> float:
        user, system = self._read("stat").rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def read_cpu_percent(self) -> float:
        return 100 * (self._read_cpu_seconds() - self._started[1]) / (time.monotonic() - self._started[0])

    def read_megabytes(self, field: str) -> float:
        return int(self._read("status").partition(f"{field}:")[2].split()[0]) * 1024 / 1e6


def restart_components(cluster: Cluster) -> None:
    """Makes both list the whole cluster, so that their peak memory includes that."""
    cluster.scale_registry(0)
    cluster.scale_registry(1)
    old = find_component(cluster, "controller")
    cluster.api.request("DELETE", build_path("Pod", SYSTEM_NAMESPACE, old.pod["metadata"]["name"]))
    cluster.wait_until("the old controller is gone", SYSTEM_NAMESPACE, old.has_ended.is_set)
    cluster.wait_until("Isthmus is ready", SYSTEM_NAMESPACE, cluster.is_rolled_out)


def measure(space: Namespace, pods: int, seconds: float, seed: int) -> None:
    if pods < PLAIN_EVERY:
        raise SetupError(f"--pods must be at least {PLAIN_EVERY}")
    workloads, started = SimulatedWorkloads(space, pods), time.monotonic()
    workloads.create()
    workloads.wait_until_published()
    print(f"scale: created {pods} pods ({time.monotonic() - started:.0f} s)", flush=True)
    restart_components(space.cluster)
    # The new controller publishes a change only after it has listed everything.
    with space.cluster.api.keep_alive() as send:
        workloads.set_ready(send, workloads.pods[1], False)
    workloads.wait_until_published()

    meters = {name: ProcessMeter(find_component(space.cluster, name)) for name in ("controller", "registry")}
    rate = workloads.keep_changing(seconds, seed)
    cpu = {name: meter.read_cpu_percent() for name, meter in meters.items()}
    workloads.wait_until_published()

    services = len({pod.service for pod in workloads.pods})
    print(f"scale: {pods} pods, {services} Services, {rate:.1f} changes a second")
    for name, meter in meters.items():
        memory = f"{meter.read_megabytes('VmRSS'):.0f} MB resident, {meter.read_megabytes('VmHWM'):.0f} MB at the peak"
        print(f"scale: {name}: {memory}, {cpu[name]:.1f} % of a core", flush=True)
    if rate < 0.95 * CHANGES_PER_SECOND:
        space.report("the rate of changes", f"the API server took {rate:.1f} a second, not {CHANGES_PER_SECOND}")
    if (peak := meters["controller"].read_megabytes("VmHWM")) >= CONTROLLER_MEGABYTES_MAX:
        space.report("the controller's memory", f"{peak:.0f} MB; the limit is {CONTROLLER_MEGABYTES_MAX} MB")
    if cpu["controller"] >= CONTROLLER_CPU_PERCENT_MAX:
        space.report("the controller's CPU", f"{cpu['controller']:.1f} %; the limit is {CONTROLLER_CPU_PERCENT_MAX} %")
