"""A STRICT guardrail against a namespace's PERMISSIVE, as a client without a sidecar sees it."""

import json

from differential.kubernetes.api import build_path
from differential.kubernetes.cluster import SYSTEM_NAMESPACE
from differential.kubernetes.manifests import STRICT
from differential.kubernetes.namespace import FAILED, PLAIN, Call, Namespace


def override_permissive(space: Namespace) -> None:
    """A STRICT guardrail overrides a namespace's PERMISSIVE, unless it has an exception."""
    api = space.cluster.api
    guardrail, loosening = (
        build_path(STRICT["kind"], namespace, "strict", STRICT["apiVersion"])
        for namespace in (SYSTEM_NAMESPACE, space.name)
    )
    space.add_service()
    space.add_pod("a")
    space.add_clients()
    space.expect_plain(Call("web"), {"a"})
    annotations = {"isthmus.dev/guardrail": "true"}
    manifest = STRICT | {"metadata": {"name": "strict", "namespace": SYSTEM_NAMESPACE, "annotations": annotations}}
    api.apply(json.dumps(manifest))
    try:
        space.create(STRICT | {"spec": {"mtls": {"mode": "PERMISSIVE"}}})
        space.wait_until("the status warns", lambda: "overridden by the guardrail" in str(api.find(loosening)))
        space.expect("under the guardrail", Call("web"), {FAILED}, client=PLAIN)
        exception = f"- {{name: old, namespace: {space.name}, reason: no sidecar, expiresAt: 2100-01-01T00:00:00Z}}"
        annotations["isthmus.dev/guardrail-exceptions"] = exception
        api.apply(json.dumps(manifest))
        space.expect("with an exception", Call("web"), {"a"}, client=PLAIN)
    finally:
        api.request("DELETE", guardrail)
