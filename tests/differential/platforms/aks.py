"""Helm 4 and a real API server, with an imitation of AKS's admissions enforcer."""

import shutil
from pathlib import Path

from differential.checks import expect_refusal
from differential.kubernetes.api import KubernetesApi, build_path
from differential.kubernetes.control_plane import ControlPlane
from differential.mesh import Mesh, run_program

CHART = Path(__file__).parents[3] / "deploy/helm/isthmus"
OPT_OUT = "admissions.enforcer/disabled"
EXCLUSION = {"key": "kubernetes.azure.com/managedby", "operator": "NotIn", "values": ["aks"]}


def extend_selectors(api: KubernetesApi) -> None:
    for kind in "MutatingWebhookConfiguration", "ValidatingWebhookConfiguration":
        path = build_path(kind, name="isthmus", version="admissionregistration.k8s.io/v1")
        configuration = api.request("GET", path)
        if configuration["metadata"]["annotations"].get(OPT_OUT) != "true":
            for webhook in configuration["webhooks"]:
                webhook["namespaceSelector"].setdefault("matchExpressions", []).append(EXCLUSION)
            api.request("PUT", f"{path}?fieldManager=admissionsenforcer", configuration)


def check_upgrade(mesh: Mesh) -> None:
    api = ControlPlane(mesh.directory).start_api_server(mesh.directory / "etcd")

    def upgrade(chart: Path, *options: str) -> None:
        target = [f"--kubeconfig={api.kubeconfig}", "--namespace=isthmus-system", "--create-namespace"]
        run_program("helm", "upgrade", "--install", "isthmus", chart, *target, "--set=region=eu", *options)
        extend_selectors(api)

    upgrade(CHART)
    upgrade(CHART, "--set=log=debug")

    # Charts before 0.5.0 did not opt out, so the first upgrade from one must take the selectors back.
    earlier = Path(shutil.copytree(CHART, mesh.directory / "earlier"))
    webhooks = earlier / "templates/webhook.yaml"
    webhooks.write_text(webhooks.read_text().replace(OPT_OUT, "unrelated"))
    upgrade(earlier)
    expect_refusal(lambda: upgrade(CHART), 'conflicts with "admissionsenforcer"')
    upgrade(CHART, "--force-conflicts")
    upgrade(CHART, "--set=log=debug")
