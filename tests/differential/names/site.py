"""A mesh in network and mount namespaces of its own, with a second machine and a DNS server."""

import ctypes
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from differential.mesh import HOST_ADDRESS, Daemon, Mesh, Process, run_program

APP_USER = 1234
REMOTE_ADDRESS = "192.0.2.2"
REMOTE_ADDRESS_V6 = "2001:db8::2"
# The only name that the upstream DNS server has.
OUTSIDE_NAME, OUTSIDE_ADDRESS = "www.outside.test", "192.0.2.80"
CAPTURE = "outbound.capture = true\n"

CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), "cannot change namespaces")


def _enter_new_network() -> int:
    _check(_libc.unshare(CLONE_NEWNET))
    run_program("ip", "link", "set", "lo", "up")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def run_ip(*commands: str) -> None:
    run_program("ip", "-batch", "-", input="\n".join(commands))


def open_socket(user: int, address: str, kind: socket.SocketKind) -> socket.socket:
    """Returns a socket in the family of `address` that the firewall attributes to `user`."""
    _libc.setfsuid(user)
    try:
        opened = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    finally:
        _libc.setfsuid(0)
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return opened


def serve_tcp(address: str, port: int, handle: Callable[[socket.socket], object]) -> None:
    listener = open_socket(0, address, socket.SOCK_STREAM)
    listener.bind((address, port))
    listener.listen()

    def serve(connection: socket.socket) -> None:
        with connection, suppress(OSError):
            handle(connection)

    def accept() -> None:
        while True:
            threading.Thread(target=serve, args=[listener.accept()[0]], daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()


def encode_name(name: str) -> bytes:
    return b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"


def _respond(query: bytes) -> bytes:
    question = query[12 : query.index(0, 12) + 5]
    is_known = question[:-4] == encode_name(OUTSIDE_NAME)
    answers = int(is_known and question[-3] == 1)
    record = struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(OUTSIDE_ADDRESS)
    return (
        query[:2] + struct.pack("!5H", 0x8180 if is_known else 0x8183, 1, answers, 0, 0) + question + record * answers
    )


def serve_dns(address: str, port: int = 53) -> None:
    udp = open_socket(0, address, socket.SOCK_DGRAM)
    udp.bind((address, port))

    def serve_datagrams() -> None:
        while True:
            query, client = udp.recvfrom(4096)
            udp.sendto(_respond(query), client)

    def serve_stream(connection: socket.socket) -> None:
        while length := connection.recv(2, socket.MSG_WAITALL):
            response = _respond(connection.recv(int.from_bytes(length), socket.MSG_WAITALL))
            connection.sendall(len(response).to_bytes(2) + response)

    threading.Thread(target=serve_datagrams, daemon=True).start()
    serve_tcp(address, port, serve_stream)


class Site(Mesh):
    """Moves the calling thread into new namespaces. Daemons with `remote` in their name run on the second machine."""

    def __init__(self, isthmus: Path, directory: Path) -> None:
        super().__init__(isthmus, directory)
        self.registry_dns: dict[str, int] = {}
        self._remote = _enter_new_network()
        self._local = _enter_new_network()
        run_ip(f"link add out type veth peer name out netns /proc/{os.getpid()}/fd/{self._remote}")
        with self.on_remote():
            run_ip(f"address add {REMOTE_ADDRESS}/24 dev out", f"address add {REMOTE_ADDRESS_V6}/64 dev out nodad")
            run_ip("link set out up")
            serve_dns(REMOTE_ADDRESS)
            serve_dns(REMOTE_ADDRESS_V6)
        run_ip(f"address add {HOST_ADDRESS}/24 dev out", "address add 2001:db8::1/64 dev out nodad", "link set out up")
        run_ip(f"route add default via {REMOTE_ADDRESS}", f"route add default via {REMOTE_ADDRESS_V6}")

        _check(_libc.unshare(CLONE_NEWNS))
        self.set_resolver(REMOTE_ADDRESS)
        run_program("mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf")

    def set_resolver(self, server: str, options: str = "") -> None:
        """With one attempt, a lost query is a failed lookup."""
        text = f"nameserver {server}\nsearch corp.test\noptions attempts:1 timeout:30 {options}\n"
        (self.directory / "resolv.conf").write_text(text)

    @contextmanager
    def on_remote(self, is_remote: bool = True) -> Iterator[None]:
        with open("/proc/thread-self/ns/net") as before:
            _check(_libc.setns(self._remote if is_remote else self._local, CLONE_NEWNET))
            try:
                yield
            finally:
                _check(_libc.setns(before.fileno(), CLONE_NEWNET))

    def _write_config(self, region: str, name: str, settings: Mapping[str, Any], extra_toml: str) -> Path:
        settings, api = dict(settings), self._api_ports[region]
        if name.endswith("-registry"):
            self.registry_dns[region] = int(settings["listen"]["dns"].split(":")[1])
            settings["listen"]["api"] = f"0.0.0.0:{api}"
            settings["advertise"] = {"api": f"{HOST_ADDRESS}:{api}"}
        elif "remote" in name:
            settings["registry"] = [f"{HOST_ADDRESS}:{api}"]
        return super()._write_config(region, name, settings, extra_toml)

    def _spawn(self, command: str, config: Path, *options: str) -> Process:
        with self.on_remote("remote" in config.stem):
            return super()._spawn(command, config, *options)

    def _start_daemon(self, command: str, config: Path, admin: int, metrics: int, *options: str) -> Daemon:
        with self.on_remote("remote" in config.stem):
            return super()._start_daemon(command, config, admin, metrics, *options)


def dig(port: int, name: str, *options: str) -> list[str]:
    output = run_program("dig", "@127.0.0.1", "-p", port, "+short", "+timeout=30", name, *options)
    return sorted(output.splitlines())


def serve_text(port: int, text: str) -> int:
    """Responds to each HTTP request with `text`, and returns the port."""

    def respond(connection: socket.socket) -> None:
        with connection.makefile("rb") as lines:
            for line in lines:
                if line == b"\r\n":
                    connection.sendall(f"HTTP/1.1 200 OK\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())

    serve_tcp("127.0.0.1", port, respond)
    return port
