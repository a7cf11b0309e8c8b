"""Mutual TLS between Envoy's listeners and clusters, so that policies see real peer certificates."""

import datetime
import functools

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from differential.envoy.scenario import Json
from differential.envoy.topology import Workload
from differential.envoy_config import build_tls_socket

_KEY = ec.generate_private_key(ec.SECP256R1())


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, text)])


def _issue(subject: str, extension: x509.ExtensionType) -> Json:
    start, end = datetime.datetime(2000, 1, 1), datetime.datetime(2100, 1, 1)
    builder = x509.CertificateBuilder(
        _name("root"), _name(subject), _KEY.public_key(), x509.random_serial_number(), start, end
    )
    certificate = builder.add_extension(extension, critical=True).sign(_KEY, hashes.SHA256())
    return {"inline_string": certificate.public_bytes(serialization.Encoding.PEM).decode()}


_ROOT = _issue("root", x509.BasicConstraints(ca=True, path_length=None))


@functools.cache
def _common_context(workload: Workload) -> Json:
    chain = _issue("workload", x509.SubjectAlternativeName([x509.UniformResourceIdentifier(workload.spiffe_id)]))
    key = _KEY.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    certificates = [{"certificate_chain": chain, "private_key": {"inline_string": key.decode()}}]
    return {"common_tls_context": {"tls_certificates": certificates, "validation_context": {"trusted_ca": _ROOT}}}


def build_client_socket(workload: Workload, sni: str) -> Json:
    return build_tls_socket("Upstream", **_common_context(workload), sni=sni)


def build_server_socket(workload: Workload) -> Json:
    return build_tls_socket("Downstream", **_common_context(workload), require_client_certificate=True)
