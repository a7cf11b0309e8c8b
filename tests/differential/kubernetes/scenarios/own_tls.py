"""Sidecars that terminate and originate TLS with a Secret."""

import json

from differential.edge.certificates import Authority
from differential.kubernetes.api import build_object
from differential.kubernetes.manifests import build_pod, build_template
from differential.kubernetes.namespace import FAILED, PLAIN, Call, Namespace

NETWORKING, RBAC = "networking.istio.io/v1", "rbac.authorization.k8s.io"
HOST, PORT = "bank.example", 9443


def terminate_tls(space: Namespace) -> None:
    template = build_template({"app": "web"})
    template["metadata"]["annotations"] = {
        "sidecar.istio.io/userVolume": json.dumps({"tls": {"secret": {"secretName": "bank"}}}),
        "sidecar.istio.io/userVolumeMount": json.dumps({"tls": {"mountPath": "/etc/tls"}}),
    }
    space.create(build_pod("web", template))
    files = {"serverCertificate": "tls.crt", "privateKey": "tls.key", "caCertificates": "ca.crt"}
    tls = {"mode": "MUTUAL"} | {key: f"/etc/tls/{file}" for key, file in files.items()}
    listener = {"port": {"number": PORT, "protocol": "HTTPS"}, "defaultEndpoint": "0.0.0.0:8080", "tls": tls}
    spec = {"workloadSelector": {"labels": {"app": "web"}}, "ingress": [listener]}
    space.create(build_object("Sidecar", "web", NETWORKING, spec=spec))


def originate_tls(space: Namespace, address: str) -> None:
    rule = {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["bank", "bank-cacert"]}
    space.create(build_object("Role", "bank", f"{RBAC}/v1", rules=[rule | {"verbs": ["list", "watch"]}]))
    role, account = {"apiGroup": RBAC, "kind": "Role", "name": "bank"}, {"kind": "ServiceAccount", "name": "default"}
    space.create(build_object("RoleBinding", "bank", f"{RBAC}/v1", roleRef=role, subjects=[account]))
    port = {"number": 80, "name": "http", "protocol": "HTTP", "targetPort": PORT}
    entry = {"hosts": [HOST], "ports": [port], "resolution": "STATIC", "endpoints": [{"address": address}]}
    space.create(build_object("ServiceEntry", "bank", NETWORKING, spec=entry))
    policy = {"tls": {"mode": "MUTUAL", "credentialName": "bank"}}
    spec = {"host": HOST, "workloadSelector": {"matchLabels": {"app": "client"}}, "trafficPolicy": policy}
    space.create(build_object("DestinationRule", "bank", NETWORKING, spec=spec))


def use_secret(space: Namespace) -> None:
    directory = space.cluster.control_plane.directory
    authority = Authority(directory / "bank-root.pem")
    pair = authority.issue(directory / "bank", HOST)
    files = {"tls.crt": pair.certificate, "tls.key": pair.key, "ca.crt": authority.file}
    space.create(build_object("Secret", "bank", stringData={key: file.read_text() for key, file in files.items()}))
    space.add_clients()
    terminate_tls(space)
    address = space.get_pod("web").address
    originate_tls(space, address)
    space.expect("with the Secret", Call(HOST), {"web"}, mtls=False)
    space.expect("without TLS", Call(address, PORT), {FAILED}, client=PLAIN)
