"""TLS handshakes in memory, and the certificate files that they need."""

import ssl
from pathlib import Path

from shared.tls.contexts import TlsSettings
from vmpool.machine.config.certificate_authority import Authority
from vmpool.machine.config.machine_files import Identity

NAMES = ("n1",)
OWN = Identity.new()


def greet(server: ssl.SSLContext, client: ssl.SSLContext, name: str) -> bool:
    """A handshake in memory; gives whether both ends have ended it."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(to_client, to_server, server_hostname=name),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    done = set()
    for _ in range(6):
        for number, end in enumerate(ends):
            try:
                end.do_handshake()
                done.add(number)
            except ssl.SSLWantReadError:
                continue
    return len(done) == 2


def connect(server: ssl.SSLContext, client: ssl.SSLContext, *, is_strict: bool = True) -> None:
    """Let both shake hands, as strictly as Python 3.13 does or as leniently as those before it."""
    for context in (server, client):
        strict = ssl.VerifyFlags.VERIFY_X509_STRICT
        context.verify_flags = (context.verify_flags & ~strict) | (strict if is_strict else 0)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.wrap_bio(to_client, to_server, server_hostname=NAMES[0]),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    for _ in range(3):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    assert all(end.version() for end in ends)


def written(folder: Path, authority: Authority, certificate: str) -> TlsSettings:
    """Write the files of a machine with this certificate."""
    files = {"ca": authority.certificate, "certificate": certificate, "key": OWN.tls.decode()}
    for name, content in files.items():
        (folder / name).write_text(content)
    paths = {name: str(folder / name) for name in files}
    return TlsSettings(certificate=paths["certificate"], key=paths["key"], authority=paths["ca"])
