"""Certificates that an administrator gets from a CA outside the pool."""

from pathlib import Path

from shared.tls.certificates import CertificateFiles
from vmpool.machine.config.certificate_authority import Authority, new_key, public_key_of


def issue(ca: Authority, prefix: Path, *names: str) -> CertificateFiles:
    """Write a new key and its certificate to PREFIX-key.pem and PREFIX-certificate.pem."""
    files = CertificateFiles(
        certificate=Path(f"{prefix}-certificate.pem"), key=Path(f"{prefix}-key.pem")
    )
    files.key.write_bytes(key := new_key())
    files.certificate.write_text(ca.sign(names, public_key_of(key)))
    return files
