"""A second network namespace for the hosts outside the mesh, and the ways to open a connection."""

import contextlib
import ctypes
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

from differential.mesh import HOST_ADDRESS, SETUP_TIMEOUT_SECONDS, run_program

Dialer = Callable[[str, int], socket.socket]

CAPTURED_USER = 4242
# The far end of the run's default route, and the source address of outside clients.
OUTSIDE_ADDRESS = "192.0.2.2"
PARTNER_ADDRESS, BANK_ADDRESS = "198.51.100.7", "198.51.100.8"
PARTNER, STRANGER, BANK = "api.partner.example", "www.stranger.example", "api.bank.example"
WIKI_WILDCARD, WIKIS = "*.wiki.example", ("fr.wiki.example", "it.wiki.example", "www.wiki.example")

_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def create_outside(directory: Path) -> None:
    """The mounts affect only the run's mount namespace."""
    hosts = f"127.0.0.1 localhost {socket.gethostname()}\n{BANK_ADDRESS} {BANK}\n"
    hosts += f"{PARTNER_ADDRESS} {PARTNER} {STRANGER} {' '.join(WIKIS)}\n"
    for name, text in {"hosts": hosts, "resolv.conf": "nameserver 127.0.0.1\n"}.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o644)
        run_program("mount", "--bind", directory / name, f"/etc/{name}")
    run_program("mount", "-t", "tmpfs", "tmpfs", "/run")
    run_program("ip", "netns", "add", "outside")
    run_program("ip", "link", "set", "nowhere", "netns", "outside")
    commands = f"""link set lo up
        link set nowhere up
        address add {OUTSIDE_ADDRESS}/24 dev nowhere
        address add {PARTNER_ADDRESS}/32 dev lo
        address add {BANK_ADDRESS}/32 dev lo"""
    run_program("ip", "-netns", "outside", "-batch", "-", input=commands)


@contextlib.contextmanager
def enter_outside() -> Iterator[None]:
    """Moves this thread. The sockets and threads that it creates meanwhile stay outside."""

    def enter(descriptor: int) -> None:
        if _libc.setns(descriptor, _CLONE_NEWNET):
            raise RuntimeError(f"setns failed with errno {ctypes.get_errno()}")

    with open("/proc/thread-self/ns/net") as home, open("/run/netns/outside") as outside:
        enter(outside.fileno())
        try:
            yield
        finally:
            enter(home.fileno())


def dial_captured(host: str, port: int) -> socket.socket:
    """Resolves and connects through the client's sidecar: a socket belongs to its thread's file system user."""
    _libc.setfsuid(CAPTURED_USER)
    try:
        return socket.create_connection((socket.gethostbyname(host), port), SETUP_TIMEOUT_SECONDS)
    finally:
        _libc.setfsuid(0)


def dial_from_outside(_host: str, port: int) -> socket.socket:
    """Connects to the mesh's machine, without a sidecar."""
    with enter_outside():
        return socket.create_connection((HOST_ADDRESS, port), SETUP_TIMEOUT_SECONDS)


def dial_local(port: int) -> Dialer:
    return lambda _host, _port: socket.create_connection(("127.0.0.1", port), SETUP_TIMEOUT_SECONDS)
