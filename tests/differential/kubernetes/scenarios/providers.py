"""Admission policies that imitate how OpenShift and GKE Autopilot reject pods."""

from differential.kubernetes.api import build_object, build_path
from differential.kubernetes.manifests import build_stateful_set, build_template
from differential.kubernetes.namespace import Namespace
from differential.kubernetes.scenarios.operations import expect_finding

ADMISSION = "admissionregistration.k8s.io/v1"


def expect_advice(space: Namespace, forbidden: str, message: str, advice: str) -> None:
    """Rejects the pods of `space` that have an init container `it` for which the expression `forbidden` holds."""
    api = space.cluster.api
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
    selector = {"matchLabels": {"kubernetes.io/metadata.name": space.name}}
    expression = f"!object.spec.initContainers.exists(it, {forbidden})"
    policy = {
        "matchConstraints": {"resourceRules": [rule], "namespaceSelector": selector},
        "validations": [{"expression": expression, "message": message, "reason": "Forbidden"}],
    }
    binding = {"policyName": space.name, "validationActions": ["Deny"]}
    api.create("", build_object("ValidatingAdmissionPolicy", space.name, ADMISSION, spec=policy))
    api.create("", build_object("ValidatingAdmissionPolicyBinding", space.name, ADMISSION, spec=binding))
    space.wait_until("the policy rejects pods", lambda: not space.cluster.is_injecting(space.name))
    space.create(build_stateful_set("web", 1, build_template({"app": "web"})))
    expect_finding(space, "pods are rejected", "fault", advice)
    api.request("DELETE", build_path("ValidatingAdmissionPolicyBinding", name=space.name, version=ADMISSION))


def reject_user_ids(space: Namespace) -> None:
    message = (
        "unable to validate against any security context constraint: [provider restricted-v2: "
        ".initContainers[1].runAsUser: Invalid value: 2102: must be in the ranges: [1000700000, 1000709999]]"
    )
    advice = f"add-scc-to-group privileged system:serviceaccounts:{space.name}"
    expect_advice(space, "it.securityContext.runAsUser == 2102", message, advice)


def reject_net_admin(space: Namespace) -> None:
    message = (
        "[denied by autogke-default-linux-capabilities]: "
        "linux capability 'NET_ADMIN' on container 'isthmus-capture' not allowed"
    )
    expect_advice(space, "'NET_ADMIN' in it.securityContext.capabilities.?add.orValue([])", message, "allow-net-admin")
