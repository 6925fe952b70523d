"""Independent code, the libraries of the Go checksum database, accepts the proofs and notes."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from pool_master.shell.log.integrity.proofs import TrustedKey
from shared.messaging.nkeys import Nkey
from tests.integration.log.tree_checkpoints import checkpoint_of
from tests.support.signed_logs import POOL_NAME, RESTORED, TRUSTED, events, open_tree, records

GO_LIBRARIES = Path("/usr/share/gocode")
TIMEOUT_S = 300

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(
        not (shutil.which("go") and (GO_LIBRARIES / "src/golang.org/x/mod/sumdb").exists()),
        reason="needs golang-go and golang-golang-x-mod-dev",
    ),
]


@pytest.fixture(scope="module")
def verifier(tmp_path_factory: pytest.TempPathFactory) -> Path:
    program = tmp_path_factory.mktemp("go") / "verify_proofs"
    settings = {"GO111MODULE": "off", "GOPATH": GO_LIBRARIES, "GOCACHE": program.parent / "cache"}
    subprocess.run(
        ["go", "build", "-o", program, Path(__file__).with_name("verify_proofs.go")],
        env=os.environ | {name: str(value) for name, value in settings.items()},
        check=True,
        timeout=TIMEOUT_S,
    )
    return program


def verdicts(verifier: Path, proofs: list[bytes], key: TrustedKey = TRUSTED) -> list[str]:
    files = [verifier.with_name(str(number)) for number in range(len(proofs))]
    for file, proof in zip(files, proofs, strict=True):
        file.write_bytes(proof)
    done = subprocess.run(
        [verifier, key.verifier_key, *files], capture_output=True, check=False, timeout=TIMEOUT_S
    )
    assert not done.stderr
    return [line.split()[0].decode() for line in done.stdout.splitlines()]


@pytest.mark.parametrize("size", [1, 2, 255, 256, 257, 1_024, 1_900])
async def test_the_proof_of_every_event_is_accepted(
    verifier: Path, tmp_path: Path, size: int
) -> None:
    log = records([*events(1_000), RESTORED, *events(1_000)[1:]][:size])
    async with open_tree(tmp_path, log) as (tree, replica):
        note = (await checkpoint_of(replica, tmp_path)).note
        proofs = [await tree.prove(sequence) for sequence in range(1, size + 1)]
    assert {proof.note for proof in proofs} == {note}
    assert verdicts(verifier, [proof.text.encode() for proof in proofs]) == ["ok"] * size


async def test_any_changed_byte_and_any_other_key_is_rejected(
    verifier: Path, tmp_path: Path
) -> None:
    async with open_tree(tmp_path, records(events(600))) as (tree, _):
        proof = (await tree.prove(300)).text.encode()
    changed = [
        proof[:at] + bytes([byte ^ 1 << bit]) + proof[at + 1 :]
        for at, byte in enumerate(proof)
        for bit in range(8)
    ]
    assert verdicts(verifier, [proof, *changed]) == ["ok", *["invalid"] * len(changed)]
    for key in (TrustedKey(Nkey.generate().public, POOL_NAME), TrustedKey(TRUSTED.public, "other")):
        assert verdicts(verifier, [proof], key) == ["invalid"]
