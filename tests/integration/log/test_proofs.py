"""A master's Merkle tree follows its log replica, and its proofs can be verified offline."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.merkle_tree import MerkleTree, leaf_hash, root_from_path
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.log.integrity import tree_builder
from pool_master.shell.log.integrity.proofs import (
    InvalidProof,
    TrustedKey,
    verify_note,
    verify_proof,
)
from pool_master.shell.log.integrity.tree_builder import TREE_FILE_NAME, LogTree, TreeIncomplete
from pool_master.shell.log.replica import LogReplicaDamaged
from shared.messaging.nkeys import Nkey
from shared.xenapi.errors import InvalidValue, ValueNotSupported
from tests.integration.log.tree_checkpoints import checkpoint_of
from tests.support.signed_logs import (
    KEY,
    POOL_NAME,
    RESTORED,
    SAMPLES,
    TRUSTED,
    append_missing,
    build,
    events,
    leaves,
    open_tree,
    records,
    reference_root,
)

LOG = records(events(1_100))
LEAVES = leaves(LOG)
# The first and last events of tiles, and of the incomplete tile.
BOUNDARIES = (1, 2, 256, 257, 512, 700, 1_024, 1_025, 1_100)


async def assert_proves(tree: LogTree, log: list[bytes], *sequences: int) -> None:
    expected = leaves(log)
    assert (await tree.sign()).head.root == reference_root(expected)
    for sequence in sequences:
        leaf, head, _ = verify_proof((await tree.prove(sequence)).text.encode(), [TRUSTED])
        assert (leaf, head.size) == (expected[sequence - 1], len(expected))


def test_every_path_in_a_small_tree_leads_to_the_root_of_rfc_6962() -> None:
    hashes = [leaf_hash(leaf) for leaf in LEAVES[:34]]
    tree = MerkleTree(hashes)
    for size in range(1, len(hashes) + 1):
        root = reference_root(LEAVES[:size])
        assert tree.root(size) == tree.root(size - 1, hashes[size - 1]) == root
        for index, leaf in enumerate(LEAVES[:size]):
            path = tree.path(index, size)
            assert path == tree.path(index, size - 1, hashes[size - 1])
            assert root_from_path(leaf, path, index=index, size=size) == root
            assert root_from_path(leaf, [*path, root], index=index, size=size) is None


@pytest.mark.parametrize(
    "log",
    [
        LOG,
        records(events(1_100), sizes=(5, 600)),
        [b"foreign", *LOG[:100], b"foreign", *LOG[100:], b"foreign"],
    ],
    ids=["small records", "records across several tiles", "foreign messages"],
)
async def test_events_are_proved_before_and_after_a_restart(
    tmp_path: Path, log: list[bytes]
) -> None:
    for _ in range(2):
        async with open_tree(tmp_path, log) as (tree, _):
            await build(tree)
            await assert_proves(tree, log, *BOUNDARIES)


@pytest.mark.parametrize("size", [1, 256, 512])
async def test_a_tree_without_an_incomplete_tile_has_proofs(tmp_path: Path, size: int) -> None:
    log = records(events(size))
    async with open_tree(tmp_path, log) as (tree, _):
        await assert_proves(tree, log, 1, size)


async def test_archived_events_are_proved(tmp_path: Path) -> None:
    async with open_tree(tmp_path, LOG) as (tree, replica):
        replica.archive.write(1, LOG[:200])
        await replica.drop_archived(200)
        await assert_proves(tree, LOG, *BOUNDARIES)


async def test_a_proof_uses_the_last_note_unless_its_event_is_newer(tmp_path: Path) -> None:
    async with open_tree(tmp_path, LOG[:100]) as (tree, replica):
        signed = await tree.sign()
        await append_missing(replica, LOG)
        await build(tree)
        for sequence, size in ((1, signed.head.size), (300, signed.head.size), (1_000, 1_100)):
            proof = await tree.prove(sequence)
            assert verify_proof(proof.text.encode(), [TRUSTED])[1].size == size


async def test_every_changed_or_missing_byte_makes_a_proof_invalid(tmp_path: Path) -> None:
    async with open_tree(tmp_path, LOG[:3]) as (tree, _):
        proof = (await tree.prove(6)).text.encode()
    for at, byte in enumerate(proof):
        for replacement in (bytes([byte ^ 1]), bytes([byte ^ 0x20]), b""):
            with pytest.raises(InvalidProof):
                verify_proof(proof[:at] + replacement + proof[at + 1 :], [TRUSTED])
        with pytest.raises(InvalidProof):
            verify_proof(proof[:at], [TRUSTED])


async def test_a_proof_needs_the_key_of_its_own_pool(tmp_path: Path) -> None:
    async with open_tree(tmp_path, records(events(5, uuid="other"))) as (tree, _):
        proof = (await tree.prove(2)).text.encode()
    assert verify_proof(proof, [TrustedKey(KEY.public)])[1].origin == "vmpool/other"
    with pytest.raises(InvalidProof, match="belongs to the pool vmpool/other, but the key is for"):
        verify_proof(proof, [TRUSTED])
    with pytest.raises(InvalidProof, match="the key is wrong"):
        verify_proof(proof, [TrustedKey(Nkey.generate().public)])


def test_the_verifier_key_from_the_specification_is_accepted() -> None:
    text = "example.com/foo+530d903a+AekyeRrm56hApGFkyQR4ZCbV54Id2LKaANYcrnKv3U2k"
    assert TrustedKey.parse(text).verifier_key == text
    with pytest.raises(ValueError, match="ID"):
        TrustedKey.parse(text.replace("foo", "bar"))


async def test_a_restart_reads_only_the_end_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tree_builder, "CATCH_UP_RECORDS_MAX", 30)
    async with open_tree(tmp_path, LOG) as (tree, _):
        with pytest.raises(TreeIncomplete, match=r"still being built \(0% done\)"):
            await tree.prove(1)
        await build(tree)
    async with open_tree(tmp_path, LOG) as (tree, _):
        await assert_proves(tree, LOG, 1)


@pytest.mark.parametrize(
    "damage",
    [
        lambda _: b"",
        lambda data: data[:-5],
        lambda data: data[:90] + bytes([data[90] ^ 1]) + data[91:],
        lambda data: data[84:168] + data[:84] + data[168:],
        lambda data: data + bytes(4_096),
    ],
    ids=["empty", "truncated", "flipped bit", "reordered", "trailing zeros"],
)
async def test_a_damaged_file_is_repaired(tmp_path: Path, damage: Callable[[bytes], bytes]) -> None:
    file = tmp_path / TREE_FILE_NAME
    async with open_tree(tmp_path, LOG) as (tree, _):
        await build(tree)
    intact = file.read_bytes()
    file.write_bytes(damage(intact))
    async with open_tree(tmp_path, LOG) as (tree, _):
        await build(tree)
        await assert_proves(tree, LOG, 300)
    assert file.read_bytes().rstrip(b"\0") == intact.rstrip(b"\0")


async def test_proofs_do_not_depend_on_a_writable_file(tmp_path: Path) -> None:
    file = tmp_path / TREE_FILE_NAME
    file.mkdir()
    async with open_tree(tmp_path, LOG) as (tree, _):
        with pytest.raises(IsADirectoryError):
            await build(tree)
        await assert_proves(tree, LOG, *BOUNDARIES)
        file.rmdir()
        await build(tree)
    assert file.stat().st_size > 0


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_restored_log_gets_its_own_tree_and_origin(
    tmp_path: Path, *, is_restarted: bool
) -> None:
    restored = records([*events(550), RESTORED, *events(700)[1:]])
    async with open_tree(tmp_path, LOG) as (tree, replica):
        await build(tree)
        assert (await tree.sign()).head.origin == POOL_NAME
        await replica.truncate_from(100)
        await append_missing(replica, restored)
        if is_restarted:
            tree = LogTree(replica, KEY, tmp_path / TREE_FILE_NAME)  # noqa: PLW2901
        assert verify_proof((await tree.prove(551)).text.encode(), [TRUSTED])[0] in leaves(restored)
        await assert_proves(tree, restored, *BOUNDARIES)
        await build(tree)
        head = (await tree.sign()).head
    assert head.origin.startswith(f"{POOL_NAME}/restored-")
    async with open_tree(tmp_path, restored) as (tree, _):
        assert (await tree.sign()).head == head


async def test_a_tree_shrinks_with_its_replica(tmp_path: Path) -> None:
    async with open_tree(tmp_path, LOG) as (tree, replica):
        await tree.sign()
        await replica.truncate_from(101)
        with pytest.raises(TreeIncomplete, match="ends at event"):
            await tree.prove(1_000)
        await assert_proves(tree, LOG[:100], 1, 300)


async def test_a_checkpoint_has_a_note_that_its_signature_covers(tmp_path: Path) -> None:
    async with open_tree(tmp_path, LOG) as (_, replica):
        checkpoint = await checkpoint_of(replica, tmp_path)
    head, _ = verify_note(checkpoint.note, [TRUSTED])
    assert (head.size, head.root) == (checkpoint.event, reference_root(LEAVES))
    assert checkpoint.has_valid_signature
    assert not msgspec.structs.replace(checkpoint, note="").has_valid_signature


async def test_a_damaged_record_prevents_notes_but_not_checkpoints(tmp_path: Path) -> None:
    async with open_tree(tmp_path, LOG) as (tree, replica):
        with closing(sqlite3.connect(tmp_path / "log.sqlite")) as database, database:
            changed = LOG[50].replace(b"alice", b"carol")
            database.execute("UPDATE records SET data = ? WHERE position = 51", (changed,))
        with pytest.raises(LogReplicaDamaged, match="position 51"):
            await tree.prove(1)
        checkpoint = await checkpoint_of(replica, tmp_path)
    assert (checkpoint.record, checkpoint.note) == (len(LOG), "")


async def test_an_event_with_a_secret_has_no_proof(tmp_path: Path) -> None:
    sample = next(event for event in SAMPLES if hasattr(event, "credential"))
    secret: ev.Event = msgspec.structs.replace(sample, credential="scrypt$hash")
    log = records([*events(2), secret], sizes=[3])
    writer = cast("Any", SimpleNamespace(tail=SimpleNamespace(position=1, next_sequence=4)))
    async with open_tree(tmp_path, log) as (tree, replica):
        audit = AuditLog(replica, tree)
        leaf, *_ = verify_proof((await audit.prove(2, writer)).encode(), [TRUSTED])
        assert b"scrypt" not in leaf
        with pytest.raises(ValueNotSupported):
            await audit.prove(3, writer)
        for sequence in (-1, 0, 4, 2**64):
            with pytest.raises(InvalidValue):
                await audit.prove(sequence, writer)
