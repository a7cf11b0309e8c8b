"""The objects that scenarios create. Their pods meet the `restricted` Pod Security level."""

from collections.abc import Mapping

from differential.kubernetes.api import Object, build_object

PYTHON = ["python3", "-I", "-S"]
APPLICATION = [*PYTHON, "/usr/share/application.py"]
HTTP_PORT = {"name": "http", "port": 80, "targetPort": "http"}
TCP_PORT = {"name": "tcp", "port": 9000}
# Only /tmp/unready makes a pod unready. The timeout keeps a busy machine from doing so.
PROBE_TIMING = {"periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 30}
HTTP_PROBE: Object = {"httpGet": {"path": "/ready", "port": "http"}}
EXEC_PROBE: Object = {"exec": {"command": ["sh", "-c", "test ! -e /tmp/unready"]}}
STRICT = build_object("PeerAuthentication", "strict", "security.istio.io/v1", spec={"mtls": {"mode": "STRICT"}})


def build_template(
    labels: Mapping[str, str],
    *,
    sidecar: bool = True,
    probe: Object | None = HTTP_PROBE,
    container: Object | None = None,
    spec: Object | None = None,
) -> Object:
    """Returns a pod that runs the application, unless `container` has another command."""
    main: Object = {
        "name": "main",
        "image": "test",
        "command": APPLICATION,
        "ports": [{"name": "http", "containerPort": 8080}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    if probe:
        main["readinessProbe"] = probe | PROBE_TIMING
    context = {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}}
    return {
        "metadata": {"labels": {**labels, **({} if sidecar else {"isthmus.dev/inject": "disabled"})}},
        "spec": {"containers": [main | (container or {})], "securityContext": context} | (spec or {}),
    }


def build_pod(name: str, template: Object) -> Object:
    return build_object("Pod", name, spec=template["spec"], metadata=template["metadata"] | {"name": name})


def build_stateful_set(name: str, replicas: int, template: Object) -> Object:
    """Its pods need the label `app: <name>`, and its headless Service the same name."""
    spec = {
        "serviceName": name,
        "replicas": replicas,
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": {"app": name}},
        "template": template,
    }
    return build_object("StatefulSet", name, "apps/v1", spec=spec)
