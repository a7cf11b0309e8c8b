"""A mesh that is set up from the guide, and an application that fails on request."""

import re
import time
from pathlib import Path

from differential.checks import call, eventually
from differential.mesh import Daemon, Mesh, Proxy, Service, SetupError, fetch_page
from differential.servers import BackgroundServer, HttpHandler
from differential.telemetry.collector import Collector

GUIDE = (Path(__file__).parents[3] / "docs/guides/logs-and-traces.md").read_text()


class Application(HttpHandler):
    def do_GET(self) -> None:
        if self.path == "/slow":
            time.sleep(1.1)
        if self.path == "/truncated":
            self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 900000\r\n\r\n" + bytes(500_000))
        if self.path.startswith(("/reset", "/truncated")):
            self.close_connection = True
        else:
            self.respond()


def read_counter(daemon: Daemon, name: str) -> int:
    return int(fetch_page(daemon.metrics, "/metrics")[1].split(f"\n{name} ")[1].split()[0])


class Site(Mesh):
    def apply_guide(self, region: str, collector: Collector) -> None:
        text = GUIDE.split("```yaml")[1].split("```")[0]
        done = self.try_cli(region, "apply", "-f", "-", input=text.replace("http://otel.example:4317", collector.url))
        if done.returncode:
            raise SetupError(done.stdout + done.stderr)
        assert "no effect" not in done.stdout + done.stderr, done

    def export_guide_variables(self, collector: Collector) -> None:
        text = GUIDE.replace("https://otel.example:4318", collector.url)
        self._environment |= dict(re.findall(r"^export (\w+)=(.*)", text, re.M))

    def start_shop(self, toml: str, port: int = 0) -> tuple[Proxy, Proxy]:
        """Starts `web` and `pay` in one region."""
        self.start_region("eu")
        service = Service("pay", 80, port or BackgroundServer(Application).port)
        pay = self.start_proxy("eu", "pay", "shop", services=[service], extra_toml=toml)
        web = self.start_proxy("eu", "web", "shop", extra_toml=toml)
        eventually("pay responds", lambda: call(web, "http://pay.shop/", {"b3": "0"})[0], 200)
        return web, pay
