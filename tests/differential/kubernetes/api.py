"""A client of the Kubernetes API, with an administrator's rights."""

import contextlib
import http.client
import json
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from differential.mesh import SETUP_TIMEOUT_SECONDS, SetupError

Object = dict[str, Any]
# Takes the method, the path and the body.
RequestSender = Callable[[str, str, Object], None]

API_PORT = 6443
ADMIN_TOKEN = "admin-token"


class ApiError(SetupError):
    def __init__(self, request: str, status: int, body: str) -> None:
        super().__init__(f"{request} failed with {status}: {body}")
        self.status = status


def pluralize(kind: str) -> str:
    name = kind.lower()
    if name.endswith(("cy", "ry")):
        return f"{name[:-1]}ies"
    return name + ("es" if name.endswith("s") else "s")


def build_path(kind: str, namespace: str = "", name: str = "", version: str = "v1") -> str:
    prefix = "/api/v1" if version == "v1" else f"/apis/{version}"
    scope = f"/namespaces/{namespace}" if namespace else ""
    return f"{prefix}{scope}/{pluralize(kind)}/{name}".rstrip("/")


def build_object(kind: str, name: str, version: str = "v1", **fields: object) -> Object:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def send_request(
    connection: http.client.HTTPConnection, method: str, path: str, body: Object | None, persistence: str
) -> http.client.HTTPResponse:
    content_type = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {ADMIN_TOKEN}", "Content-Type": content_type, "Connection": persistence}
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    if response.status >= 300:
        raise ApiError(f"{method} {path}", response.status, response.read().decode())
    return response


class KubernetesApi:
    """Threads may share it, because each request has its own connection."""

    def __init__(self, address: str, certificate: Path, kubeconfig: Path) -> None:
        self.address = address
        self.kubeconfig = kubeconfig
        self._tls = ssl.create_default_context(cafile=certificate)
        cluster = {"server": f"https://{address}:{API_PORT}", "certificate-authority": str(certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": ADMIN_TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        kubeconfig.write_text(json.dumps(config))

    def _connect(self, timeout: float | None) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self.address, API_PORT, timeout=timeout, context=self._tls)

    def _send(self, method: str, path: str, body: Object | None, timeout: float | None) -> http.client.HTTPResponse:
        return send_request(self._connect(timeout), method, path, body, "close")

    @contextlib.contextmanager
    def keep_alive(self) -> Iterator[RequestSender]:
        """Lets one thread send many requests over one connection. Their responses are discarded."""
        with contextlib.closing(self._connect(SETUP_TIMEOUT_SECONDS)) as connection:

            def send(method: str, path: str, body: Object) -> None:
                send_request(connection, method, path, body, "keep-alive").read()

            yield send

    def request(self, method: str, path: str, body: Object | None = None) -> Object:
        with self._send(method, path, body, SETUP_TIMEOUT_SECONDS) as response:
            return dict(json.load(response))

    def find(self, path: str) -> Object | None:
        try:
            return self.request("GET", path)
        except ApiError as error:
            if error.status == 404:
                return None
            raise

    def create(self, namespace: str, manifest: Object) -> Object:
        return self.request("POST", build_path(manifest["kind"], namespace, version=manifest["apiVersion"]), manifest)

    def is_ready(self) -> bool:
        try:
            self._send("GET", "/readyz", None, SETUP_TIMEOUT_SECONDS).close()
        except ApiError:
            return False
        return True

    def watch(self, path: str) -> Iterator[tuple[str, Object]]:
        """Yields the type and the object of each event, starting with the objects that exist.

        Starts over after a restart of the API server, and misses deletions in between.
        """
        while True:
            with contextlib.suppress(OSError, http.client.HTTPException):
                if self.is_ready():
                    yield from self._watch_once(path)
            time.sleep(0.2)

    def _watch_once(self, path: str) -> Iterator[tuple[str, Object]]:
        with self._send("GET", f"{path}?watch=1&resourceVersion=0&timeoutSeconds=86400", None, None) as response:
            for line in response:
                event = json.loads(line)
                yield event["type"], event["object"]

    def kubectl(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        cache = self.kubeconfig.with_name("kubectl-cache")
        command = ["kubectl", f"--kubeconfig={self.kubeconfig}", f"--cache-dir={cache}", *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, text=True)

    def apply(self, manifests: str) -> None:
        done = self.kubectl("apply", "--filename=-", stdin=manifests)
        if done.returncode:
            raise SetupError(f"kubectl apply exited with {done.returncode}:\n{done.stderr}")
