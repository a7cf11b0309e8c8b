"""`isthmus migrate --context` against `isthmus migrate -f` with the same objects."""

import json
import os
import subprocess

from differential.kubernetes.api import Object, build_object, build_path
from differential.kubernetes.cluster import build_definition
from differential.kubernetes.manifests import build_stateful_set, build_template
from differential.kubernetes.namespace import Namespace
from differential.mesh import SetupError

GROUP = "policy.linkerd.io"
VERSION = f"{GROUP}/v1"


def migrate(space: Namespace, *arguments: str, stdin: str = "") -> list[Object]:
    """Returns the objects that are written for the scenario's namespace."""
    kubeconfig = space.cluster.api.kubeconfig
    paths = {"KUBECONFIG": str(kubeconfig), "KUBECACHEDIR": str(kubeconfig.with_name("kubectl-cache"))}
    command = [space.cluster.isthmus, "migrate", "--output=json", "--default-policy=deny", *arguments]
    done = subprocess.run(command, input=stdin, env=os.environ | paths, capture_output=True, text=True)
    # Other scenarios' objects can cause errors, so the exit code does not count.
    if not done.stdout:
        raise SetupError(f"isthmus migrate exited with {done.returncode}:\n{done.stderr}")
    return [item for item in json.loads(done.stdout)["objects"] if item["metadata"]["namespace"] == space.name]


def read_cluster(space: Namespace) -> None:
    """The selector needs a policy for each workload, so a pod that counted beside its owner would add one."""
    api = space.cluster.api
    api.create("", build_definition("Server", GROUP))
    space.wait_until("Servers are served", lambda: api.find(build_path("Server", space.name, version=VERSION)))
    selector = {"matchExpressions": [{"key": "app", "operator": "Exists"}]}
    server = {"podSelector": selector, "port": "http", "accessPolicy": "all-authenticated"}
    manifests = [
        build_stateful_set("web", 1, build_template({"app": "web"}, sidecar=False)),
        build_object("Server", "web", VERSION, spec=server),
    ]
    for manifest in manifests:
        space.create(manifest)
    space.wait_until("the pod exists", lambda: api.find(build_path("Pod", space.name, "web-0")))
    expected = migrate(space, "--file=-", f"--namespace={space.name}", stdin="\n---\n".join(map(json.dumps, manifests)))
    found = migrate(space, "--context=test")
    if found != expected or '"ports": ["8080"]' not in json.dumps(found):
        space.report("policies for the named port", f"from files: {expected}\nfrom the cluster: {found}")
