"""TLS between programs, without a network."""

import ssl
from pathlib import Path

from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings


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
