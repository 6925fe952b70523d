"""Checks the certificate that an administrator has installed for the API."""

import socket
import ssl
from datetime import datetime
from typing import Final

from cryptography import x509

from pool_master.shell.process.tls import read_names, server_context
from shared.schedules.time_zones import format_date
from shared.tls.certificates import (
    CertificateFiles,
    expiry_warning_period,
    missing_extensions_in_pem,
)
from shared.tls.key_pairs import read_chain_as_pem
from vmpool.machine.doctor.findings import Finding

CONNECT_TIMEOUT_S: Final = 5.0


def check_admin_certificate(
    files: CertificateFiles, api: tuple[str, int], now: datetime
) -> Finding:
    """Report whether the certificate is valid, and the master at the address `api` serves it."""
    subject = f"the certificate {files.certificate}"
    try:
        pem = read_chain_as_pem(files.certificate).encode()
        certificate, (names, _) = x509.load_pem_x509_certificates(pem)[0], read_names(pem)
        server_context(files)
    except (OSError, ValueError) as error:
        advice = f"install it again, together with its unencrypted key {files.key}"
        return Finding("error", f"{subject} cannot be used: {error}", advice)
    end = certificate.not_valid_after_utc
    expiry = f"{subject} {'expired' if end < now else 'expires'} on {format_date(end)}"
    if end - now < expiry_warning_period(certificate.not_valid_before_utc, end):
        return Finding("error", expiry, "renew it, or check the log of your ACME client")
    if not any(isinstance(x.value, x509.SubjectAlternativeName) for x in certificate.extensions):
        text = f"browsers reject {subject}, because it has no subject alternative name"
        return Finding("error", text, "reissue it with the server's name as an alternative name")
    if missing := missing_extensions_in_pem(pem):
        text = f"clients with Python 3.13 or newer reject {subject}, because it lacks {missing}"
        return Finding("error", text, "reissue it with the missing extensions")
    name = names[0].replace("*", "any") if names else None
    if _fetch_certificate(api, name) not in (None, certificate):
        advice = (
            "put it and its key into /etc/vmpool with the group vmpool and the mode 640, name them "
            "in master.toml, and run `systemctl restart vmpool-master`"
        )
        return Finding("error", f"the master does not serve {subject}", advice)
    return Finding("ok", expiry)


def _fetch_certificate(api: tuple[str, int], name: str | None) -> x509.Certificate | None:
    """Return the certificate that is served for `name`; None if the master does not respond."""
    context = ssl._create_unverified_context()  # noqa: S323 - the caller compares the certificate
    try:
        with (
            socket.create_connection(api, CONNECT_TIMEOUT_S) as plain,
            context.wrap_socket(plain, server_hostname=name) as connection,
        ):
            return x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"")
    except OSError, ValueError:
        return None
