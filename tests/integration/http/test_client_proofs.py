"""Only a current server key of the pool can name a forwarded client."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from shared.tls.client_proofs import ClientProofs
from shared.tls.revocation_check import SERIALS_NAME, format_serials
from tests.support.keys import authority
from tests.support.public_certificates import issue
from vmpool.machine.config.certificate_authority import Authority, public_key_of, serial_of
from vmpool.machine.config.service_keys import QEMU_MIGRATION

CLIENT, MACHINE = "203.0.113.5", "192.0.2.1"


def test_a_proof_needs_a_current_server_key_of_its_sender(tmp_path: Path) -> None:
    files = issue(authority(), tmp_path / "api", MACHINE)
    (ca_file := tmp_path / "ca.pem").write_text(authority().certificate)
    proofs = ClientProofs(files=files, ca_file=str(ca_file))

    def sign(ca: Authority, **options: Any) -> str:
        key = public_key_of(files.key.read_bytes())
        files.certificate.write_text(ca.sign([MACHINE], key, **options))
        return proofs.sign(CLIENT)

    proof = sign(authority())
    assert proofs.is_valid(proof, client=CLIENT, sender=f"::ffff:{MACHINE}")
    assert not proofs.is_valid(proof, client="203.0.113.6", sender=MACHINE)
    assert not proofs.is_valid(proof, client=CLIENT, sender="192.0.2.2")
    serial = serial_of(files.certificate.read_text())
    (tmp_path / SERIALS_NAME).write_bytes(format_serials([serial]))
    for invalid in (
        proof,
        sign(Authority.create("other")),
        sign(authority(), usages=[QEMU_MIGRATION]),
        sign(authority(), now=datetime(2021, 1, 1, tzinfo=UTC)),
        *("", ".", "x", "\xff.x", "AAAA.AAAA"),
    ):
        assert not proofs.is_valid(invalid, client=CLIENT, sender=MACHINE)
    files.key.unlink()
    assert proofs.sign(CLIENT) == ""
