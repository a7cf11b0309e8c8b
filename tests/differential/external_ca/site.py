"""What an operator does with a region's CA."""

import json
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from differential.external_ca.company import OpenSslCa, openssl
from differential.mesh import Mesh, wait_until

# The shortest times that the registry accepts.
FAST_ROTATION = "[certificates]\nlifetime = '60s'\n[rotation]\npublish_wait = '8s'\nwithdraw_wait = '60s'\n"
# About the shortest that goes with them. Renewal is due after about two minutes.
SHORT_LIFETIME = "190s"


def verify_chain(chain: Path, roots: Path) -> None:
    openssl("verify", "-purpose", "sslserver", "-CAfile", roots, "-untrusted", chain, chain)


class Site(Mesh):
    def __init__(self, isthmus: Path, directory: Path) -> None:
        super().__init__(isthmus, directory)
        self.ca = OpenSslCa(directory)

    def status(self, region: str) -> dict[str, Any]:
        return dict(json.loads(self.cli(region, "ca", "status", "--output", "json")))

    def wait_for_status(self, region: str, what: str, condition: Callable[[dict[str, Any]], object]) -> None:
        def check() -> object:
            time.sleep(0.5)
            return condition(self.status(region))

        wait_until(f"{region} {what}", check, timeout=400)

    def doctor(self, region: str) -> str:
        """The report, also if it has faults."""
        done = self.try_cli(region, "doctor")
        return done.stdout + done.stderr

    def import_chain(self, region: str, chain: str, encoding: str = "ascii") -> str:
        file = self.directory / "signed.pem"
        file.write_text(chain, encoding)
        return self.cli(region, "ca", "import", "--chain", str(file), "--root", str(self.ca.root))

    def sign_and_import(self, region: str, *flags: str, days: int = 10) -> str:
        return self.import_chain(region, self.ca.sign(self.cli(region, "ca", "request", *flags), days=days))

    def restart_registry(self, region: str, extra_toml: str = "") -> None:
        node = self.regions[region].registry
        node.process.stop(signal.SIGTERM)
        node.config.write_text(node.config.read_text() + extra_toml)
        self.restart(node)
        node.process.wait_for_page(node.admin)

    def bundle(self, region: str) -> Path:
        return self.directory / f"{region}-registry/operator/bundle.pem"

    def chain(self, region: str, name: str) -> Path:
        return next((self.directory / f"{region}-{name}").rglob("svid.pem"))

    def verify_workload(self, region: str, name: str) -> None:
        """OpenSSL must accept the chain with the company's root, and with the region's bundle."""
        for roots in (self.ca.root, self.bundle(region)):
            verify_chain(self.chain(region, name), roots)
