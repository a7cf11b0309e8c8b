"""Kubeconfigs that kubectl accepts, and broken ones, with a real API server."""

import base64
import json
import os
import pty
import subprocess
from pathlib import Path

from differential.checks import eventually, expect
from differential.kubernetes.api import ADMIN_TOKEN, Object
from differential.kubernetes.control_plane import ControlPlane
from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, run_program, try_program

CREDENTIAL = {
    "apiVersion": "client.authentication.k8s.io/v1",
    "kind": "ExecCredential",
    "status": {"token": ADMIN_TOKEN},
}
# Asks once, and then uses its cache.
PROMPTING_PLUGIN = f"""[ -e logged-in ] || {{ echo 'Enter the code:' >&2; read -r _ && touch logged-in; }}
[ -e logged-in ] && echo '{json.dumps(CREDENTIAL)}'"""


class Laptop:
    """Runs commands with variations of the administrator's kubeconfig."""

    def __init__(self, mesh: Mesh, kubeconfig: Path) -> None:
        self.isthmus, self.directory = mesh.isthmus, mesh.directory
        self.file, self.temporary = mesh.directory / "variant", mesh.directory / "temporary"
        self.temporary.mkdir()
        self.environment = {"PATH": os.environ["PATH"], "KUBECONFIG": str(self.file), "TMPDIR": str(self.temporary)}
        self._original = kubeconfig.read_text()

    def build_config(self, cluster: Object | None = None, user: Object | None = None) -> Object:
        config: Object = json.loads(self._original)
        config["clusters"][0]["cluster"] |= cluster or {}
        if user:
            config["users"][0]["user"] = user
        return config

    def run(self, *command: object, **variables: str) -> subprocess.CompletedProcess[str]:
        return try_program(*command, env=self.environment | variables, cwd=self.directory)

    def expect_to_connect(self, name: str, config: Object, **variables: str) -> None:
        self.file.write_text(json.dumps(config))
        reference = self.run("kubectl", "get", "namespace", "default", **variables)
        expect(f"kubectl with {name}: {reference.stderr}", reference.returncode, 0)
        done = self.run(self.isthmus, "check", **variables)
        assert "you have permission" in done.stdout, f"{name}: {done.stdout}{done.stderr}"
        # The directory of `kubectl proxy` goes when that has been stopped.
        eventually(f"{name} leaves nothing behind", lambda: list(self.temporary.iterdir()), [])

    def expect_error(self, text: str, exit_code: int, message: str) -> None:
        self.file.write_text(text)
        done = self.run(self.isthmus, "check")
        expect(done.stderr, (done.returncode, message in done.stderr), (exit_code, True))
        assert ADMIN_TOKEN not in done.stderr, done.stderr


def build_plugin_user(command: str, *arguments: str, **fields: object) -> Object:
    plugin = {"apiVersion": CREDENTIAL["apiVersion"], "command": command, "args": arguments}
    return {"exec": plugin | {"interactiveMode": "Never"} | fields}


def create_v1_certificate(directory: Path) -> None:
    """Without extensions, as MicroK8s makes them."""
    new_key = ["-newkey", "rsa:2048", "-nodes"]
    for arguments in (
        ["req", "-x509", *new_key, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt"],
        ["req", "-new", *new_key, "-subj", "/O=system:masters/CN=a", "-keyout", "v1.key", "-out", "v1.csr"],
        ["x509", "-req", "-in", "v1.csr", "-CA", "ca.crt", "-CAkey", "ca.key", "-out", "v1.crt"],
    ):
        run_program("openssl", *arguments, cwd=directory)


def check_accepted_forms(laptop: Laptop, certificate: Path) -> None:
    build = laptop.build_config
    (laptop.directory / "token").write_text(f"{ADMIN_TOKEN}\n")
    wrapped = base64.encodebytes(certificate.read_bytes()).decode()
    unused = build()
    unused["contexts"].append({"name": "unused", "context": {"namespace": "shop"}})
    for name, config in {
        "a v1 certificate": build(user={"client-certificate": "v1.crt", "client-key": "v1.key"}),
        "a token file with a newline": build(user={"tokenFile": "token"}),
        "a token file and a stale token": build(user={"token": "stale", "tokenFile": "token"}),
        "a token and an empty token file": build(user={"token": ADMIN_TOKEN, "tokenFile": "/dev/null"}),
        "empty certificate data": build(user={"token": ADMIN_TOKEN, "client-certificate-data": ""}),
        "an empty server name": build({"tls-server-name": ""}),
        "wrapped base64": build({"certificate-authority": "", "certificate-authority-data": wrapped}),
        "an unused context without a cluster": unused,
    }.items():
        laptop.expect_to_connect(name, config)
    laptop.expect_to_connect("a missing file", build(), KUBECONFIG=f"{laptop.file}:{laptop.directory}/missing")


def check_errors(laptop: Laptop) -> None:
    build = laptop.build_config
    laptop.expect_error(f"users:\n- name: a\n  user:\n    token: {ADMIN_TOKEN}\n   - a\n", 2, "line 5")
    laptop.expect_error(json.dumps(build({"server": "127.0.0.1:1"})), 2, "must begin with https://")
    missing = build_plugin_user("absent-plugin", installHint="see the wiki")
    laptop.expect_error(json.dumps(build(user=missing)), 5, "see the wiki")
    failing = build_plugin_user("false", env=[{"name": "SECRET", "value": ADMIN_TOKEN}])
    laptop.expect_error(json.dumps(build(user=failing)), 5, "plugin false failed")


def check_prompt(laptop: Laptop) -> None:
    user = build_plugin_user("sh", "-c", PROMPTING_PLUGIN, interactiveMode="Always")
    laptop.file.write_text(json.dumps(laptop.build_config(user=user)))
    keyboard, terminal = pty.openpty()
    with open(keyboard, "r+b", buffering=0) as screen:
        screen.write(b"1234\n")
        subprocess.run(
            [laptop.isthmus, "--context=test", "status"],
            stdin=terminal,
            stderr=terminal,
            env=laptop.environment,
            cwd=laptop.directory,
            timeout=3 * SETUP_TIMEOUT_SECONDS,
            check=False,
        )
        os.close(terminal)
        shown = screen.read(4096).decode()
    # Only the API server can have said that Isthmus is not installed.
    expect(shown, (shown.count("Enter the code:"), "install it" in shown), (1, True))


def check_kubeconfigs(mesh: Mesh) -> None:
    create_v1_certificate(mesh.directory)
    control_plane = ControlPlane(mesh.directory)
    api = control_plane.start_api_server(mesh.directory / "etcd", "--client-ca-file=ca.crt")
    laptop = Laptop(mesh, api.kubeconfig)
    check_accepted_forms(laptop, control_plane.certificate)
    check_errors(laptop)
    check_prompt(laptop)
