"""TLS between programs, without a network."""

import ssl
from pathlib import Path

import pytest

from shared.network.outside_servers import outside_context
from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings
from shared.tls.trust import api_client_context


def test_only_outside_servers_are_spared_the_strict_checks_of_python_3_13(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def as_in_3_13(**_: object) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_3_13)
    outside = outside_context()
    assert api_client_context().verify_flags ^ outside.verify_flags == ssl.VERIFY_X509_STRICT
    assert (outside.verify_mode, outside.check_hostname) == (ssl.CERT_REQUIRED, True)


def test_a_server_sends_no_session_ticket_after_the_handshake(tmp_path: Path) -> None:
    """The sender of a disk treats any data that it receives as a refusal, and stops."""
    files = ensure_certificate(tmp_path, ["host"])
    settings = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    serving = settings.server_context()
    assert serving is not None
    asking = ssl.create_default_context(cafile=str(files.certificate))
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = asking.wrap_bio(to_client, to_server, server_hostname="host")
    server = serving.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(2):
        for side in (client, server):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
    assert client.version() == "TLSv1.3"
    assert to_client.pending == 0
