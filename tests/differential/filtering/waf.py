"""The WAF guide: nginx with the Core Rule Set gives the same verdicts in the mesh as alone."""

import hashlib
import shlex
import signal
import textwrap
from concurrent.futures import ThreadPoolExecutor

from differential.checks import eventually, expect
from differential.edge.checks.applications import DescribingServer
from differential.edge.objects import NAMESPACE, build_route, build_rule
from differential.filtering.site import FORM, JSON, Request, read_blocks, start_ingress
from differential.mesh import Daemon, Mesh, Service, allocate_port, run_program

PAGE = "waf.md"
# One process, so that one signal stops it.
NGINX = """\
load_module /usr/lib/nginx/modules/ngx_http_modsecurity_module.so;
daemon off;
master_process off;
error_log stderr;
pid {pid};
events {{}}
http {{
{server}
}}
"""
HOME = Request("/")
BLOCKED = {
    "SQL in the query": Request("/?id=1%27%20OR%20%271%27=%271"),
    "file in the query": Request("/?file=../../etc/passwd"),
    "SQL in a cookie": Request("/", {"cookie": "a=1; id=1' OR '1'='1"}),
    "script in the referer": Request("/", {"referer": "<script>alert(1)</script>"}),
    "scanner": Request("/", {"user-agent": "sqlmap/1.7"}),
    "crawler": Request("/", {"user-agent": "CCBot/2.0"}),
    "script in a form": Request("/", FORM, b"text=<script>alert(1)</script>"),
    "SQL in JSON": Request("/", JSON, b"""{"id": "1' OR '1'='1"}"""),
    "SQL in a PUT": Request("/", FORM, b"id=1' OR '1'='1", "PUT"),
}
REQUESTS = BLOCKED | {
    "page": Request("/search?q=red+shoes", {"cookie": "session=abc"}),
    "form": Request("/", FORM | {"expect": "100-continue"}, b"name=Ann"),
    "JSON": Request("/", JSON, b'{"amount": 100}'),
    # bunkerity/bunkerweb#19: the Core Rule Set refuses DELETE. kubernetes/ingress-nginx#5723: PATCH hangs.
    **{method: Request("/", JSON, b"{}", method) for method in ("PUT", "PATCH", "DELETE")},
}


def start_nginx(mesh: Mesh, name: str, port: int, upstream: int) -> Daemon:
    server = read_blocks(PAGE, "nginx")[0].replace(":8080", f":{port}").replace(":8081", f":{upstream}")
    config = NGINX.format(pid=mesh.directory / f"{name}.pid", server=server)
    return mesh.start_program(f"{name}.conf", port, config, "nginx", "-c")


def expect_verdicts(when: str, port: int) -> None:
    verdicts = {name: request.send_as_new_client(port).status for name, request in REQUESTS.items()}
    expect(f"verdicts {when}", verdicts, {name: 403 if name in BLOCKED else 200 for name in REQUESTS})


def expect_upload(port: int, size: int) -> None:
    body = b'--cut\r\nContent-Disposition: form-data; name="f"; filename="a.txt"\r\n\r\n%s\r\n--cut--\r\n'
    body %= b"a" * size
    upload = Request("/", {"content-type": "multipart/form-data; boundary=cut"}, body)
    expect("the upload", upload.send_as_new_client(port).received()["sha256"], hashlib.sha256(body).hexdigest())


class ProtectedShop:
    """A WAF and a backend in `eu` and in `us`, and an ingress in `eu`."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh
        self.application = DescribingServer()
        self.nginx: dict[str, Daemon] = {}
        self.backends: dict[str, Daemon] = {}
        self._ports = {region: (allocate_port(), allocate_port()) for region in ("eu", "us")}
        (mesh.directory / "waf.yaml").write_text(read_blocks(PAGE, "yaml")[0])
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start_region, self._ports))
        mesh.peer("eu", "us")
        self.port = start_ingress(mesh)
        for region in self._ports:
            for line in read_blocks(PAGE, "sh")[0].splitlines():
                run_program(mesh.isthmus, *shlex.split(line)[1:], env=mesh.cli_environment(region), cwd=mesh.directory)
        self.expect_path("eu", "eu")

    def _start_region(self, region: str) -> None:
        mesh, (port, upstream) = self.mesh, self._ports[region]
        mesh.start_region(region)
        services = [Service("pay", 80, self.application.port)]
        self.backends[region] = mesh.start_proxy(region, "pay", NAMESPACE, services=services, labels={"app": "pay"})
        self.start_waf(region)
        settings = read_blocks(PAGE, "toml")[0].replace(":8080", f":{port}").replace(":8081", f":{upstream}")
        mesh.start_proxy(region, "waf", NAMESPACE, extra_toml=settings)

    def start_waf(self, region: str) -> None:
        self.nginx[region] = start_nginx(self.mesh, f"{region}-nginx", *self._ports[region])

    def expect_path(self, waf: str, backend: str) -> None:
        """Waits until requests take the WAF and the backend of these regions, and compares the verdicts."""

        def is_taken() -> bool:
            text = HOME.send_as_new_client(self.port).text
            return f"spiffe://{waf}/ns/shop/sa/waf" in text and f"spiffe://{backend}/ns/shop/sa/pay" in text

        when = f"with the WAF of {waf} and the backend of {backend}"
        eventually(f"requests succeed {when}", is_taken)
        expect_verdicts(when, self.port)


def check_guide(mesh: Mesh) -> None:
    shop = ProtectedShop(mesh)
    expect_upload(shop.port, 200_000)
    headers = Request("/", {"x-forwarded-for": "127.0.0.3"}).send(shop.port, "127.0.0.9").received()["headers"]
    expect("host and client", (headers["host"], headers["x-forwarded-for"]), ("shop.example", "127.0.0.9"))
    assert "[client 127.1." in shop.nginx["eu"].log.read_text(), "ModSecurity does not log the client's address"

    mesh.apply("eu", [build_route("direct", ["http"], build_rule("/direct", "pay"))])
    eventually("a route around the WAF", lambda: Request("/direct").send_as_new_client(shop.port).status, 403)
    eventually(
        "a busy client is limited", lambda: any(Request("/direct").send(shop.port).status == 429 for _ in range(200))
    )
    HOME.send_as_new_client(shop.port).received()

    mesh.kill(shop.nginx["eu"])
    shop.expect_path("us", "us")
    mesh.kill(shop.nginx["us"])
    status = Request("/unfiltered").send_as_new_client(shop.port).status
    assert status >= 500 and "/unfiltered" not in shop.application.targets, f"without a WAF: {status}"
    mesh.kill(shop.backends["eu"])
    shop.start_waf("eu")
    shop.expect_path("eu", "us")


def check_faults(mesh: Mesh) -> None:
    shop = ProtectedShop(mesh)
    expect_upload(shop.port, 2_000_000)
    Request("/", JSON | {"cookie": "a=" + "b" * 10_000}, b'{"a": "%s"}' % (b"red shoes " * 30_000)).send(
        shop.port
    ).received()
    with ThreadPoolExecutor(10) as pool:
        list(pool.map(lambda _: expect_verdicts("with ten clients", shop.port), range(20)))
    shop.nginx["eu"].process.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(10) as pool:
        statuses = set(pool.map(lambda _: BLOCKED["scanner"].send_as_new_client(shop.port).status, range(100)))
    expect("statuses while a WAF hangs", statuses - {504}, {403})
    shop.expect_path("us", "us")
    shop.nginx["eu"].process.send_signal(signal.SIGCONT)
    shop.expect_path("eu", "eu")


def check_header_patterns(mesh: Mesh) -> None:
    """nginx gives its verdicts alone, and then as the service of the guide's `ExternalAuth` filter."""
    alone = allocate_port()
    start_nginx(mesh, "nginx", alone, DescribingServer().port)
    expect_verdicts("of nginx alone", alone)
    mesh.start_region("eu")
    services = [Service("pay", 80, DescribingServer().port), Service("bots", 80, alone)]
    mesh.start_proxy("eu", "pay", NAMESPACE, services=services)
    port = start_ingress(mesh)

    def apply_filter(extra: str) -> None:
        route = read_blocks(PAGE, "yaml")[0].partition("  rules:")[0]
        route += "  rules:\n  - backendRefs: [{name: pay, port: 80}]\n    filters:\n    -\n"
        mesh.cli("eu", "apply", "-f", "-", stdin=route + textwrap.indent(read_blocks(PAGE, "yaml")[1] + extra, " " * 6))

    apply_filter("")
    eventually("the route", lambda: HOME.send(port).status, 200)
    # envoyproxy/gateway#4975: cookies do not reach the authorizer.
    expect("a bad cookie", BLOCKED["SQL in a cookie"].send(port).status, 403)
    # envoyproxy/envoy#9718: a pattern matches content-length, although the check has another body.
    REQUESTS["form"].send(port).received()
    headers = Request("/", {"x-bot-score": "0", "x_bot_kind": "none", "x-other": "1"}).send(port).received()["headers"]
    expect("the client's headers", headers.keys() & {"x-bot-score", "x_bot_kind", "x-other"}, {"x-other"})
    # envoyproxy/envoy#7338: a forwarded body has no content-type.
    apply_filter("  forwardBody: {maxSize: 16384}")
    eventually("a bad body", lambda: BLOCKED["SQL in JSON"].send(port).status, 403)
    expect_verdicts("behind ExternalAuth", port)
