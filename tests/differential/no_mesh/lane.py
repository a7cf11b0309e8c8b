"""Runs cases one at a time against its own servers, directly or by one of the ways into the mesh."""

import asyncio
import ctypes
import functools
import socket
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Literal, get_args

from differential.mesh import Proxy, Service, Upstream, allocate_port
from differential.no_mesh.http1 import Http1Client, Http1Server, TcpEnd
from differential.no_mesh.http2 import Http2End
from differential.no_mesh.recording import Connection, Recording
from differential.no_mesh.script import STREAM_LIMITS, Case, Protocol

Route = Literal["direct", "http_proxy", "upstream", "captured"]
MESH_ROUTES: tuple[Route, ...] = ("http_proxy", "upstream", "captured")
PROTOCOLS: tuple[Protocol, ...] = get_args(Protocol)

NAMESPACE = "shop"
SERVICE_PORT = 80
CAPTURED_USER = 65534


def format_host(protocol: Protocol, lane: int) -> str:
    return f"{protocol}-{lane}.{NAMESPACE}"


class Entrances:
    """The client's proxy, and the virtual address of each service."""

    def __init__(self, proxy: Proxy, addresses: Mapping[str, str]) -> None:
        self.proxy = proxy
        self.addresses = addresses
        # The firewall matches the file system user that created a socket, which Linux keeps per thread.
        self._captured = ThreadPoolExecutor(1, initializer=ctypes.CDLL(None).setfsuid, initargs=(CAPTURED_USER,))

    def create_socket(self, route: Route) -> socket.socket:
        created = self._captured.submit(socket.socket).result() if route == "captured" else socket.socket()
        created.setblocking(False)
        return created


class Lane:
    """One service per protocol. No other lane uses them, so a case may break their connections."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.services = {
            protocol: Service(f"{protocol}-{number}", SERVICE_PORT, allocate_port(), protocol.removesuffix("-few"))
            for protocol in PROTOCOLS
        }
        self._recording = Recording(-1, Case("tcp", "", []))
        self._hung_cases: set[bytes] = set()
        self._servers: list[asyncio.Server] = []

    async def listen(self) -> None:
        for protocol, service in self.services.items():
            accept = functools.partial(self._create_server_end, protocol)
            self._servers.append(await asyncio.get_running_loop().create_server(accept, "127.0.0.1", service.app_port))

    def _create_server_end(self, protocol: Protocol) -> Connection:
        if protocol in STREAM_LIMITS:
            return Http2End(lambda: self._recording, "request", STREAM_LIMITS[protocol])
        return (TcpEnd if protocol == "tcp" else Http1Server)(lambda: self._recording, "request")

    async def run(self, number: int, case: Case, route: Route, entrances: Entrances, timeout: float) -> Recording:
        recording = self._recording = Recording(number, case, self._hung_cases)
        clients: list[Connection] = []
        try:
            async with asyncio.timeout(timeout):
                for _ in range(case.connections):
                    clients.append(await self._connect(recording, route, entrances))
                await self._run_clients(recording, clients)
                await recording.until_server(recording.is_server_done)
        except TimeoutError:
            recording.is_timed_out = True
            self._hung_cases.add(b"%d" % number)
        except ConnectionError as error:
            recording.responses[0].finish(f"not connected: {error}")
        for message in recording.responses + [request for requests in recording.requests for request in requests]:
            message.finish("hung")
        for task in recording.server_tasks:
            if task.done():
                task.result()
            task.cancel()
        for client in clients:
            client.close()
        await asyncio.gather(*recording.server_tasks, return_exceptions=True)
        return recording

    async def _run_clients(self, recording: Recording, clients: list[Connection]) -> None:
        match clients[0]:
            case TcpEnd() as client:
                await client.run_client()
            case Http1Client() as client:
                await client.run_client(format_host("http", self.number).encode())
            case _:
                ends = [end for end in clients if isinstance(end, Http2End)]
                indexes = range(len(recording.case.exchanges))
                await asyncio.gather(*(ends[index % len(ends)].run_client(index) for index in indexes))

    async def _connect(self, recording: Recording, route: Route, entrances: Entrances) -> Connection:
        loop, protocol = asyncio.get_running_loop(), recording.case.protocol
        host = format_host(protocol, self.number)
        address = {
            "direct": ("127.0.0.1", self.services[protocol].app_port),
            "http_proxy": ("127.0.0.1", entrances.proxy.outbound),
            "upstream": ("127.0.0.1", entrances.proxy.upstreams[Upstream(host, SERVICE_PORT)]),
            "captured": (entrances.addresses[host], SERVICE_PORT),
        }[route]
        connected = entrances.create_socket(route)
        await loop.sock_connect(connected, address)
        client: Connection
        if protocol == "tcp":
            client = TcpEnd(lambda: recording, "response")
            if route == "http_proxy":
                await open_tunnel(connected, f"{host}:{SERVICE_PORT}")
        elif protocol == "http":
            client = Http1Client(lambda: recording, "response")
            client.origin = f"http://{host}".encode() if route == "http_proxy" else b""
        else:
            client = Http2End(lambda: recording, "response")
        await loop.create_connection(lambda: client, sock=connected)
        return client


async def open_tunnel(connected: socket.socket, authority: str) -> None:
    """Sends CONNECT, and reads no further than the end of the response."""
    loop, head = asyncio.get_running_loop(), b""
    await loop.sock_sendall(connected, f"CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n\r\n".encode())
    while not head.endswith(b"\r\n\r\n") and (byte := await loop.sock_recv(connected, 1)):
        head += byte
    if not head.startswith(b"HTTP/1.1 200"):
        connected.close()
        raise ConnectionError(f"CONNECT got {head!r}")
