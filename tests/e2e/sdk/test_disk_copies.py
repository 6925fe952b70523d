"""Copying a disk into an existing disk: in full, or the changes since a snapshot."""

import shutil
from typing import Any

import pytest

from tests.e2e.sdk.transfers import CONTENT, SIZE, get, new_disk, put
from tests.support.pool import RunningPool, refusal

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")

NULL = "OpaqueRef:NULL"


def test_an_incremental_copy_applies_the_changes_since_the_base_snapshot(
    pool: RunningPool, xenapi: Any
) -> None:
    disk, other = new_disk(xenapi), new_disk(xenapi)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    first = xenapi.VDI.snapshot(disk)
    assert xenapi.VDI.copy(first, NULL, NULL, other) == other
    made = xenapi.VDI.copy(first, xenapi.VDI.get_SR(disk), NULL, NULL)

    changed = CONTENT[:4096] + b"changed" + CONTENT[4103:]
    assert put(pool, changed, vdi=disk) == (200, b"")
    second = xenapi.VDI.snapshot(disk)
    for copy in (other, made):
        assert get(pool, vdi=copy)[1] == CONTENT.ljust(SIZE, b"\0")
        assert xenapi.VDI.copy(second, NULL, first, copy) == copy
        assert get(pool, vdi=copy)[1] == changed.ljust(SIZE, b"\0")
    for each in (first, second, disk, other, made):
        xenapi.VDI.destroy(each)


def test_a_disk_is_reverted_to_its_snapshot(pool: RunningPool, xenapi: Any) -> None:
    disk = new_disk(xenapi)
    assert put(pool, CONTENT, vdi=disk) == (200, b"")
    snapshot = xenapi.VDI.snapshot(disk)
    assert put(pool, b"changed" + CONTENT[7:], vdi=disk) == (200, b"")
    assert not xenapi.VDI.revert(snapshot)
    assert get(pool, vdi=disk)[1] == CONTENT.ljust(SIZE, b"\0")
    assert refusal(xenapi.VDI.revert, disk) == ["REVERT_ONLY_ALLOWED_ON_SNAPSHOT"]
    for each in (snapshot, disk):
        xenapi.VDI.destroy(each)
