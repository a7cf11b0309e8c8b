"""A company's CAs: OpenSSL by hand, and Vault."""

import json
import ssl
import urllib.request
from pathlib import Path
from typing import Any

from differential.mesh import Process, allocate_port, run_program

CA_EXTENSIONS = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign,cRLSign\n"
LOOPBACK_NAME = "subjectAltName=IP:127.0.0.1"


def openssl(*arguments: object, stdin: str = "") -> str:
    return run_program("openssl", *arguments, input=stdin)


def create_self_signed(path: Path) -> Path:
    """Writes a server certificate, which OpenSSL marks as a CA by default."""
    files = ["-out", path, "-keyout", path.with_suffix(".key")]
    openssl("req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/CN=server", "-addext", LOOPBACK_NAME, *files)
    assert "CA:TRUE" in openssl("x509", "-noout", "-text", "-in", path)
    return path


class OpenSslCa:
    """An RSA root with two intermediates, P-521 and P-384."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = self._issuer = directory / "root.pem"
        self._intermediates = ""
        files = ["-out", self.root, "-keyout", self.root.with_suffix(".key")]
        openssl("req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/DC=test/DC=corp/CN=Root", *files)
        for name, curve in (("Policy", "P-521"), ("Platform", "P-384")):
            self._issuer = self.issue(name, curve=curve)
            self._intermediates = self._issuer.read_text()

    def sign(self, request: str, extensions: str = CA_EXTENSIONS, days: int = 10) -> str:
        """Returns the chain without the root."""
        file = self.directory / "extensions.cnf"
        file.write_text(extensions)
        issuer = ["-CA", self._issuer, "-CAkey", self._issuer.with_suffix(".key")]
        signed = openssl("x509", "-req", "-sha384", "-days", days, "-extfile", file, *issuer, stdin=request)
        return signed + self._intermediates

    def issue(self, name: str, extensions: str = CA_EXTENSIONS, curve: str = "P-256") -> Path:
        """Returns the file with the chain. The key is next to it, in NAME.key."""
        chain = self.directory / f"{name}.pem"
        key = ["-newkey", "ec", "-pkeyopt", f"ec_paramgen_curve:{curve}", "-keyout", chain.with_suffix(".key")]
        chain.write_text(self.sign(openssl("req", "-nodes", "-subj", f"/CN={name}", *key), extensions, days=25))
        return chain

    def authority_toml(self, region: str) -> str:
        chain = self.issue(region)
        return f"[authority]\ncertificate = '{chain}'\nkey = '{chain.with_suffix('.key')}'\nroot = '{self.root}'\n"


class Vault:
    """Serves HTTPS, and has an intermediate of `ca` at `pki`. It ends with the PID namespace."""

    def __init__(self, ca: OpenSslCa, *, self_signed: bool = False) -> None:
        self._ca, self._token = ca, ""
        self.address = f"127.0.0.1:{allocate_port()}"
        # Vault also takes the next port, for its cluster.
        allocate_port()
        self._start(self_signed)
        self.put("sys/mounts/pki", type="pki", config={"max_lease_ttl": "480h"})
        request = self.put("pki/intermediate/generate/internal", common_name="Vault")["data"]["csr"]
        self.put("pki/intermediate/set-signed", certificate=ca.sign(request, days=25))
        self.set_capability("update")
        self.put("sys/auth/approle", type="approle")
        self.put("auth/approle/role/isthmus", policies="isthmus", role_id="isthmus")
        secret, token = ca.directory / "secret-id", ca.directory / "token"
        secret.write_text(self.put("auth/approle/role/isthmus/secret-id")["data"]["secret_id"] + "\n")
        token.write_text(self.put("auth/token/create", policies=["isthmus"])["auth"]["client_token"] + "\n")
        self.app_role_login = f"role_id = 'isthmus'\nsecret_id_file = '{secret}'\n"
        self.token_login = f"token_file = '{token}'\n"

    def _start(self, self_signed: bool) -> None:
        chain = (
            create_self_signed(self._ca.directory / "server.pem")
            if self_signed
            else self._ca.issue("server", LOOPBACK_NAME)
        )
        self.ca_file = chain if self_signed else self._ca.root
        tcp = {"address": self.address, "tls_cert_file": chain, "tls_key_file": chain.with_suffix(".key")}
        settings = {"disable_mlock": True, "storage": {"inmem": {}}, "listener": {"tcp": tcp}}
        config = self._ca.directory / "vault.json"
        config.write_text(json.dumps(settings, default=str))
        process = Process(config.with_suffix(".log"), "vault", "server", f"-config={config}")
        process.wait_ready(lambda: "server started" in process.log.read_text())
        keys = self.put("sys/init", secret_shares=1, secret_threshold=1)
        self.put("sys/unseal", key=keys["keys"][0])
        self._token = keys["root_token"]

    def put(self, path: str, **fields: object) -> dict[str, Any]:
        url, headers = f"https://{self.address}/v1/{path}", {"X-Vault-Token": self._token}
        request = urllib.request.Request(url, json.dumps(fields).encode(), headers, method="PUT")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.ca_file)
        with urllib.request.urlopen(request, context=tls, timeout=120) as response:
            return dict(json.loads(response.read() or "{}"))

    def cli_environment(self) -> dict[str, str]:
        """Sets HOME too, so that the command reads no token or settings of the user."""
        server = {"VAULT_ADDR": f"https://{self.address}", "VAULT_CACERT": str(self.ca_file)}
        return server | {"VAULT_TOKEN": self._token, "HOME": str(self._ca.directory)}

    def set_capability(self, name: str) -> None:
        self.put("sys/policy/isthmus", policy=f'path "pki/root/sign-intermediate" {{ capabilities = ["{name}"] }}')

    def signer_toml(self, login: str, lifetime: str = "240h") -> str:
        server = f"address = 'https://{self.address}'\nca_file = '{self.ca_file}'\n"
        return f"[signer]\nlifetime = '{lifetime}'\n[signer.vault]\n{server}{login}"
