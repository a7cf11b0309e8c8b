"""A region with the service `pay.shop`, and a workload whose proxy serves the Workload API."""

import http.client
import http.server
import os
import ssl
import subprocess
from pathlib import Path

from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, Service, SetupError, allocate_port, wait_until
from differential.servers import BackgroundServer
from differential.spiffe_clients.issuer import Issuer

PAY_ID = "spiffe://eu/ns/shop/sa/pay"
WEB_ID = "spiffe://eu/ns/shop/sa/web"

# A check's name, what it got, and what it expected.
Result = tuple[str, object, object]


class CallerHandler(http.server.BaseHTTPRequestHandler):
    """Responds with the client's SPIFFE ID."""

    def do_GET(self) -> None:
        caller = self.headers.get("x-forwarded-client-cert", "").partition("URI=")[2]
        self.wfile.write(f"HTTP/1.0 200 OK\r\ncontent-length: {len(caller)}\r\n\r\n{caller}".encode())


def request_caller(connection: http.client.HTTPConnection) -> str:
    """Returns the ID that the application saw, the status of an error, or `refused`."""
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        body = response.read().decode()
        return body if response.status == 200 else str(response.status)
    except ssl.SSLCertVerificationError:
        raise
    except ssl.SSLError, ConnectionError:
        return "refused"


class Site(Mesh):
    def set_up(self, lifetime: str, registry_toml: str) -> None:
        self.bundle_port = allocate_port()
        self.socket, self.files = self.directory / "api.sock", self.directory / "svid"
        self.roots = self.files / "svid_bundle.pem"
        self.go_client = self.directory / "spiffeclient"
        if subprocess.run(
            ["go", "build", "-buildvcs=false", "-o", self.go_client],
            cwd=Path(__file__).parent / "go",
            env=os.environ | {"GOPROXY": "off"},
        ).returncode:
            raise SetupError("cannot build the Go client; run `go mod download` in spiffe_clients/go")
        os.environ["SPIFFE_ENDPOINT_SOCKET"] = f"unix://{self.socket}"
        self.issuer = Issuer(self.directory, self.bundle_port)
        settings = f'certificates.lifetime = "{lifetime}"\n{self.issuer.registry_toml(self.bundle_port)}'
        self.region = self.start_region("eu", registry_toml=settings + registry_toml)
        self.application_port = BackgroundServer(CallerHandler).port
        self.pay = self.start_proxy("eu", "pay", "shop", services=[Service("pay", 80, self.application_port)])
        settings = (
            f'spiffe = {{socket = "{self.socket}", directory = "{self.files}", federates_with = ["partner.example"]}}'
        )
        self.web = self.start_proxy("eu", "web", "shop", extra_toml=settings)

    def start_go(self, *args: str | Path) -> subprocess.Popen[str]:
        return subprocess.Popen([self.go_client, *args], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def connect(self, chain: Path, key: Path | None = None) -> http.client.HTTPSConnection:
        """A connection to `pay.shop` with OpenSSL."""
        context = ssl.create_default_context(cafile=self.roots)
        context.check_hostname = False
        context.load_cert_chain(chain, key)
        return http.client.HTTPSConnection(
            "127.0.0.1", self.pay.inbound, context=context, timeout=SETUP_TIMEOUT_SECONDS
        )

    def wait_for_response(self, name: str, key_pair: Path, expected: str) -> Result:
        wait_until(name, lambda: request_caller(self.connect(key_pair)) == expected)
        return name, request_caller(self.connect(key_pair)), expected

    def is_served_by_registry(self, chain: Path, key: Path) -> bool:
        """Whether a call gets any HTTP response. The registry has no host name that a gRPC client could verify."""
        url = f"https://127.0.0.1:{self.region.api}/isthmus.registry.v1.Certificates/Issue"
        return subprocess.run(["curl", "-sk", "--http2", "--cert", chain, "--key", key, "-d", "", url]).returncode == 0
