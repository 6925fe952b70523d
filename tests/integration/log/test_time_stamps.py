"""A time-stamping authority dates each checkpoint. A backdated checkpoint is rejected."""

import shutil
import subprocess
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Final

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec.structs import replace

from pool_master.shell.log.integrity.checkpoints import ParsedCheckpoints, sign_checkpoint
from pool_master.shell.log.integrity.time_stamps import (
    TimeStampError,
    filter_time_stamped,
    load_authorities,
    request_time_stamp,
)
from tests.integration.log.checkpoints import KEY, checkpoint

pytest.importorskip("rfc3161_client")
pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
CONFIG: Final = """
[tsa]
default_tsa = here
[here]
serial = {folder}/serial
default_policy = 1.2.3.4
digests = sha256, sha512
signer_digest = sha256
ess_cert_id_alg = sha256
"""


def certified(folder: Path) -> None:
    """Write a root's certificate, and certificate and key of an authority for time stamps."""
    keys = [rsa.generate_private_key(65537, 2048) for _ in range(2)]
    names = [x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, n)]) for n in ("root", "tsa")]
    for number, (key, name, file) in enumerate(zip(keys, names, ("root", "tsa"), strict=True)):
        now = datetime.now(UTC)
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.TIME_STAMPING])
        constraints = x509.BasicConstraints(ca=number == 0, path_length=None)
        builder = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(names[0])
            .public_key(key.public_key())
            .serial_number(number + 1)
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=1))
            .add_extension(constraints, critical=True)
        )
        if number:
            builder = builder.add_extension(usage, critical=True)
        certificate = builder.sign(keys[0], hashes.SHA256())
        (folder / f"{file}.pem").write_bytes(certificate.public_bytes(Encoding.PEM))
    private = keys[1].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "tsa.key").write_bytes(private)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    """An authority that openssl plays; give its URL, and its root's certificate."""
    folder = tmp_path_factory.mktemp("tsa")
    certified(folder)
    (folder / "ts.conf").write_text(CONFIG.format(folder=folder))

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            (folder / "asked").write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
            files = (
                "-queryfile",
                "asked",
                "-signer",
                "tsa.pem",
                "-inkey",
                "tsa.key",
                "-out",
                "said",
            )
            subprocess.run(
                ["openssl", "ts", "-reply", "-config", "ts.conf", *files],
                cwd=folder,
                check=True,
                capture_output=True,
            )
            self.send_response(200)
            self.end_headers()
            self.wfile.write((folder / "said").read_bytes() if self.path == "/" else b"no")

        def log_message(self, *_: object) -> None:
            """Say nothing."""

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/", folder / "root.pem"
        finally:
            server.shutdown()


def test_only_a_checkpoint_that_was_stamped_when_it_was_made_counts(
    authority: tuple[str, Path],
) -> None:
    url, root = authority
    unsigned = replace(checkpoint(5), signature="", time=datetime.now(UTC))
    true = sign_checkpoint(unsigned, KEY)
    late = sign_checkpoint(replace(unsigned, time=unsigned.time - timedelta(days=300)), KEY)
    true, late = (replace(each, time_stamp=request_time_stamp(url, each)) for each in (true, late))
    assert true.has_valid_signature
    another = replace(checkpoint(10), time_stamp=true.time_stamp)

    read = ParsedCheckpoints((true, late, another, checkpoint(15)))

    stamped = filter_time_stamped(read, load_authorities(root))
    assert stamped == ParsedCheckpoints((true,), 3, doubtful=read.checkpoints[1:])
    assert filter_time_stamped(read, []).checkpoints == ()


def test_a_response_without_a_time_stamp_is_invalid(authority: tuple[str, Path]) -> None:
    with pytest.raises(TimeStampError):
        request_time_stamp(f"{authority[0]}other", checkpoint(5))
