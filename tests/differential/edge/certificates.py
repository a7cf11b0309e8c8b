"""Certificates for listeners and their clients."""

import datetime
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

PEM = serialization.Encoding.PEM
# The start and end of a certificate's validity, in days from now.
VALID_DAYS = (-1, 89)


@dataclass(frozen=True)
class KeyPair:
    """A directory in the layout of a Secret. `bundle` has the certificate and the key in one file, for HAProxy."""

    certificate: Path
    key: Path
    bundle: Path
    der: bytes


def build_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


class Authority:
    """A root, or an intermediate under `parent`. Its certificate is in `file`."""

    def __init__(self, file: Path, parent: Authority | None = None) -> None:
        self.file = file
        self._name: x509.Name = build_name(f"Test root {file.stem}")
        self._key: ec.EllipticCurvePrivateKey = ec.generate_private_key(ec.SECP256R1())
        issuer = parent or self
        builder = issuer._begin(self._name, VALID_DAYS).public_key(self._key.public_key())
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        certificate_and_crl_signing = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        builder = builder.add_extension(certificate_and_crl_signing, critical=True)
        builder = builder.add_extension(
            x509.SubjectKeyIdentifier.from_public_key(self._key.public_key()), critical=False
        )
        file.write_bytes(builder.sign(issuer._key, hashes.SHA256()).public_bytes(PEM))

    def issue(self, directory: Path, *hosts: str, use_rsa: bool = False, days: tuple[int, int] = VALID_DAYS) -> KeyPair:
        """Writes a pair for servers and clients. It overwrites the files one after the other, as `cp` would."""
        key = rsa.generate_private_key(65537, 2048) if use_rsa else ec.generate_private_key(ec.SECP256R1())
        names = [x509.UniformResourceIdentifier(host) if "://" in host else x509.DNSName(host) for host in hosts]
        signature_and_encipherment = x509.KeyUsage(True, False, use_rsa, False, False, False, False, False, False)
        usages = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        certificate = (
            self._begin(build_name(hosts[0]), days)
            .public_key(key.public_key())
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(usages, critical=False)
            .add_extension(signature_and_encipherment, critical=True)
            .sign(self._key, hashes.SHA256())
        )
        der = certificate.public_bytes(serialization.Encoding.DER)
        pair = KeyPair(directory / "tls.crt", directory / "tls.key", directory / "bundle.pem", der)
        key_text = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        directory.mkdir(parents=True, exist_ok=True)
        pair.certificate.write_bytes(certificate.public_bytes(PEM))
        pair.key.write_bytes(key_text)
        pair.bundle.write_bytes(certificate.public_bytes(PEM) + key_text)
        return pair

    def _begin(self, subject: x509.Name, days: tuple[int, int]) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder(
            issuer_name=self._name,
            subject_name=subject,
            serial_number=x509.random_serial_number(),
            not_valid_before=now + datetime.timedelta(days=days[0]),
            not_valid_after=now + datetime.timedelta(days=days[1]),
        )
        # Python's default context verifies strictly, which requires the key identifiers and a CA's key usage.
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return builder.add_extension(issuer, critical=False)
