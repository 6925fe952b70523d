"""Verification of a log replica's derived data: the audit index and the savepoints."""

from pathlib import Path

import pytest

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
