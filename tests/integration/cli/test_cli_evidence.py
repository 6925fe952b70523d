"""`vmpool audit --from-log` and `vmpool log verify FILE`, without a pool."""

import json
from pathlib import Path

import msgspec
import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.merkle_tree import MerkleTree, leaf_hash
from pool_master.shell.log.integrity.proofs import Proof, TreeHead, TrustedKey, sign_note
from tests.integration.log.exports import checkpoint, exported
from tests.integration.log.followers import records_of
from tests.support.cli import run_vmpool
from tests.support.facts import OTHER_VM, OTHER_VM_UUID, VM, VM_UUID, a_pool, vm_created
from tests.support.signed_logs import KEY, POOL_NAME, leaves
from tests.support.spec import given
from vmpool.cli.log.exported_log import open_export
from vmpool.cli.log.trust import CHECKPOINT_LINE_BYTES_MAX, Trust
from vmpool.client.output.render import Terminal


def history(name: str) -> list[bytes]:
    """Return a log in which "db" exists, and the VM `name` was deleted."""
    example = given(
        *a_pool(1),
        vm_created(OTHER_VM, OTHER_VM_UUID, name_label="db"),
        vm_created(name_label=name),
    )
    return records_of(example.and_given(ev.VmDestroyed.of(example.pool.vms[VM])))


LOG, FORGED = history("web"), history("other")


def write(path: Path, lines: list[bytes]) -> str:
    path.write_bytes(b"".join(line + b"\n" for line in lines))
    return str(path)


def trust_options(directory: Path) -> list[str]:
    signed = [msgspec.json.encode(checkpoint(len(LOG), LOG))]
    return ["--key", KEY.public, "--checkpoints", write(directory / "checkpoints", signed)]


def proof_of_last_event(log: list[bytes]) -> bytes:
    tree, size = MerkleTree(map(leaf_hash, leaves(log))), len(log)
    head = TreeHead(origin=POOL_NAME, size=size, root=tree.root(size))
    path, note = tuple(tree.path(size - 1, size)), sign_note(head, KEY, name=POOL_NAME)
    return Proof(leaf=leaves(log)[-1], path=path, note=note).text.encode()


def test_a_verified_export_is_shown_with_names(tmp_path: Path) -> None:
    words = [
        "audit",
        "--from-log",
        write(tmp_path / "log", exported(LOG)),
        *trust_options(tmp_path),
    ]
    deleted = run_vmpool(tmp_path, *words, "--vm", "web")
    assert "web was deleted" in deleted.stdout
    assert "db" not in deleted.stdout
    assert "1 signed checkpoints match" in deleted.stderr
    present = json.loads(run_vmpool(tmp_path, *words, "--vm", "db", "--json").stdout)
    assert {event["vm_uuid"] for event in present} == {OTHER_VM_UUID}
    assert "did you mean db" in run_vmpool(tmp_path, *words, "--vm", "dbb", code=1).stderr
    assert "No matching" in run_vmpool(tmp_path, *words, "--actor", "nobody").stdout


@pytest.mark.parametrize("lines", [exported(FORGED), exported(LOG[:-1])], ids=["forged", "partial"])
def test_nothing_of_an_invalid_export_is_shown(tmp_path: Path, lines: list[bytes]) -> None:
    words = ["audit", "--from-log", write(tmp_path / "log", lines), *trust_options(tmp_path)]
    assert run_vmpool(tmp_path, *words, code=1).stdout == ""


def test_padding_in_the_checkpoint_file_hides_no_checkpoint(tmp_path: Path) -> None:
    first, last = (msgspec.json.encode(checkpoint(record, LOG)) for record in (1, len(LOG)))
    padded = write(tmp_path / "padded", [first, b" " * (CHECKPOINT_LINE_BYTES_MAX - 50) + last])
    words = ["log", "verify", write(tmp_path / "log", exported(FORGED)), "--key", KEY.public]
    run_vmpool(tmp_path, *words, "--checkpoints", padded, code=1)


def test_a_partial_export_is_shown_on_request(tmp_path: Path) -> None:
    file = write(tmp_path / "log", exported(LOG[:-1]))
    words = ["audit", "--from-log", file, "--allow-partial", *trust_options(tmp_path)]
    assert "confirms events 1 to" in run_vmpool(tmp_path, *words).stderr


def test_an_export_that_changes_after_its_verification_is_not_read_again(tmp_path: Path) -> None:
    write(file := tmp_path / "log", exported(LOG))
    keys = [TrustedKey(KEY.public)]
    trust = Trust(keys=keys, files=[], authority=None, allow_partial=False, terminal=Terminal())
    with open_export(file, trust) as client:
        write(file, exported(FORGED))
        assert client.call("event.get_log", {"type": "VmDestroyed"})[0]["vm_name"] == "web"


def test_a_proof_identifies_a_deleted_vm_and_must_match_a_checkpoint(tmp_path: Path) -> None:
    file, options = tmp_path / "1.tlog-proof", trust_options(tmp_path)
    file.write_bytes(proof_of_last_event(LOG))
    (found,) = json.loads(
        run_vmpool(tmp_path, "log", "verify", str(file), *options, "--json").stdout
    )["files"]
    assert found["event"]["event"] == {"vm": VM, "name_label": "web", "uuid": VM_UUID}

    as_export = tmp_path / "log.jsonl"
    as_export.write_bytes(file.read_bytes())
    run_vmpool(tmp_path, "log", "verify", str(as_export), *options, code=1)
    for log, reason in ((FORGED, "history was replaced"), (FORGED[:-1], "none of the checkpoints")):
        file.write_bytes(proof_of_last_event(log))
        assert reason in run_vmpool(tmp_path, "log", "verify", str(file), *options, code=1).stdout
