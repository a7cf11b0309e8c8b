"""Usage: kubectl.py KUBECTL CONTAINERS --context NAME --namespace NAME COMMAND...

Does `exec` and `port-forward` itself, because the kubelet stand-in serves no streams. The real KUBECTL does the rest.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any


def find_container(kubectl: list[str], containers: Path, target: str) -> Any:
    """Prefers a ready pod of a Service or Deployment, like kubectl."""
    kind, _, name = target.rpartition("/")
    selector = f"--selector=app.kubernetes.io/name={name}" if kind else f"--field-selector=metadata.name={name}"
    pods = json.loads(subprocess.check_output([*kubectl, "get", "pods", selector, "--output=json"]))["items"]
    statuses = [(status, pod) for pod in pods for status in pod["status"].get("containerStatuses", [])]
    for status, pod in sorted(statuses, key=lambda pair: not pair[0]["ready"]):
        if "running" in status["state"]:
            return json.loads((containers / pod["metadata"]["uid"] / f"{status['name']}.json").read_text())
    sys.exit(f"error: {target} has no running container")


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def forward(address: str, port: int) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    print(f"Forwarding from 127.0.0.1:{listener.getsockname()[1]} -> {port}", flush=True)
    while True:
        client = listener.accept()[0]
        server = socket.create_connection((address, port))
        for pair in ((client, server), (server, client)):
            threading.Thread(target=copy, args=pair, daemon=True).start()


def main() -> None:
    kubectl, containers = [sys.argv[1], *sys.argv[3:7]], Path(sys.argv[2])
    match sys.argv[7:]:
        case ["exec", target, *words]:
            container = find_container(kubectl, containers, target)
            command = container["prefix"] + words[words.index("--") + 1 :]
            stdin = None if "--stdin" in words else subprocess.DEVNULL
            sys.exit(subprocess.call(command, env=container["environment"], stdin=stdin))
        case ["port-forward", target, port]:
            forward(find_container(kubectl, containers, target)["address"], int(port.lstrip(":")))
        case words:
            os.execv(kubectl[0], kubectl + words)


if __name__ == "__main__":
    main()
