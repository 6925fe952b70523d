"""Any damage to any file of a backup store: no restore returns wrong data, and other VMs are
unaffected.
"""

import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from shared.images.formats.blocks import BLOCK_BYTES
from shared.xenapi.enums import BackupCompression
from tests.integration.backup.file_faults import Fault, faults, inflict
from tests.support.backup_store import NOISE, SIZE, BackedUpVm, backup_of, blocks_of
from tests.support.repetitions import shortened
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.client.errors import ClientError

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")


@pytest.fixture(
    scope="module",
    params=[
        BackupCompression.NONE,
        pytest.param(BackupCompression.ZSTD, marks=pytest.mark.nightly),
    ],
)
def vms(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> tuple[BackedUpVm, BackedUpVm]:
    """The VM to damage, and another one whose name differs in one bit."""
    store = Store(tmp_path_factory.mktemp("store"))
    store.initialize()
    victim = BackedUpVm(store, compression=request.param)
    other = BackedUpVm(store, uuid="1e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10", name="db3")
    # Compressed images have clusters of both kinds, and a merge rewrites them.
    first, second = {0: 1, 1: NOISE + 40, 2: NOISE + 64}, {0: 0, 2: 2, 3: NOISE + 20}
    for writes in (first, second, {1: 3, 5: 3, 7: NOISE + 64, 8: 3, 9: 3}):
        victim.back_up(writes)
    other.back_up({0: 7, 1: 7, 2: 7})
    assert store.scrub(victim.uuid) == []
    return victim, other


def restores(vm: BackedUpVm, original: Backup, made: str) -> bool:
    """Return whether a restore succeeds, and assert that it then has the right settings and data."""
    try:
        backup = backup_of(vm.store, vm.name, made)
        blocks = vm.restored_blocks(backup)
    except ClientError:
        return False
    assert structs.replace(backup, sequence=original.sequence) == original
    assert blocks == vm.expected_blocks(original)
    return True


def assert_force_lists_all_bad_blocks(vm: BackedUpVm, backup: Backup) -> None:
    disk = vm.store.checked_disk(backup, backup.disks[0])
    with disk.salvage() as content:
        found = blocks_of(content)
    expected, ranges = vm.expected_blocks(backup), disk.bad_ranges(SIZE)
    for block in {*found, *expected}:
        if found.get(block) != expected.get(block):
            assert disk.error
            assert disk.is_unverified or any(a <= block * BLOCK_BYTES < b for a, b in ranges)


def check(vms: tuple[BackedUpVm, BackedUpVm], inflicted: list[Fault], pruned: set[int]) -> None:
    with TemporaryDirectory() as directory:
        store = Store(Path(shutil.copytree(vms[0].store.directory, f"{directory}/store")))
        victim, other = (replace(vm, store=store, history=[*vm.history]) for vm in vms)
        backups = [backup for backup, _ in victim.history]
        own = sorted((store.directory / victim.uuid).glob("*/*"))
        images = [path for path in own if path.suffix == ".qcow2"]
        files = [*images, *images, *own, *sorted(store.directory.glob("*.*"))]
        for fault in inflicted:
            inflict(fault, files, sorted((store.directory / other.uuid).glob("*/*")))

        # Each step below may record damage, so the prune gets a copy that knows of none.
        copy = Store(Path(shutil.copytree(store.directory, f"{directory}/copy", symlinks=True)))
        affected = {made for damage in store.scrub(victim.uuid) for made in damage.affected}
        good = [backup for backup in backups if restores(victim, backup, backup.made)]
        assert all(backup in good or backup.made in affected for backup in backups)
        assert restores(victim, backups[-1], "") == (backups[-1] in good)
        assert_force_lists_all_bad_blocks(victim, backups[-1])
        new = victim.back_up({6: 4})
        assert restores(victim, new, "")

        with suppress(IncompletePrune):
            copy.remove([backups[index] for index in sorted(pruned)])
        victim, other = replace(victim, store=copy), replace(other, store=copy)
        left = [backup for backup in backups if restores(victim, backup, backup.made)]
        assert all(backup in left for backup in good if backups.index(backup) not in pruned)
        assert left or all(backup.made in affected for backup in backups)
        assert restores(other, other.history[0][0], "")
        assert copy.damage(other.uuid) == []


damage = given(
    inflicted=st.lists(faults, min_size=1, max_size=2),
    pruned=st.sets(st.integers(0, 1), min_size=1),
)


@settings(max_examples=6)
@damage
def test_no_restore_succeeds_with_wrong_data(
    vms: tuple[BackedUpVm, BackedUpVm], inflicted: list[Fault], pruned: set[int]
) -> None:
    check(vms, inflicted, pruned)


@pytest.mark.nightly
@pytest.mark.timeout(3_600)
@settings(max_examples=shortened(1_000))
@damage
def test_no_restore_succeeds_with_wrong_data_in_many_examples(
    vms: tuple[BackedUpVm, BackedUpVm], inflicted: list[Fault], pruned: set[int]
) -> None:
    check(vms, inflicted, pruned)
