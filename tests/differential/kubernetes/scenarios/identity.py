"""The names in workloads' certificates, and the CA that signs them."""

import base64
import json
import re
import shlex
from pathlib import Path

from differential.external_ca.company import OpenSslCa
from differential.kubernetes.api import build_object, build_path
from differential.kubernetes.cluster import Cluster
from differential.kubernetes.namespace import FAILED, MESHED, Call, Namespace
from differential.mesh import Process, SetupError, try_program, wait_until

GUIDE = Path(__file__).parents[4] / "docs/guides/external-ca.md"
SIGNER = "ca.example/company"
REQUEST = build_path("CertificateSigningRequest", name="isthmus-ca", version="certificates.k8s.io/v1")


def use_long_accounts(space: Namespace) -> None:
    """The clients' accounts have the greatest length, and differ only in their last character."""
    accounts = {"a": "web.v2", "b": "w" * 64, MESHED: "c" * 251 + ".1", "other": "c" * 251 + ".2"}
    space.add_service()
    for pod, account in accounts.items():
        space.create(build_object("ServiceAccount", account))
        space.add_pod(pod, {"app": "web" if pod in ("a", "b") else "client"}, spec={"serviceAccountName": account})
    for client in MESHED, "other":
        space.expect("without a policy", Call("web"), {"a", "b"}, client=client)
    source = {"principals": [f"cluster.local/ns/{space.name}/sa/{accounts[MESHED]}"]}
    spec = {"rules": [{"from": [{"source": source}]}]}
    space.create(build_object("AuthorizationPolicy", "one-client", "security.istio.io/v1", spec=spec))
    space.expect("another account", Call("web"), {FAILED}, client="other")
    space.expect("the allowed account", Call("web"), {"a", "b"})
    space.cluster.cli("revoke", "account", f"{space.name}/web.v2")
    space.expect("a revoked account", Call("web"), {"b"})
    space.cluster.cli("revoke", "account", "--undo", f"{space.name}/web.v2")


def read_guide(language: str) -> str:
    (block,) = re.findall(rf"^```{language}\n(.*?)^```$", GUIDE.read_text(), re.M | re.S)
    return str(block)


def run_guide(cluster: Cluster, ca: OpenSslCa, days: int) -> str:
    """Runs the guide's commands, acts as the signer's controller, and returns the signed certificate."""
    script = f"""isthmus() {{ {shlex.quote(cluster.isthmus)} --timeout=60s "$@"; }}\n{read_guide("sh")}"""
    environment = cluster.build_environment() | {"ISTHMUS_CONTEXT": "test", "SIGNER": SIGNER}
    with Process(ca.directory / "guide.log", "sh", "-ec", script, env=environment, cwd=ca.directory) as shell:
        # An approved request has conditions, and a signed one also a certificate.
        shell.wait_ready(lambda: list((cluster.api.find(REQUEST) or {}).get("status", {})) == ["conditions"])
        request = cluster.api.request("GET", REQUEST)
        if request["spec"]["signerName"] != SIGNER or "cert sign" not in request["spec"]["usages"]:
            raise SetupError(f"not a request to {SIGNER} for a CA: {request['spec']}")
        chain = ca.sign(base64.b64decode(request["spec"]["request"]).decode(), days=days)
        request["status"]["certificate"] = base64.b64encode(chain.encode()).decode()
        cluster.api.request("PUT", f"{REQUEST}/status", request)
        wait_until("the guide's commands end", lambda: shell.poll() is not None)
        if shell.returncode:
            raise SetupError(f"the guide's commands failed:\n{shell.log.read_text()}")
    return chain.partition("-----END")[0]


def expect_chain(space: Namespace, pod: str, issuing: str, root: Path) -> None:
    name = f"outbound_.80_._.web.{space.name}.svc.cluster.local"
    options = ["-connect", f"{space.get_pod(pod).address}:15006", "-servername", name, "-showcerts", "-CAfile", root]

    def is_verified() -> bool:
        output = try_program("openssl", "s_client", *options).stdout
        return issuing in output and "Verification: OK" in output

    space.wait_until(f"the chain of pod {pod} leads to the signer's root", is_verified)


def sign_through_kubernetes(space: Namespace) -> None:
    """Istio's task for a custom CA, and a renewal."""
    cluster, neighbor = space.cluster, space.add_neighbor("other")
    directory = cluster.control_plane.directory / "company"
    directory.mkdir()
    ca = OpenSslCa(directory)
    issuing = run_guide(cluster, ca, days=10)
    space.wait_until(
        "the new CA signs", lambda: json.loads(cluster.cli("ca", "status", "--output=json"))["issuer"] == "CN=Platform"
    )
    pairs = (space, neighbor), (neighbor, space)
    for own, _ in pairs:
        own.add_service()
        own.add_pod("a")
        own.add_pod(MESHED, {"app": "client"})
    for own, other in pairs:
        own.expect("before the policy", Call(f"web.{other.name}"), {"a"})
        expect_chain(own, "a", issuing, ca.root)
        cluster.api.apply(read_guide("yaml").replace("NAMESPACE", other.name))
    for own, other in pairs:
        own.expect("between namespaces", Call(f"web.{other.name}"), {FAILED})
        own.expect("within a namespace", Call("web"), {"a"})
    neighbor.remove_pods()
    renewed = run_guide(cluster, ca, days=20)
    space.add_pod("b")
    space.expect("after a renewal", Call("web"), {"a", "b"})
    expect_chain(space, "b", renewed, ca.root)
