"""Registers the nodes, schedules and runs their pods, and gives load balancers an address."""

import ipaddress
import threading
import traceback
from collections.abc import Callable
from pathlib import Path

from differential.kubernetes.api import ApiError, KubernetesApi, Object, build_object, build_path
from differential.kubernetes.kubelet.pod import PodWorker
from differential.mesh import HOST_ADDRESS, SetupError

NODE = "node-a"
# Has no kube-proxy and no DaemonSets, and gets only the pods that name it. They are on the same bridge.
OTHER_NODE = "node-b"
# A pod with this annotation is not run, and its scenario writes its status.
SIMULATED = "test.isthmus.dev/simulated"
LOAD_BALANCER_NETWORK = ipaddress.ip_network("198.51.100.0/24")


class Kubelet:
    def __init__(self, api: KubernetesApi, logs: Path) -> None:
        self._api = api
        self._logs = logs
        # The newest pod of each namespace and name.
        self._workers: dict[tuple[str, str], PodWorker] = {}
        self._failure = ""

    def start(self) -> None:
        for name, address in ((NODE, HOST_ADDRESS), (OTHER_NODE, "192.0.2.3")):
            status = {
                "addresses": [{"type": "InternalIP", "address": address}],
                "conditions": [{"type": "Ready", "status": "True"}],
            }
            node = build_object("Node", name, status=status)
            node["metadata"]["labels"] = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}
            self._api.create("", node)
        self._spawn(self._run_pods)
        self._spawn(self._assign_load_balancers)

    def find_pod(self, namespace: str, name: str) -> PodWorker | None:
        return next((worker for worker in self.list_pods(namespace) if worker.pod["metadata"]["name"] == name), None)

    def list_pods(self, namespace: str) -> list[PodWorker]:
        """Also raises the error of a thread that failed, because every wait for a pod calls it."""
        if self._failure:
            raise SetupError(f"the kubelet stand-in failed:\n{self._failure}")
        workers = self._workers.copy().items()
        return [worker for key, worker in workers if key[0] == namespace and not worker.has_ended.is_set()]

    def _spawn(self, task: Callable[[], None]) -> None:
        def supervise() -> None:
            try:
                task()
            except Exception:
                self._failure = self._failure or traceback.format_exc()

        threading.Thread(target=supervise, daemon=True).start()

    def _run_pods(self) -> None:
        for event, pod in self._api.watch(build_path("Pod")):
            metadata = pod["metadata"]
            if SIMULATED in metadata.get("annotations", {}):
                continue
            key = (metadata["namespace"], metadata["name"])
            worker = self._workers.get(key)
            if worker and worker.pod["metadata"]["uid"] == metadata["uid"]:
                worker.pod, worker.is_removed = pod, event == "DELETED"
            elif event != "DELETED" and "nodeName" in pod["spec"]:
                self._workers[key] = PodWorker(self._api, pod, self._logs)
                self._spawn(self._workers[key].run)
            elif event == "ADDED":
                self._schedule(pod)

    def _schedule(self, pod: Object) -> None:
        metadata = pod["metadata"]
        # A DaemonSet names the node in the pod's affinity.
        if OTHER_NODE in str(pod["spec"].get("affinity")):
            return
        binding = build_object("Binding", metadata["name"], target={"kind": "Node", "name": NODE})
        try:
            self._api.request("POST", build_path("Pod", metadata["namespace"], metadata["name"]) + "/binding", binding)
        except ApiError as error:
            if error.status not in (404, 409):  # The pod was deleted.
                raise

    def _assign_load_balancers(self) -> None:
        """kube-proxy routes these addresses, as it does for a cloud's."""
        addresses = iter(LOAD_BALANCER_NETWORK.hosts())
        for event, service in self._api.watch(build_path("Service")):
            if event == "ADDED" and service["spec"]["type"] == "LoadBalancer" and not service["status"]["loadBalancer"]:
                path = build_path("Service", service["metadata"]["namespace"], service["metadata"]["name"])
                status = {"loadBalancer": {"ingress": [{"ip": str(next(addresses))}]}}
                self._api.request("PATCH", f"{path}/status", {"status": status})
