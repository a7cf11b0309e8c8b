"""What a container reads from its pod and from the API: environment variables and volumes."""

import base64
import os
import re
from pathlib import Path
from typing import Any

from differential.kubernetes.api import KubernetesApi, Object, build_path
from differential.kubernetes.control_plane import API_SERVICE_ADDRESS
from differential.kubernetes.kubelet.filesystem import NODE_ROOT, STATE
from differential.mesh import SetupError


class MissingInputError(Exception):
    """A ConfigMap or Secret does not exist yet. The kubelet tries again."""


def expand_variables(text: str, environment: dict[str, str]) -> str:
    """Replaces `$(NAME)` if the variable is defined, and `$$` by `$`."""
    return re.sub(r"\$\$|\$\(([^)]+)\)", lambda m: environment.get(m[1], m[0]) if m[1] else "$", text)


def read_field(pod: Object, path: str) -> str:
    if entry := re.fullmatch(r"metadata\.(\w+)\['(.+)'\]", path):
        return str(pod["metadata"].get(entry[1], {}).get(entry[2], ""))
    section, name = path.split(".")
    value = pod[section][name]
    if isinstance(value, dict):
        return "\n".join(f'{key}="{item}"' for key, item in sorted(value.items()))
    return ",".join(item["ip"] for item in value) if isinstance(value, list) else str(value)


class PodInputs:
    """Reads each input once: tokens outlast a run, and volumes are not updated."""

    def __init__(self, api: KubernetesApi, pod: Object) -> None:
        self._api = api
        self._pod = pod
        self._namespace: str = pod["metadata"]["namespace"]

    def _read_data(self, kind: str, name: str, reference: Object) -> dict[str, str]:
        found = self._api.find(build_path(kind, self._namespace, name))
        if not found and not reference.get("optional"):
            raise MissingInputError(f"{kind} {name} not found")
        data: dict[str, str] = (found or {}).get("data", {})
        return {key: base64.b64decode(value).decode() for key, value in data.items()} if kind == "Secret" else data

    def build_environment(self, container: Object) -> dict[str, str]:
        environment = {
            "PATH": "/usr/sbin:/usr/bin",
            "HOSTNAME": self._pod["metadata"]["name"],
            "KUBERNETES_SERVICE_HOST": API_SERVICE_ADDRESS,
            "KUBERNETES_SERVICE_PORT": "443",
        }
        for variable in container.get("env", []):
            match variable.get("valueFrom"):
                case None:
                    value = expand_variables(variable.get("value", ""), environment)
                case {"fieldRef": reference}:
                    value = read_field(self._pod, reference["fieldPath"])
                case {"configMapKeyRef": reference}:
                    value = self._read_data("ConfigMap", reference["name"], reference).get(reference["key"], "")
                case source:
                    raise SetupError(f"the kubelet stand-in does not support the variable source {source}")
            environment[variable["name"]] = value
        return environment

    def _request_token(self, source: Object) -> str:
        metadata = self._pod["metadata"]
        spec = {
            "audiences": [source["audience"]] if "audience" in source else [],
            "expirationSeconds": source["expirationSeconds"],
            "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]},
        }
        account = build_path("ServiceAccount", self._namespace, self._pod["spec"]["serviceAccountName"])
        return str(self._api.request("POST", f"{account}/token", {"spec": spec})["status"]["token"])

    def _read_files(self, source: dict[str, Any]) -> dict[str, str]:
        match source:
            case {"projected": {"sources": sources}}:
                return {path: text for part in sources for path, text in self._read_files(part).items()}
            case {"serviceAccountToken": token}:
                return {token["path"]: self._request_token(token)}
            case {"downwardAPI": {"items": items}}:
                return {item["path"]: read_field(self._pod, item["fieldRef"]["fieldPath"]) for item in items}
            case {"configMap": reference}:
                data = self._read_data("ConfigMap", reference["name"], reference)
            case {"secret": reference}:
                data = self._read_data("Secret", reference.get("secretName") or reference["name"], reference)
            case _:
                raise SetupError(f"the kubelet stand-in does not support the volume {source}")
        return {item["path"]: data[item["key"]] for item in reference["items"]} if "items" in reference else data

    def create_volume(self, volume: Object) -> Path:
        if "hostPath" in volume:
            path = NODE_ROOT / str(volume["hostPath"]["path"]).lstrip("/")
            path.mkdir(parents=True, exist_ok=True)
            return path
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        path = STATE / "volumes" / self._namespace / str(claim or self._pod["metadata"]["uid"] + volume["name"])
        path.mkdir(parents=True, exist_ok=True)
        mode = 0o777 if "emptyDir" in volume else 0o755
        if (group := self._pod["spec"].get("securityContext", {}).get("fsGroup")) is not None:
            os.chown(path, -1, group)
            mode |= 0o2070
        path.chmod(mode)
        if not claim and "emptyDir" not in volume:
            for name, text in self._read_files(volume).items():
                (path / name).write_text(text)
        return path
