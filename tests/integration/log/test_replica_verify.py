"""Verification of a log replica's derived data: the audit index and the savepoints."""

import shutil
import sqlite3
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from pool_master.core.log.hash_chain import hash_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import seal_savepoint
from pool_master.shell.audit.index import AuditIndex, AuditIndexError
from pool_master.shell.audit.index_verify import verify_audit_index
from pool_master.shell.log.replica_verify import verify_derived_data
from tests.integration.log.followers import (
    FLIP,
    an_example,
    change,
    copy_in,
    follow_and_save,
    records_of,
)
from tests.support.facts import VM


async def found(folder: Path) -> list[tuple[str, int]]:
    async with copy_in(folder) as replica:
        return [(finding.where, finding.sequence) for finding in await verify_derived_data(replica)]


async def test_a_replica_that_a_master_has_written_verifies(tmp_path: Path) -> None:
    records = records_of(an_example())
    await follow_and_save(tmp_path, records, len(records) - 1, len(records))
    assert await found(tmp_path) == []


@pytest.mark.parametrize(
    ("damage", "where", "sequence"),
    [
        ("UPDATE events SET actor_name = 'mallory' WHERE sequence = 3", "index", 3),
        ("UPDATE events SET time_us = time_us + 1 WHERE sequence > 4", "index", 5),
        ("DELETE FROM events WHERE sequence = 2", "index", 2),
        (f"DELETE FROM event_objects WHERE object_ref = '{VM}'", "index", 0),
        (
            "UPDATE event_objects SET sequence = 1 WHERE (object_ref, sequence) ="
            f" (SELECT object_ref, min(sequence) FROM event_objects WHERE object_ref = '{VM}')",
            "index",
            0,
        ),
        ("INSERT INTO event_objects VALUES ('OpaqueRef:other', 2)", "index", -1),
        ("INSERT INTO event_objects VALUES ('OpaqueRef:other', 9999)", "index", -1),
        ("INSERT INTO events VALUES (9999, 1, 1, 'VmDestroyed', '', '', '', '', '')", "index", -1),
        (
            f"UPDATE event_objects SET object_ref = CAST(object_ref AS BLOB) WHERE object_ref = '{VM}'",
            "index",
            0,
        ),
        (f"{FLIP} WHERE position = (SELECT max(position) FROM savepoints)", "savepoint", -1),
    ],
)
async def test_the_first_difference_is_named(
    tmp_path: Path, damage: str, where: str, sequence: int
) -> None:
    example = an_example()
    records = records_of(example)
    await follow_and_save(tmp_path, records, len(records))
    change(tmp_path, damage)
    about_vm = next(x.sequence for x in example.log if VM in str(x.event))

    expected = {0: about_vm, -1: len(records)}.get(sequence, sequence)
    assert await found(tmp_path) == [(where, expected)]


async def test_a_forged_savepoint_with_a_valid_digest_is_found(tmp_path: Path) -> None:
    records = records_of(an_example())
    await follow_and_save(tmp_path, records, len(records))
    forged = seal_savepoint(Pool(), hash_of(records[-1]))
    change(tmp_path, f"UPDATE savepoints SET data = x'{forged.hex()}'")
    assert await found(tmp_path) == [("savepoint", len(records))]


async def test_swapped_columns_of_the_index_are_found(tmp_path: Path) -> None:
    """Every row is unchanged, but a search by user finds nothing."""
    records = records_of(an_example())
    await follow_and_save(tmp_path, records, len(records))
    with closing(sqlite3.connect(tmp_path / "log.sqlite")) as database:
        for old, new in (("actor_name", "other"), ("cause", "actor_name"), ("other", "cause")):
            database.execute(f"ALTER TABLE events RENAME COLUMN {old} TO {new}")
    assert await found(tmp_path) == [("index", len(records))]


async def audit_findings(folder: Path, indexed: list[bytes], damage: str = "") -> list[str]:
    """Index some records, change the index with an SQL script, and verify it against the example."""
    records, path = records_of(an_example()), folder / "audit.sqlite"
    await follow_and_save(folder, records, len(records))
    with closing(AuditIndex(path)) as index:
        index.add(list(enumerate(indexed, 1)))
        with closing(sqlite3.connect(path)) as database:
            database.executescript(damage)
        async with copy_in(folder) as replica:
            return [str(finding) for finding in await verify_audit_index(replica, path)]


@pytest.mark.parametrize("end", [0, 3, None])
async def test_an_audit_index_may_lag_behind_the_replica(tmp_path: Path, end: int | None) -> None:
    assert await audit_findings(tmp_path, records_of(an_example())[:end]) == []


@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        ("DELETE FROM event_keys WHERE sequence = 3", "record 3 (from event 3): the entry"),
        ("DELETE FROM event_keys WHERE key LIKE 'vm/%'", "is missing or wrong"),
        (f"DELETE FROM versions WHERE key = '{VM}'", "is missing or wrong"),
        ("DROP TABLE event_keys", "is missing or wrong"),
        ("UPDATE versions SET value = x'c0', checksum = 1231433021", "is missing or wrong"),
        ("UPDATE event_keys SET key = CAST(key AS BLOB)", "is missing or wrong"),
        ("INSERT INTO event_keys VALUES ('vm/other', 2)", "'vm/other' matches no event"),
        ("INSERT INTO event_keys VALUES ('zz', 9999)", "'zz' matches no event"),
        ("INSERT INTO event_keys VALUES ('zz', 'x')", "an invalid entry"),
        ("DELETE FROM progress", "matches no event"),
        ("INSERT INTO progress VALUES (9999, x'00')", "its position is invalid"),
        ("PRAGMA user_version = 999", "cannot be verified"),
        (
            "CREATE TRIGGER hide BEFORE INSERT ON event_keys BEGIN SELECT RAISE(IGNORE); END",
            "redefined",
        ),
    ],
)
async def test_a_changed_audit_index_is_found(tmp_path: Path, damage: str, problem: str) -> None:
    (finding,) = await audit_findings(tmp_path, records_of(an_example()), damage)
    assert problem in finding


async def test_the_verification_stops_before_it_fills_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = count(4 << 30, -(1 << 30))
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=100 << 30, free=next(free))
    )
    with pytest.raises(AuditIndexError, match="nearly full"):
        await audit_findings(tmp_path, records_of(an_example()))


async def test_a_locked_audit_index_is_not_reported_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pool_master.shell.audit.index_verify.BUSY_TIMEOUT_S", 0)
    with closing(sqlite3.connect(path := tmp_path / "audit.sqlite")) as database:
        database.execute("BEGIN EXCLUSIVE")
        async with copy_in(tmp_path) as replica:
            with pytest.raises(AuditIndexError, match="locked"):
                await verify_audit_index(replica, path)
