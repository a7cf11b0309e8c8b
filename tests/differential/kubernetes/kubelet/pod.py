"""Takes one pod from its creation to its deletion, and reports its status."""

import json
import threading
import time
from pathlib import Path

from differential.kubernetes.api import ApiError, KubernetesApi, Object, build_path
from differential.kubernetes.control_plane import DNS_SERVICE_ADDRESS
from differential.kubernetes.kubelet import filesystem
from differential.kubernetes.kubelet.container import Container, build_privilege_flags, format_now
from differential.kubernetes.kubelet.inputs import MissingInputError, PodInputs
from differential.kubernetes.kubelet.network import CniError, PodNetwork
from differential.mesh import HOST_ADDRESS

TICK_SECONDS = 0.1
RETRY_SECONDS = 0.5
FILE_NAME_MAX = 255


def is_sidecar(container: Object) -> bool:
    return container.get("restartPolicy") == "Always"


class PodWorker:
    """`run` needs a thread of its own. Every pod has the restart policy `Always`."""

    def __init__(self, api: KubernetesApi, pod: Object, logs: Path) -> None:
        self.pod = pod
        self.containers: dict[str, Container] = {}
        self.is_ready = False
        # By `time.monotonic`, just before the API server was told.
        self.readiness_changed_at = 0.0
        self.waiting_for = ""
        self.is_removed = False
        self.has_ended = threading.Event()
        self._api = api
        self._metadata, self._spec = pod["metadata"], pod["spec"]
        self._path = build_path("Pod", self._metadata["namespace"], self._metadata["name"])
        self.logs = logs / f"{self._metadata['namespace']}_{self._metadata['name']}"[:FILE_NAME_MAX]
        self._directory = filesystem.STATE / "pods" / self._metadata["uid"]
        self._init_specs: list[Object] = self._spec.get("initContainers", [])
        self._network = None if self._spec.get("hostNetwork") else PodNetwork(self._metadata)
        self.address = self._network.address if self._network else HOST_ADDRESS
        self._addresses = {
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "hostIP": HOST_ADDRESS,
            "hostIPs": [{"ip": HOST_ADDRESS}],
        }
        self._inputs = PodInputs(api, pod | {"status": self._addresses})
        self._volumes: dict[str, Path] | None = None
        self._reported: Object = {}

    @property
    def is_terminating(self) -> bool:
        return self.is_removed or "deletionTimestamp" in self.pod["metadata"]

    @property
    def network_namespace(self) -> str:
        assert self._network
        return self._network.namespace

    def run(self) -> None:
        self.logs.mkdir(parents=True, exist_ok=True)
        if self._network:
            self._network.create()
        while not self.is_terminating:
            try:
                self._start_containers()
            except (MissingInputError, CniError, ApiError) as error:
                self.waiting_for = str(error)
                time.sleep(RETRY_SECONDS)
            self._update()
        self._terminate()

    def _start_containers(self) -> None:
        if self._volumes is None:
            volumes = {volume["name"]: self._inputs.create_volume(volume) for volume in self._spec.get("volumes", [])}
            if self._network:
                self._network.run_plugins("ADD")
            self._volumes = volumes
        for spec in self._init_specs + self._spec["containers"]:
            if spec["name"] not in self.containers:
                self.containers[spec["name"]] = self._create_container(spec, self._volumes)
                self.waiting_for = ""
            container = self.containers[spec["name"]]
            is_init = spec in self._init_specs
            if is_init and not is_sidecar(spec) and container.exit_code == 0:
                continue
            container.restart_if_exited()
            if is_init and not self._is_initialized() and not (is_sidecar(spec) and container.is_started):
                return

    def _is_initialized(self) -> bool:
        return self._spec["containers"][0]["name"] in self.containers

    def _create_container(self, spec: Object, volumes: dict[str, Path]) -> Container:
        environment = self._inputs.build_environment(spec)
        root, namespace = self._directory / spec["name"], self._metadata["namespace"]
        search = f"{namespace}.svc.cluster.local svc.cluster.local cluster.local"
        files = {
            "etc/resolv.conf": f"search {search}\nnameserver {DNS_SERVICE_ADDRESS}\noptions ndots:5\n",
            "etc/hosts": f"127.0.0.1 localhost\n{self.address} {self._metadata['name']}\n",
        }
        filesystem.create_root(root, files)
        for entry in sorted(spec.get("volumeMounts", []), key=lambda entry: str(entry["mountPath"])):
            source = volumes[entry["name"]] / entry.get("subPath", "")
            filesystem.bind(source, root / entry["mountPath"].lstrip("/"), read_only=entry.get("readOnly", False))
        if spec.get("securityContext", {}).get("readOnlyRootFilesystem"):
            filesystem.make_read_only(root)
        prefix = filesystem.build_entry_command(root, self._network.namespace if self._network else None)
        prefix += ["setpriv", *build_privilege_flags(self._spec, spec), "--"]
        for_kubectl = {"address": self.address, "prefix": prefix, "environment": environment}
        root.with_suffix(".json").write_text(json.dumps(for_kubectl))
        return Container(spec, self.address, prefix, environment, self.logs / f"{spec['name']}.log")

    def _update(self) -> None:
        for container in self.containers.values():
            container.update()
        self._report(self._build_status())
        time.sleep(TICK_SECONDS)

    def _build_container_status(self, spec: Object) -> Object:
        status = {"state": {"waiting": {"reason": "PodInitializing"}}, "ready": False, "restartCount": 0}
        if container := self.containers.get(spec["name"]):
            status = container.build_status()
        return status | {"name": spec["name"], "image": spec["image"], "imageID": ""}

    def _build_status(self) -> Object:
        lasting = [*filter(is_sidecar, self._init_specs), *self._spec["containers"]]
        are_ready = all(self._build_container_status(spec)["ready"] for spec in lasting)
        current = {entry["type"]: entry["status"] for entry in self.pod["status"].get("conditions", [])}
        gates = [current.get(gate["conditionType"]) == "True" for gate in self._spec.get("readinessGates", [])]
        conditions = {
            "Initialized": self._is_initialized(),
            "ContainersReady": are_ready,
            "Ready": are_ready and all(gates),
        }
        return self._addresses | {
            "phase": "Running" if self._is_initialized() else "Pending",
            "conditions": [{"type": name, "status": str(value)} for name, value in conditions.items()],
            "initContainerStatuses": [self._build_container_status(spec) for spec in self._init_specs],
            "containerStatuses": [self._build_container_status(spec) for spec in self._spec["containers"]],
        }

    def _report(self, status: Object) -> None:
        if status == self._reported or self.is_removed:
            return
        is_ready = {"type": "Ready", "status": "True"} in status["conditions"]
        if is_ready != self.is_ready:
            self.readiness_changed_at = time.monotonic()
        # Conditions are merged by type, so those of readiness gates stay.
        previous = self._reported.get("conditions", [])
        changed = [
            entry | {"lastTransitionTime": format_now()} for entry in status["conditions"] if entry not in previous
        ]
        patch = {"metadata": {"uid": self._metadata["uid"]}, "status": status | {"conditions": changed}}
        try:
            self._send("PATCH", f"{self._path}/status", patch)
        except ConnectionError:
            return  # The API server is down. The next update tries again.
        self._reported, self.is_ready = status, is_ready

    def _send(self, method: str, path: str, body: Object) -> None:
        try:
            self._api.request(method, path, body)
        except ApiError:
            # The pod may have been deleted by force, or replaced.
            if (pod := self._api.find(self._path)) and pod["metadata"]["uid"] == self._metadata["uid"]:
                raise

    def _terminate(self) -> None:
        """All hooks start at once. Sidecars get SIGTERM after the other containers have exited, the last one first."""
        started = time.monotonic()
        while running := [container for container in self.containers.values() if container.exit_code is None]:
            grace = 0 if self.is_removed else self.pod["metadata"]["deletionGracePeriodSeconds"]
            for container in running:
                if time.monotonic() >= started + grace:
                    container.kill()
                else:
                    container.stop(may_signal=not is_sidecar(container.spec) or container is running[-1])
            self._update()
        self._update()
        for name in self.containers:
            filesystem.unmount(self._directory / name)
        if self._network:
            self._network.remove()
        self._send("DELETE", self._path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self._metadata["uid"]}})
        self.has_ended.set()
