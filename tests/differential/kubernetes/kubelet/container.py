"""Runs one container as a process, with its user, capabilities, probes and `preStop` hook."""

import http.client
import socket
import ssl
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from differential.kubernetes.api import Object
from differential.kubernetes.kubelet.filesystem import IMAGE_USER
from differential.kubernetes.kubelet.inputs import expand_variables
from differential.mesh import SetupError

ENTRYPOINT = ["/usr/bin/isthmus"]
# containerd's.
DEFAULT_CAPABILITIES = (
    "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE NET_RAW SETFCAP SETGID SETPCAP SETUID "
    "SYS_CHROOT"
).split()
RESTART_DELAY_SECONDS = 1.0
# A container that is not started or not ready is probed this often, whatever its period, to keep runs short.
WAITING_PROBE_SECONDS = 0.3

# The kubelet does not verify the certificate of an HTTPS probe.
_probe_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_probe_tls.check_hostname, _probe_tls.verify_mode = False, ssl.CERT_NONE


def format_now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def build_privilege_flags(pod_spec: Object, container: Object) -> list[str]:
    """Returns the flags of `setpriv`. As in Kubernetes, only root can use the capabilities."""
    context = pod_spec.get("securityContext", {}) | container.get("securityContext", {})
    flags = [f"--reuid={context.get('runAsUser', IMAGE_USER)}", f"--regid={context.get('runAsGroup', IMAGE_USER)}"]
    flags.append(f"--groups={context['fsGroup']}" if "fsGroup" in context else "--clear-groups")
    if context.get("allowPrivilegeEscalation") is False:
        flags.append("--no-new-privs")
    if not context.get("privileged"):
        dropped, added = (context.get("capabilities", {}).get(key, []) for key in ("drop", "add"))
        kept = [] if "ALL" in dropped else [name for name in DEFAULT_CAPABILITIES if name not in dropped]
        flags.append(",".join(["--bounding-set=-all", *(f"+{name.lower()}" for name in kept + added)]))
    return flags


class Container:
    """Its pod's thread drives it. Other threads may only call `execute`."""

    def __init__(self, spec: Object, address: str, prefix: list[str], environment: dict[str, str], log: Path) -> None:
        self.spec = spec
        self.is_started = False
        self.is_ready = False
        self._address = address
        self._prefix = prefix
        self._environment = environment
        self._log = log
        self.restarts = 0
        self._hook: threading.Thread | None = None
        self._is_signaled = False
        self._start()

    def _start(self) -> None:
        words = self.spec.get("command", ENTRYPOINT) + self.spec.get("args", [])
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._prefix + [expand_variables(word, self._environment) for word in words],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._started_at = format_now()
        self._restart_at: float | None = None
        self._probed_at: dict[str, float] = {}
        self._failures: Counter[str] = Counter()

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        return self._process.poll()

    def execute(self, command: Sequence[str]) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        return subprocess.Popen(
            [*self._prefix, *command], env=self._environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True
        )

    def _find_port(self, port: int | str) -> int:
        named = {entry.get("name"): entry["containerPort"] for entry in self.spec.get("ports", [])}
        return int(named.get(port, port))

    def _run_handler(self, handler: Object, timeout: float | None) -> bool:
        try:
            match handler:
                case {"exec": {"command": command}}:
                    with self.execute(command) as process:
                        try:
                            process.communicate(timeout=timeout)
                        except subprocess.TimeoutExpired:
                            process.kill()
                    return process.returncode == 0
                case {"httpGet": request}:
                    return 200 <= self._send_request(request, timeout) < 400
                case {"tcpSocket": {"port": port}}:
                    socket.create_connection((self._address, self._find_port(port)), timeout).close()
                case {"sleep": {"seconds": seconds}}:
                    time.sleep(seconds)
                case _:
                    raise SetupError(f"the kubelet stand-in does not support the handler {handler}")
        except OSError, http.client.HTTPException:
            return False
        return True

    def _send_request(self, request: Object, timeout: float | None) -> int:
        host, port = request.get("host", self._address), self._find_port(request["port"])
        connection = http.client.HTTPConnection(host, port, timeout=timeout)
        if request["scheme"] == "HTTPS":
            connection = http.client.HTTPSConnection(host, port, timeout=timeout, context=_probe_tls)
        headers = {header["name"]: header["value"] for header in request.get("httpHeaders", [])}
        try:
            connection.request("GET", request["path"], headers={"User-Agent": "kube-probe/1.34"} | headers)
            return connection.getresponse().status
        finally:
            connection.close()

    def _probe(self, kind: str, was_passing: bool) -> bool:
        """Runs the probe if it is due. Returns whether it counts as passing."""
        if not (probe := self.spec.get(kind)):
            return True
        period = probe["periodSeconds"] if was_passing else WAITING_PROBE_SECONDS
        if kind in self._probed_at and time.monotonic() < self._probed_at[kind] + period:
            return was_passing
        is_success = self._run_handler(probe, probe["timeoutSeconds"])
        self._probed_at[kind] = time.monotonic()
        self._failures[kind] = 0 if is_success else self._failures[kind] + 1
        return is_success or (was_passing and self._failures[kind] < probe["failureThreshold"])

    def update(self) -> None:
        """Runs the probes that are due. A startup probe may fail for any time."""
        self.is_started = self.exit_code is None and (self.is_started or self._probe("startupProbe", False))
        self.is_ready = self.is_started and self._probe("readinessProbe", self.is_ready)
        if self.is_started and not self._hook and not self._probe("livenessProbe", True):
            self.kill()

    def restart_if_exited(self) -> None:
        if self.exit_code is None:
            return
        self.is_started = self.is_ready = False
        self._restart_at = self._restart_at or time.monotonic() + RESTART_DELAY_SECONDS
        if time.monotonic() >= self._restart_at:
            self.restarts += 1
            self._start()

    def stop(self, *, may_signal: bool) -> None:
        """Starts the `preStop` hook. A later call sends SIGTERM, once the hook has ended."""
        if not self._hook:
            handler = self.spec.get("lifecycle", {}).get("preStop", {"sleep": {"seconds": 0}})
            self._hook = threading.Thread(target=self._run_handler, args=(handler, None), daemon=True)
            self._hook.start()
        if may_signal and not self._is_signaled and not self._hook.is_alive():
            self._is_signaled = True
            self._process.terminate()

    def kill(self) -> None:
        self._process.kill()

    def build_status(self) -> Object:
        state: Object = {"running": {"startedAt": self._started_at}}
        if (code := self.exit_code) is not None:
            state = {"terminated": {"exitCode": code if code >= 0 else 128 - code, "startedAt": self._started_at}}
        return {"state": state, "ready": self.is_ready, "started": self.is_started, "restartCount": self.restarts}
