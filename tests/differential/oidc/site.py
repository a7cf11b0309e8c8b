"""A region with an identity provider, machines from one template, and a scripted browser."""

import html
import json
import os
import re
import ssl
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

from differential.mesh import (
    HOST_ADDRESS,
    SETUP_TIMEOUT_SECONDS,
    Daemon,
    Mesh,
    Process,
    SetupError,
    allocate_port,
    fetch_page,
    run_program,
)


def find_library() -> Path:
    modules = os.environ.get("NODE_PATH") or Path(__file__).parents[3] / "target/tools/lib/node_modules"
    library = Path(modules, "oidc-provider/lib/index.js")
    if not library.exists():
        raise SetupError(f"{library} not found; see tests/differential/README.md")
    return library


def build_object(kind: str, name: str, **spec: object) -> dict[str, Any]:
    return {"apiVersion": "isthmus.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


class Site(Mesh):
    # Checks run side by side, so only one in each group may use the default port.
    redirect_options: tuple[str, ...] = ("--redirect-port=0",)

    def start(self, *bindings: dict[str, Any], registry_toml: str = "", keys_down: bool = False) -> None:
        port = allocate_port()
        self.url = f"https://127.0.0.1:{port}"
        self.create_certificate()
        files = {"library": str(find_library()), "certificate": str(self.ca), "key": str(self.key)}
        self._settings = {**files, "port": port, "kid": "first", "keys_down": keys_down}
        script = Path(__file__).with_name("provider.mjs")
        self._provider = self.start_program("provider.json", port, json.dumps(self._settings), "node", script)
        self.start_registry(registry_toml)
        login = {"clientId": "cli", "scopes": ["email", "groups"], "deviceFlow": True}
        issuer = build_object("OidcIssuer", "cloud", url=self.url, caCertificates=self.ca.read_text(), **login)
        self.apply("eu", [issuer, *bindings])

    def create_certificate(self) -> None:
        self.ca, self.key = self.directory / "provider.pem", self.directory / "provider.key"
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=provider"
        request += " -addext basicConstraints=CA:FALSE"
        names = f"subjectAltName=IP:127.0.0.1,IP:{HOST_ADDRESS},DNS:api.corp.test"
        run_program("openssl", *request.split(), "-addext", names, "-keyout", self.key, "-out", self.ca)

    def start_registry(self, toml: str = "") -> None:
        self.region = self.start_region("eu", registry_toml=toml)
        self.roots = self.directory / "eu-registry/operator/bundle.pem"
        self._template = self._write_template()

    def set_variables(self, **variables: str) -> None:
        """For the commands and daemons that start from now on."""
        self._environment |= variables

    def change_provider(self, **settings: object) -> None:
        self._settings |= settings
        draft = self.directory / "draft.json"
        draft.write_text(json.dumps(self._settings))
        draft.replace(self._provider.config)

    def boot(self, name: str, *options: str, **platform: str) -> Process:
        """Starts a proxy. The environment stands for what a platform knows about its machine."""
        environment = (
            self._environment | {"instance": name, "project": "shop-prod", "audience": "isthmus:eu"} | platform
        )
        own = [f"--set=workload.id={name}", f"--set=data_dir={self.directory / name}", *options]
        log = self.directory / f"{name}.log"
        process = Process(log, self.isthmus, "proxy", "--config", self._template, *own, env=environment)
        self.daemons.append(Daemon(name, process, self._template, log, 0, 0))
        return process

    def boot_gateway(self, token: Path) -> Process:
        settings = {
            "id": "second",
            "cluster": "eu",
            "listen": f"127.0.0.1:{allocate_port()}",
            "registry": [f"127.0.0.1:{self.region.api}"],
            "identity": {"oidc_token_file": str(token), "anchors": self.roots.read_text()},
            "admin": dict.fromkeys(["ready", "metrics", "pages"], "127.0.0.1:0"),
        }
        return self._spawn("gateway", self._write_config("eu", "second", settings, ""))

    def log_in(self, person: str, *options: str) -> tuple[int, str]:
        """Returns the exit code and the output. The credentials go to a directory with the person's name."""
        to, log = self.directory / person, self.directory / "login.log"
        options += self.redirect_options
        if not (to / "login").exists():
            options += (f"--registry=127.0.0.1:{self.region.api}", "--trust-domain=eu", f"--ca-file={self.roots}")
        log.write_text("")
        with Process(log, self.isthmus, "login", "--timeout=60s", "--to", to, *options, env=self._environment) as login:
            login.wait_ready(lambda: re.search("^open .*\n", log.read_text(), re.M))
            words = re.findall("^open .*", log.read_text(), re.M)[0].split()
            self._browse(f"{words[1]}?user_code={words[-1]}" if "--device" in options else words[-1], person)
            return login.wait(SETUP_TIMEOUT_SECONDS), log.read_text()

    def cli_as(self, person: str, *args: str, stdin: str = "") -> str:
        return self.cli("eu", f"--credentials={self.directory / person}", *args, stdin=stdin)

    def _browse(self, url: str, person: str) -> None:
        """Submits each page's form until a page has none."""
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca))
        browser, form = urllib.request.build_opener(https, urllib.request.HTTPCookieProcessor()), None
        for _ in range(10):
            with browser.open(url, form, SETUP_TIMEOUT_SECONDS) as response:
                page = html.unescape(response.read().decode())
            if not (action := re.search(r'<form[^>]* action="([^"]+)"', page)):
                return
            fields = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page))
            url = urllib.parse.urljoin(url, action[1])
            form = urllib.parse.urlencode(fields | {"login": person, "username": person, "password": "any"}).encode()
        raise SetupError(f"the provider keeps showing forms: {page}")

    def _write_template(self) -> Path:
        command = (
            f"curl -fsS --cacert {self.ca} -H project:$project -H instance:$instance -d resource=$audience "
            f"-d grant_type=client_credentials {self.url}/platform | cut -d '\"' -f 4"
        )
        any_port = "127.0.0.1:0"
        settings = {
            "cluster": "eu",
            "registry": [f"127.0.0.1:{self.region.api}"],
            "identity": {"oidc_token_command": command, "anchors": self.roots.read_text()},
            "workload": {"namespace": "shop", "service_account": "pay"},
            "service": [{"name": "pay", "port": 80, "app": f"127.0.0.1:{allocate_port()}", "health": {"kind": "none"}}],
            "admin": dict.fromkeys(["ready", "metrics", "pages"], any_port),
            **{listener: {"listen": any_port} for listener in ("inbound", "outbound", "dns")},
        }
        return self._write_config("eu", "template", settings, "")


def wait_for_endpoints(site: Site, count: int) -> None:
    def has_all() -> bool:
        site.check_alive()
        status, page = fetch_page(site.region.registry.admin, "/v1/services/pay.shop/endpoints")
        return status == 200 and len(json.loads(page)["endpoints"]) == count

    site.region.registry.process.wait_ready(has_all)


def wait_for_log(process: Process, text: str) -> None:
    process.wait_ready(lambda: text in process.log.read_text())


def expect_login(site: Site, person: str, code: int, text: str, *options: str) -> str:
    actual, output = site.log_in(person, *options)
    assert actual == code and text in output, f"expected exit code {code} and {text!r}, got {actual}: {output}"
    return output
