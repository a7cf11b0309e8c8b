"""The issuer and the Vault of the guide to JWT-SVIDs, set up with its own text."""

import json
import os
import re
import sys
from pathlib import Path
from typing import Any

from differential.edge.certificates import Authority
from differential.external_ca.company import OpenSslCa, Vault
from differential.mesh import run_program, try_program

GUIDE = Path(__file__).parents[3] / "docs/guides/jwt-svids.md"


class Issuer:
    def __init__(self, directory: Path, port: int) -> None:
        self._directory, self._port = directory, port
        self.url = f"https://localhost:{port}/eu/"
        self._authority = Authority(directory / "id-ca.pem")
        self._pair = self._authority.issue(directory / "id", "localhost")

    def _read_guide(self, language: str) -> list[str]:
        text = GUIDE.read_text().replace("https://id.example.com:15018", self.url)
        text = text.replace("/etc/isthmus/id.pem", str(self._pair.certificate))
        text = text.replace("/etc/isthmus/id-key.pem", str(self._pair.key))
        return re.findall(rf"^```{language}\n(.*?)^```$", text, re.M | re.S)

    def registry_toml(self, port: int) -> str:
        return self._read_guide("toml")[0].replace("0.0.0.0:15018", f"127.0.0.1:{port}")

    def renew_certificate(self) -> bytes:
        return self._authority.issue(self._directory / "id", "localhost").der

    def remove_certificate(self) -> None:
        self._pair.certificate.unlink()

    def fetch_document(self, name: str, port: int | None = None) -> Any:
        url = f"https://localhost:{port or self._port}/eu/{name}"
        return json.loads(run_program("curl", "-fsS", "--cacert", self._authority.file, url))

    def fetch_token(self) -> str:
        return run_program(sys.executable, "-c", self._read_guide("python")[0])

    def start_vault(self) -> None:
        self.company = OpenSslCa(self._directory)
        self._environment = os.environ | Vault(self.company).cli_environment()
        run_program("sh", "-ec", self._read_guide("sh")[0], env=self._environment, cwd=self._directory)
        del self._environment["VAULT_TOKEN"]

    def log_in(self, token: str) -> str:
        """Returns `OK`, or Vault's error."""
        (self._directory / "token.jwt").write_text(token)
        done = try_program("sh", "-ec", self._read_guide("sh")[1], env=self._environment, cwd=self._directory)
        return "OK" if done.returncode == 0 and done.stdout else done.stderr
