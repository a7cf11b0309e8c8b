"""A real API server for kubectl: by TLS on port 6443, and in plain text behind `kubectl proxy` on port 8001.

The API server relays `kubectl exec` to the kubelet of the pod `shell`. That kubelet is a stand-in, which runs the
command here.
"""

import asyncio
import json
import ssl
import subprocess
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from websockets.asyncio.server import ServerConnection, serve
from websockets.typing import Subprotocol

from differential.kubernetes.api import KubernetesApi, build_object, build_path
from differential.kubernetes.control_plane import ControlPlane
from differential.mesh import HOST_ADDRESS, wait_until

KUBELET_PORT = 10250
# The first byte of a message is its channel.
STDIN, STDOUT, STDERR, STATUS, CLOSE = (bytes([channel]) for channel in (0, 1, 2, 3, 255))


async def execute(client: ServerConnection) -> None:
    assert client.request
    query, pipe = parse_qs(urlsplit(client.request.path).query), subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*query["command"], stdin=pipe, stdout=pipe, stderr=pipe)

    async def copy_input() -> None:
        assert process.stdin
        async for message in client:
            if message == CLOSE + STDIN:
                process.stdin.close()
            elif isinstance(message, bytes) and message.startswith(STDIN):
                process.stdin.write(message[1:])
                await process.stdin.drain()

    async def copy_output(channel: bytes, output: asyncio.StreamReader | None) -> None:
        while output and (data := await output.read(32768)):
            await client.send(channel + data)

    copying = asyncio.create_task(copy_input())
    await asyncio.gather(copy_output(STDOUT, process.stdout), copy_output(STDERR, process.stderr))
    code = await process.wait()
    causes = [{"reason": "ExitCode", "message": str(code)}]
    failure = {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": causes}}
    await client.send(STATUS + json.dumps(failure if code else {"status": "Success"}).encode())
    copying.cancel()


def create_pod(api: KubernetesApi) -> None:
    status = {
        "addresses": [{"type": "InternalIP", "address": HOST_ADDRESS}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": KUBELET_PORT}},
    }
    api.create("", build_object("Node", "node", status=status))
    wait_until("the default namespace exists", lambda: api.find(build_path("Namespace", name="default")))
    api.create("default", build_object("ServiceAccount", "default"))
    spec = {"nodeName": "node", "containers": [{"name": "main", "image": "test"}]}
    api.create("default", build_object("Pod", "shell", spec=spec))


async def main() -> None:
    directory = Path.cwd()
    # Otherwise the API server translates the WebSocket to SPDY, which the stand-in does not speak.
    gate = "--feature-gates=TranslateStreamCloseWebsocketRequests=false"
    api = ControlPlane(directory).start_api_server(directory / "etcd", gate)
    create_pod(api)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("certificates/apiserver.crt", "certificates/apiserver.key")
    protocols = [Subprotocol("v5.channel.k8s.io")]
    async with serve(execute, HOST_ADDRESS, KUBELET_PORT, ssl=tls, subprotocols=protocols):
        # By default it refuses `exec`, and host names other than localhost.
        flags = [f"--kubeconfig={api.kubeconfig}", "--reject-paths=^$", r"--accept-hosts=^(127\.0\.0\.1|kube\.shop)$"]
        await (await asyncio.create_subprocess_exec("kubectl", "proxy", *flags)).wait()


if __name__ == "__main__":
    asyncio.run(main())
