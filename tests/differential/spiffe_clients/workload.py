"""Checks the Workload API and the files."""

import http.client
import logging
import select
import subprocess
from collections.abc import Iterator
from pathlib import Path

import grpc  # type: ignore[import-untyped]
from spiffe import SpiffeId, WorkloadApiClient, X509Source
from spiffetls import dial
from spiffetls.tlsconfig.authorize import authorize_id

from differential.mesh import HOST_ADDRESS, SETUP_TIMEOUT_SECONDS, Service, allocate_port, wait_until
from differential.spiffe_clients.site import PAY_ID, WEB_ID, Result, Site, request_caller

DETECTION_SECONDS = 4


def call_method(socket: Path, method: str = "FetchX509SVID", header: str = "true", authority: str = "") -> str:
    """Returns the name of the status."""
    options = [("grpc.default_authority", authority)] if authority else []
    with grpc.insecure_channel(f"unix://{socket}", options) as channel:
        call = channel.unary_stream(f"/SpiffeWorkloadAPI/{method}")
        try:
            next(call(b"", metadata=[("workload.spiffe.io", header)], timeout=SETUP_TIMEOUT_SECONDS))
        except grpc.RpcError as error:
            return str(error.code().name)
    return "OK"


class Clients:
    """Long-running clients. Each call returns what identifies the certificate, and the ID that the service saw."""

    def __init__(self, site: Site) -> None:
        self._site, self._address = site, f"127.0.0.1:{site.pay.inbound}"
        self._go, self._source = site.start_go("call", PAY_ID), X509Source(timeout_in_seconds=SETUP_TIMEOUT_SECONDS)

    def call_all(self) -> dict[str, tuple[object, str]]:
        return {"go-spiffe": self._call_go(), "spiffe-tls": self._call_python(), "files": self._call_with_files()}

    def close(self) -> None:
        self._go.communicate()
        self._source.close()

    def _call_go(self) -> tuple[object, str]:
        assert self._go.stdout
        print(f"https://{self._address}", file=self._go.stdin, flush=True)
        serial, _, caller = self._go.stdout.readline().strip().partition(" ")
        return serial, caller

    def _call_python(self) -> tuple[object, str]:
        serial, response = self._source.get_x509_context().default_svid.leaf.serial_number, b""
        connection = dial(self._address, self._source, authorize_fn=authorize_id(SpiffeId(PAY_ID)))
        connection.sendall(b"GET / HTTP/1.1\r\nhost: pay.shop\r\nconnection: close\r\n\r\n")
        while not (body := response.partition(b"\r\n\r\n")[2]):
            response += connection.recv(4096)
        connection.close()
        return serial, body.decode()

    def _call_with_files(self) -> tuple[object, str]:
        version = (self._site.files / "..data").resolve()
        chain, key = version / "svid.pem", version / "svid_key.pem"
        return key.read_text(), request_caller(self._site.connect(chain, key))


def check_mutual_tls(clients: Clients) -> Iterator[Result]:
    for name, (_, caller) in clients.call_all().items():
        yield f"{name} completes mutual TLS", caller, WEB_ID


def check_rotation(clients: Clients) -> Iterator[Result]:
    # On each update, spiffe-tls tries to change the contexts of finished connections, and logs that it cannot.
    logging.getLogger("spiffe.workloadapi.x509_source").disabled = True
    first, callers = clients.call_all(), set[str]()

    def have_all_rotated() -> bool:
        latest = clients.call_all()
        callers.update(caller for _, caller in latest.values())
        return all(latest[name][0] != first[name][0] for name in first)

    wait_until("each client has a new certificate", have_all_rotated)
    yield f"{', '.join(first)} rotate without a failed call", callers, {WEB_ID}


def check_api(site: Site) -> Iterator[Result]:
    with WorkloadApiClient() as client:
        yield "bundles", [bundle.trust_domain.name for bundle in client.fetch_x509_bundles().bundles], ["eu"]
    yield "a path as the authority", call_method(site.socket, authority=str(site.socket)), "OK"
    yield "an unknown method", call_method(site.socket, "FetchWITSVID"), "UNIMPLEMENTED"
    yield "no security header", call_method(site.socket, header="false"), "INVALID_ARGUMENT"
    other = site.directory / "other.sock"
    site.start_proxy("eu", "other", "shop", extra_toml=f'spiffe = {{socket = "{other}", users = [1000]}}')
    yield "a user who is not listed", call_method(other), "PERMISSION_DENIED"
    yield "that user's request for a token", call_method(other, "FetchJWTSVID"), "PERMISSION_DENIED"
    own, key = site.directory / "eu-web/identity", site.files / "svid_key.pem"
    yield "modes", {oct(path.stat().st_mode & 0o777) for path in (site.socket, key)}, {"0o600"}
    yield "the registry serves the proxy", site.is_served_by_registry(own / "svid.pem", own / "key.pem"), True
    yield "the registry serves the application", site.is_served_by_registry(site.files / "svid.pem", key), False


def check_captured_port(site: Site) -> Iterator[Result]:
    inbound, port = allocate_port(), site.application_port
    settings = f'workload.address = "{HOST_ADDRESS}"\ninbound.listen = "0.0.0.0:{inbound}"\n'
    settings += f'inbound.capture = true\ninbound.handshake_timeout = "{DETECTION_SECONDS}s"'
    site.start_proxy("eu", "cart", "shop", services=[Service("cart", 80, port)], extra_toml=settings)
    # `isthmus capture` redirects only other machines' connections to the inbound port.
    rules = f"""add table ip spiffe
        add chain ip spiffe output {{ type nat hook output priority -100; }}
        add rule ip spiffe output ip daddr {HOST_ADDRESS} tcp dport {port} redirect to :{inbound}"""
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
    slow = http.client.HTTPConnection(HOST_ADDRESS, port, timeout=SETUP_TIMEOUT_SECONDS)
    slow.connect()
    output, _ = site.start_go("call", "spiffe://eu/ns/shop/sa/cart").communicate(f"https://{HOST_ADDRESS}:{port}")
    yield "mutual TLS on a captured HTTP port", output.split()[1:], [WEB_ID]
    yield (
        "a silent client outlasts the detection of TLS",
        select.select([slow.sock], [], [], DETECTION_SECONDS + 1)[0],
        [],
    )
    yield "it is then served in plain text", request_caller(slow), ""


def check_revocation(site: Site) -> Iterator[Result]:
    pair = site.files / "svid.pem", site.files / "svid_key.pem"
    site.cli("eu", "revoke", "workload", "eu-web")
    yield "a revoked workload's application", request_caller(site.connect(*pair)), "refused"


def check_restart(site: Site) -> Iterator[Result]:
    """Stops the registry, so it runs last."""
    for process in (site.region.registry.process, site.web.process):
        process.stop()
    command = [
        str(site.isthmus),
        "proxy",
        "--log=off",
        f"--config={site.web.config}",
        "--",
        str(site.go_client),
        "call",
        PAY_ID,
    ]
    done = subprocess.run(
        command, env={}, input=f"https://127.0.0.1:{site.pay.inbound}", stdout=subprocess.PIPE, text=True
    )
    yield "the proxy's command has an identity without the registry", done.stdout.split()[1:], [WEB_ID]
