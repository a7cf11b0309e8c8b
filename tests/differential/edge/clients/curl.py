"""curl as a client."""

import hashlib
import json
import random
import subprocess
from pathlib import Path

from differential.edge.clients.target import TIMEOUT_SECONDS, Stream, Target
from differential.edge.lab import Lab
from differential.edge.objects import Json
from differential.mesh import try_program


def write_body(lab: Lab, size: int) -> Path:
    file = lab.directory / f"body-{size}"
    if not file.exists():
        file.write_bytes(random.Random(size).randbytes(size))
    return file


class Curl:
    name = "curl"

    def __init__(self, lab: Lab, target: Target) -> None:
        self.target, self._lab = target, lab
        http2 = "--http2" if target.transport.is_tls else "--http2-prior-knowledge"
        option, self._version = (http2, "2") if target.transport.is_http2 else ("--http1.1", "1.1")
        self._command = ["curl", "--disable", "--silent", option, "--cacert", str(lab.authority.file)]
        self._download: subprocess.Popen[bytes] | None = None
        self._download_file = lab.directory / f"download-{id(self)}"

    def request(self, path: str, *options: object) -> Json:
        output = self._lab.directory / "response"
        output.write_bytes(b"")
        options += ("--max-time", TIMEOUT_SECONDS, "--write-out", "%{http_code} %{http_version} %{header_json}")
        done = try_program(*self._command, "--show-error", *options, "--output", output, self.target.url + path)
        status, version, headers = done.stdout.split(" ", 2)
        if done.returncode or version != self._version:
            return {"status": int(status), "error": done.stderr.strip() or f"HTTP version {version}"}
        content = output.read_bytes()
        body = json.loads(content) if content.startswith(b'{"') else hashlib.sha256(content).hexdigest()
        return {"status": int(status), "headers": json.loads(headers), "body": body}

    def run_cases(self, body_bytes: int) -> Json:
        large, small = write_body(self._lab, body_bytes), write_body(self._lab, 100_000)
        # By default, curl adds `Expect` to these in HTTP/1.1 only.
        chunked = ["-H", "transfer-encoding: chunked", "-H", "expect:"]
        return {
            "GET": self.request("/cart/a%2Fb;v=1?item=%20", "--user", "ada:secret", "--cookie", "a=1; b=2"),
            "repeated and empty headers": self.request("/cart", "-H", "x-a: 1", "-H", "x-a: 2", "-H", "x-b;"),
            "login": self.request("/login"),
            "gzip": self.request("/gzip", "--compressed"),
            "events": self.request("/events"),
            "form": self.request("/form", "--form", "text=café", "--form", f"file=@{small}"),
            "upload": self.request("/upload", "--upload-file", large, "-H", "expect: 100-continue"),
            "chunked upload": self.request("/upload", "--upload-file", small, *chunked),
            "download": self.request(f"/download/{body_bytes}"),
        }

    def open_streams(self) -> None:
        with self._download_file.open("wb") as output:
            command = [*self._command, "--fail", "--no-buffer", f"{self.target.url}/feed/download"]
            self._download = subprocess.Popen(command, stdout=output)

    def read_streams(self) -> dict[str, Stream]:
        assert self._download
        state = {None: "open", 0: "complete"}.get(self._download.poll(), "cut")
        return {"download": Stream(state, self._download_file.stat().st_size)}

    def close(self) -> None:
        if self._download:
            self._download.kill()
            self._download.wait()
