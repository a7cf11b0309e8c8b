"""The mesh of the suite: `pay`, `blog` and an ingress in `eu`, and the client `web` in `us`."""

import json

from differential.edge.checks.applications import DescribingServer
from differential.edge.objects import GATEWAY, NAMESPACE, Json, build_gateway, build_route, build_rule
from differential.mesh import HOST_ADDRESS, Mesh, Service, SetupError, fetch_page
from differential.servers import BackgroundServer, HttpHandler

TAG = "isthmus.dev/personal-data"


def fetch_status(port: int, host: str, path: str = "/") -> int:
    return fetch_page(port, f"http://{host}{path}")[0]


def expect_text(output: str, text: str) -> None:
    if text not in output:
        raise AssertionError(f"expected {text!r} in:\n{output}")


class ZipkinHandler(HttpHandler):
    def do_POST(self) -> None:
        assert isinstance(self.server, ZipkinCollector)
        self.server.spans.extend(json.loads(self.read_body()))
        self.send_response(202)
        self.send_header("Content-Length", "0")
        self.end_headers()


class ZipkinCollector(BackgroundServer):
    def __init__(self) -> None:
        self.spans: list[Json] = []
        super().__init__(ZipkinHandler)


class Shop:
    """The workload `pay` is tagged, and so is the ingress's route to `/account` of `blog`."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh, self.collector = mesh, ZipkinCollector()
        self.access_log = mesh.directory / "access.log"
        self.external_host = f"{HOST_ADDRESS}:{DescribingServer(HOST_ADDRESS).port}"
        telemetry = f"""[telemetry]
            access_log = "all"
            access_log_file = "{self.access_log}"
            traces = "http://127.0.0.1:{self.collector.port}/api/v2/spans"
            sampling = 100.0"""
        mesh.start_region("eu")
        mesh.start_region("us")
        mesh.peer("eu", "us")
        pay, blog = ([Service(name, 80, DescribingServer().port)] for name in ("pay", "blog"))
        mesh.start_proxy("eu", "pay", NAMESPACE, services=pay, labels={TAG: "true"}, extra_toml=telemetry)
        self.blog = mesh.start_proxy("eu", "blog", NAMESPACE, services=blog, extra_toml=telemetry)
        mesh.export("eu", "pay.shop")
        self.web = mesh.start_proxy("us", "web", NAMESPACE, extra_toml=telemetry)
        account = build_rule("/account", "blog") | {"name": "account"}
        route = build_route("site", ["http"], account, build_rule("/news", "blog"), build_rule("/pay", "pay"))
        route["metadata"]["annotations"] = {TAG: "account"}
        mesh.apply("eu", [build_gateway({"name": "http", "port": 80, "protocol": "HTTP"}), route])
        mesh.start_ingress("eu", GATEWAY, NAMESPACE, f'{telemetry}\n[ingress]\ngateway = "{GATEWAY}"')

    def read_access_log(self) -> list[Json]:
        return [json.loads(line) for line in self.access_log.read_text().split("\n")[:-1]]

    def report(self, region: str, *options: str) -> Json:
        report: Json = json.loads(self.mesh.cli(region, "access", "report", "-o", "json", *options))
        return report

    def select_other_region(self, region: str) -> list[str]:
        return ["--also-credentials", self.mesh.cli_environment(region)["ISTHMUS_CREDENTIALS"]]

    def run_failing(self, region: str, *args: str) -> str:
        """Returns the exit code and the output as text."""
        try:
            output = self.mesh.cli(region, *args)
        except SetupError as error:
            return str(error)
        raise AssertionError(f"isthmus {' '.join(args)} succeeded:\n{output}")
