"""A mesh with an ingress, and the other programs around it."""

import contextlib
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

from differential.distance.link import FAR_ADDRESS
from differential.edge.certificates import VALID_DAYS, Authority, KeyPair
from differential.edge.objects import GATEWAY, NAMESPACE
from differential.mesh import Daemon, Mesh, allocate_port, run_program

SHOP, WIKI, VAULT, UNKNOWN = "shop.example", "wiki.example", "vault.example", "unknown.example"
# Chromium shares a connection only between hosts of one site.
BLOG = f"blog.{SHOP}"
# This machine, over an emulated link.
FAR = f"far.{SHOP}"
# Hosts outside the mesh. Their addresses are on the namespace's own loopback interface.
PARTNER, STRANGER, INTRANET = "partner.example", "stranger.example", "intranet.example"
PARTNER_ADDRESS, INTRANET_ADDRESS = "198.51.100.7", "10.99.0.7"

HAPROXY_DEFAULTS = """\
global
    nbthread 1
    maxconn 4000
defaults
    mode http
    timeout connect 10s
    timeout client 1h
    timeout server 1h
"""


def define_hosts(directory: Path) -> None:
    """Replaces the resolver's files in the run's mount namespace: not every program has an option like `--resolve`."""
    hosts = (
        f"127.0.0.1 localhost {socket.gethostname()} {SHOP} {BLOG} {WIKI} {VAULT} {UNKNOWN} api.{SHOP}\n"
        f"{FAR_ADDRESS} {FAR} api.{FAR}\n"
        f"{PARTNER_ADDRESS} {PARTNER} {STRANGER}\n{INTRANET_ADDRESS} {INTRANET}\n"
    )
    # Other names fail at once.
    for name, text in {"hosts": hosts, "resolv.conf": "nameserver 127.0.0.1\n"}.items():
        (directory / name).write_text(text)
        run_program("mount", "--bind", directory / name, f"/etc/{name}")
    for address in (PARTNER_ADDRESS, INTRANET_ADDRESS):
        run_program("ip", "address", "add", f"{address}/32", "dev", "lo")


class Lab(Mesh):
    def __init__(self, isthmus: Path, directory: Path) -> None:
        super().__init__(isthmus, directory)
        self.authority = Authority(self.directory / "servers.pem")

    def write_secret(
        self, name: str, *hosts: str, use_rsa: bool = False, days: tuple[int, int] = VALID_DAYS
    ) -> KeyPair:
        return self.authority.issue(self.directory / "secrets" / NAMESPACE / name, *hosts, use_rsa=use_rsa, days=days)

    def build_client_context(self, *protocols: str) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.authority.file)
        context.set_alpn_protocols(protocols or ["http/1.1"])
        return context

    def serve_gateway(self, settings: str = "", *, top_level: str = "") -> Daemon:
        """Serves the Gateway in `eu`. `settings` are lines of the `[ingress]` table."""
        table = f'[ingress]\ngateway = "{GATEWAY}"\ncertificates = "{self.directory / "secrets"}"\n{settings}'
        return self.start_ingress("eu", GATEWAY, NAMESPACE, f"{top_level}\n{table}")

    def start_haproxy(self, name: str, port: int, sections: str, *options: str) -> Daemon:
        return self.start_program(
            f"{name}.cfg", port, f"{HAPROXY_DEFAULTS}{sections}\n", "haproxy", *options, "-db", "-f"
        )

    def start_fast_application(self, body: str) -> tuple[Daemon, int]:
        """Starts a server that reads a request and responds with `body`. Returns its port too."""
        port = allocate_port()
        sections = f"""frontend application
            bind 127.0.0.1:{port}
            option http-buffer-request
            http-request return status 200 content-type text/plain string {body}"""
        return self.start_haproxy(f"application-{port}", port, sections), port


@contextlib.contextmanager
def open_lab(isthmus: Path, directory: Path) -> Iterator[Lab]:
    with Lab(isthmus, directory) as lab:
        yield lab
        lab.check_alive()
