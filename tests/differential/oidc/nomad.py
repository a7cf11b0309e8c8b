"""Follows the Nomad guide. Nomad is not open source, so this signs its tokens and starts the job's task."""

import json
import re
import signal
import sys
import time
import tomllib
import uuid
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from string import Template
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa

from differential.checks import call, eventually, expect
from differential.mesh import (
    HOST_ADDRESS,
    SETUP_TIMEOUT_SECONDS,
    Daemon,
    Mesh,
    Process,
    allocate_port,
    fetch_page,
    run_program,
)
from differential.neighbors.workloads import start_server
from differential.servers import BackgroundServer

GUIDE = Path(__file__).parents[3] / "docs/guides/nomad.md"

# Responds with its allocation's ID, and on /db with the response of another service.
APPLICATION = f"""#!{sys.executable}
import os, urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        own = os.environb[b"NOMAD_ALLOC_ID"]
        body = urllib.request.urlopen("http://db.shop").read() if self.path == "/db" else own
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body)

ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


class IssuerHandler(BaseHTTPRequestHandler):
    server: Issuer

    def do_GET(self) -> None:
        url, (kid, key) = self.server.url, self.server.signer
        public = jwt.algorithms.RSAAlgorithm.to_jwk(key.public_key(), as_dict=True)
        jwk = {"use": "sig", "kty": "RSA", "kid": kid, "alg": "RS256", "n": public["n"], "e": public["e"]}
        pages = {
            "/.well-known/openid-configuration": {"issuer": url, "jwks_uri": f"{url}/.well-known/jwks.json"},
            "/.well-known/jwks.json": {"keys": [jwk]},
        }
        body = json.dumps(pages[self.path]).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing: the registry reports what fails."""


class Issuer(BackgroundServer):
    def __init__(self, directory: Path) -> None:
        key, certificate = directory / "nomad.pem", directory / "nomad-ca.pem"
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=nomad -addext"
        run_program("openssl", *request.split(), "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate)
        key.write_text(key.read_text() + certificate.read_text())
        self.replace_key()
        super().__init__(IssuerHandler, tls=key)
        self.url = f"https://127.0.0.1:{self.port}"

    def replace_key(self) -> None:
        self.signer = str(uuid.uuid4()), rsa.generate_private_key(65537, 2048)


def find_one(pattern: str, text: str) -> str:
    (found,) = re.findall(pattern, text, re.M | re.S)
    return str(found)


def read_block(job: str, name: str) -> dict[str, Any]:
    """An HCL block of plain attributes is also TOML."""
    return tomllib.loads(find_one(rf"^ *{name} {{\n(.*?)^ *}}$", job))


class Allocation:
    """Does what a Nomad client does for the job's task."""

    def __init__(self, mesh: Mesh, issuer: Issuer, job: str, namespace: str = "default") -> None:
        self.id, self._issuer, self._job, self._namespace = str(uuid.uuid4()), issuer, job, namespace
        self.directory = mesh.directory / self.id
        self._ports = {label: allocate_port() for label in re.findall(r'port "(\w+)" {}', job)}
        variables = {"NOMAD_ALLOC_ID": self.id}
        for name, directory in [("NOMAD_TASK_DIR", "local"), ("NOMAD_SECRETS_DIR", "secrets")]:
            (self.directory / directory).mkdir(parents=True)
            variables[name] = str(self.directory / directory)
        for label, port in self._ports.items():
            values = {"IP": HOST_ADDRESS, "PORT": str(port), "ADDR": f"{HOST_ADDRESS}:{port}"}
            variables |= {f"NOMAD_{kind}_{label}": value for kind, value in values.items()}
        variables |= {name: Template(value).substitute(variables) for name, value in read_block(job, "env").items()}
        self.address = variables["NOMAD_ADDR_inbound"]

        config = self.directory / find_one(r'destination = "(.*?)"', job)
        template = find_one(r"<<EOF\n(.*?)^EOF$", job)
        config.write_text(re.sub(r'{{ env "(\w+)" }}', lambda it: variables[it[1]], template))
        self.write_token()
        task, log = read_block(job, "config"), self.directory / "task.log"
        expect("the task's command", task["command"], "isthmus")
        self.process = Process(log, mesh.isthmus, *task["args"], cwd=self.directory, env=variables)
        mesh.daemons.append(Daemon(self.id, self.process, config, log, 0, 0))

    def write_token(self) -> None:
        identity, now = read_block(self._job, "identity"), int(time.time())
        expect("identity.file", identity["file"], True)
        job, group, task = (find_one(rf'{kind} "(\w+)" {{', self._job) for kind in ("job", "group", "task"))
        claims = {
            "aud": identity["aud"][0],
            "iat": now,
            "iss": self._issuer.url,
            "jti": str(uuid.uuid4()),
            "nbf": now,
            "nomad_allocation_id": self.id,
            "nomad_job_id": job,
            "nomad_namespace": self._namespace,
            "nomad_task": task,
            "sub": f"global:{self._namespace}:{job}:{group}:{task}:{identity['name']}",
        }
        if "ttl" in identity:
            claims["exp"] = now + 3600 * int(identity["ttl"].removesuffix("h"))
        (kid, key), draft = self._issuer.signer, self.directory / "secrets/draft"
        draft.write_text(jwt.encode(claims, key, "RS256", {"kid": kid}))
        draft.replace(draft.with_name(f"nomad_{identity['name']}.jwt"))

    def wait_healthy(self) -> None:
        port, path = self._ports[find_one(r'port += "(\w+)"', self._job)], read_block(self._job, "check")["path"]
        self.process.wait_ready(lambda: fetch_page(port, path, host=HOST_ADDRESS)[0] == 200)

    def wait_for_next_renewal(self) -> None:
        before = self.process.log.read_text().count("certificate renewed")
        self.process.wait_ready(lambda: self.process.log.read_text().count("certificate renewed") > before)


def check_job(mesh: Mesh) -> None:
    issuer, application = Issuer(mesh.directory), mesh.directory / "pay"
    application.write_text(APPLICATION)
    application.chmod(0o755)
    region = mesh.start_region("eu", registry_toml='certificates.lifetime = "60s"')
    page = GUIDE.read_text()
    for example, actual in {
        "https://nomad.example.com:4646": issuer.url,
        "registry.example.com:15012": f"127.0.0.1:{region.api}",
        "/usr/local/bin/pay": str(application),
        '"eu-1"': '"eu"',
        '${file("bundle.pem")}': (mesh.directory / "eu-registry/operator/bundle.pem").read_text(),
    }.items():
        assert example in page, f"the guide lacks {example}"
        page = page.replace(example, actual)
    trust, list_endpoints = re.findall(r"^```sh\n(.*?)^```$", page, re.M | re.S)
    job = find_one(r"^```hcl\n(job .*?)^```$", page)

    mesh.run_script(trust, "eu")
    first = Allocation(mesh, issuer, job)
    first.wait_healthy()
    client = start_server(mesh, "db")
    eventually("a call in and out of the task", lambda: call(client, "http://pay.shop/db"), (200, "db"))
    keys = [it for it in first.directory.glob("**/*.pem") if "PRIVATE KEY" in it.read_text()]
    expect("directories with keys", {it.relative_to(first.directory).parts[0] for it in keys}, {"secrets"})

    issuer.replace_key()
    first.write_token()
    second = Allocation(mesh, issuer, job)
    second.wait_healthy()
    refusals = {
        "claim nomad_job_id": Allocation(mesh, issuer, job.replace('job "pay"', 'job "other"')),
        "claim nomad_namespace": Allocation(mesh, issuer, job, namespace="other"),
        "claim exp is missing": Allocation(mesh, issuer, re.sub("ttl +=.*", "", job)),
        "claim aud": Allocation(mesh, issuer, job.replace("isthmus:eu", "isthmus:us")),
    }
    # The registry has dropped the old key, so only the renewed token can renew this certificate.
    assert "renewWithToken: true" in trust
    first.wait_for_next_renewal()
    eventually("the first allocation serves", lambda: call(client, "http://pay.shop"), (200, first.id))
    for text, refused in refusals.items():
        code, log = refused.process.wait(SETUP_TIMEOUT_SECONDS), refused.process.log.read_text()
        assert code and text in log and f"`{text}`" in page, f"expected {text!r}, got exit code {code}: {log}"

    def list_allocations() -> set[str]:
        return set(re.findall(r"(\S+:\d+) +ready", mesh.run_script(list_endpoints, "eu")))

    eventually("endpoints", list_allocations, {first.address, second.address})
    first.process.stop(signal.Signals[find_one(r'kill_signal += "(\w+)"', job)])
    eventually("endpoints after a stop", list_allocations, {second.address})
    eventually("the second allocation serves", lambda: call(client, "http://pay.shop"), (200, second.id))
