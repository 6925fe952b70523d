"""A prune with several faults, failing tools or full storage loses no data and reports the cause."""

import errno
import os
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from shared.images import qemu_img
from shared.images.space_claims import SpaceClaim
from shared.xenapi.enums import BackupCompression
from shared.xenapi.errors import InternalError, SrBackendFailure, SrFull, XenApiError
from tests.contract.storage.srs import needs_qemu
from tests.support.backup_store import BackedUpVm, flip_guest_byte
from vmpool.backup.errors import BackupError
from vmpool.backup.store import prune
from vmpool.backup.store.checksums import DamagedFile
from vmpool.backup.store.damage import Damage
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.images import assert_consistent

pytestmark = needs_qemu


@pytest.fixture
def vm(tmp_path: Path) -> BackedUpVm:
    (store := Store(tmp_path / "backups")).initialize()
    return BackedUpVm(store)


def fail(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (SrBackendFailure("-9", "", ""), "exit status -9"),
        (SrBackendFailure("", "", "no sandbox"), "no sandbox"),
        (SrFull("2048", "1024"), "2 KiB are needed, and 1 KiB are available"),
        (InternalError("bug"), "bug"),
    ],
)
def test_a_check_that_could_not_finish_neither_passes_nor_finds_damage(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch, error: XenApiError, text: str
) -> None:
    async def run(_arguments: object) -> None:
        raise error

    image = vm.image(vm.back_up({0: 1}))
    monkeypatch.setattr(qemu_img, "run", run)
    with pytest.raises(BackupError, match=f"qemu-img check: .*{text}") as raised:
        assert_consistent(image, allows_leaks=False)
    assert not isinstance(raised.value, DamagedFile)


def test_both_kinds_of_merge_claim_space_in_the_store_and_stop_when_it_runs_out(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims, run = set[tuple[Path, tuple[Path, ...], bool]](), qemu_img.run

    def check(claim: SpaceClaim) -> None:
        claims.add((claim.directory, claim._request.paths, claim._request.needed > 0))
        raise SrFull("2", "1")

    async def check_and_run(arguments: tuple[str, ...], **options: Any) -> object:
        if arguments[0] == "commit":
            options["control"].space.check()
        return await run(arguments, **options)

    vm.compression = BackupCompression.ZSTD
    first, last = vm.back_up({0: 1}), vm.back_up(dict.fromkeys(range(1, 20), 2))
    monkeypatch.setattr(SpaceClaim, "check", check)
    monkeypatch.setattr(qemu_img, "run", check_and_run)
    with pytest.raises(IncompletePrune, match="qemu-img commit: not enough free space"):
        vm.store.remove([first])
    below, draft = vm.image(first), Path(f"{vm.image(first)}.part")
    assert claims == {(vm.store.directory, (x,), True) for x in (below, draft)}
    assert not draft.exists()
    assert vm.restored_blocks(last) == vm.expected_blocks(last)


def test_a_merge_does_not_need_space_for_its_marker(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, _ = vm.back_up({0: 1}), vm.back_up({0: 2})
    monkeypatch.setattr(Path, "touch", fail)
    vm.store.remove([first])
    assert not vm.store.path(first).exists()


def test_space_is_freed_for_all_vms_although_their_merges_fail(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    backups = [vm.back_up({}), BackedUpVm(vm.store, f"1{vm.uuid[1:]}").back_up({})]
    monkeypatch.setattr(prune.Pruning, "merge", fail)
    with pytest.raises(IncompletePrune, match="No space left") as raised:
        vm.store.remove(backups)
    assert [x.vm for x in raised.value.problems] == [x.vm for x in backups]
    assert not list(vm.store.directory.glob("*/*"))


def test_a_leftover_that_cannot_be_deleted_blocks_neither_backups_nor_prunes(
    vm: BackedUpVm,
) -> None:
    backup = vm.back_up({})
    for name in (f"{vm.uuid}/link.part", ".scratch-link"):
        (vm.store.directory / name).symlink_to(vm.store.path(backup))
    with vm.store.backup_lock():
        pass
    vm.store.remove([])
    assert vm.store.backups() == [backup]


def test_a_backup_is_used_in_place_and_its_size_omits_a_missing_image(vm: BackedUpVm) -> None:
    backup = vm.back_up({0: 1})
    assert vm.store.with_local_backup(backup, Store.path) == vm.image(backup).parent
    vm.image(backup).with_stem("second").hardlink_to(vm.image(backup))
    disks = tuple(replace(backup.disks[0], vdi=x) for x in ("disk", "missing", "second"))
    size = vm.image(backup).stat().st_blocks * 512
    assert vm.store.bytes_used(replace(backup, disks=disks)) == 2 * size


@pytest.mark.parametrize("has_bases", [True, False])
def test_a_prune_finds_and_names_the_hidden_damage_of_every_remaining_backup(
    vm: BackedUpVm, has_bases: bool
) -> None:
    backups = [vm.back_up({0: 1 + n}, full=n == 2 or not has_bases) for n in range(4)]
    for backup in backups[1::2]:
        flip_guest_byte(vm.image(backup), 0)
    with pytest.raises(IncompletePrune, match="checksum mismatch"):
        vm.store.remove(backups[::2])
    assert vm.store.backups() == backups
    assert [x.backup for x in vm.store.damage(vm.uuid)] == [x.made for x in backups[1::2]]


def test_a_prune_keeps_the_deleted_base_of_a_backup_whose_directory_is_unavailable(
    vm: BackedUpVm, tmp_path: Path
) -> None:
    base, last = vm.back_up({0: 1}), vm.back_up({1: 2})
    (vm.store.path(base) / "backup.json").rename(vm.store.path(base) / "deleted.json")
    path = vm.store.path(last)
    path.rename(tmp_path / "away")
    path.touch()
    with pytest.raises(IncompletePrune, match="nothing was merged"):
        vm.store.remove([])
    path.unlink()
    (tmp_path / "away").rename(path)
    assert vm.restored_blocks(last) == vm.expected_blocks(last)


def test_a_prune_reads_no_data_to_delete_a_damaged_backup_beside_an_intact_one(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    damaged, intact = (vm.back_up({0: 1}, full=True) for _ in range(2))
    flip_guest_byte(vm.image(damaged), 0)
    vm.store.scrub(vm.uuid)
    monkeypatch.setattr(prune, "Verifier", fail)
    vm.store.remove([damaged])
    assert vm.store.backups() == [intact]


@pytest.mark.parametrize("clock_error_days", [0, -30])
def test_a_backup_that_is_unreadable_during_a_prune_is_restorable_afterwards(
    vm: BackedUpVm, tmp_path: Path, clock_error_days: int
) -> None:
    first = vm.back_up({0: 1})
    vm.clock_error = timedelta(days=clock_error_days)
    second, _ = vm.back_up({1: 2}), vm.back_up({}, full=True)
    path, moved = vm.store.path(second), tmp_path / "moved"
    path.symlink_to(path.rename(moved))

    with suppress(IncompletePrune):
        vm.store.remove([first])

    path.unlink()
    moved.rename(path)
    assert vm.restored_blocks(second) == vm.expected_blocks(second)


def test_a_prune_whose_verification_never_settles_deletes_and_merges_nothing(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    deleted, *backups = (vm.back_up({n: 1}) for n in range(3))
    (vm.store.path(deleted) / "backup.json").rename(vm.store.path(deleted) / "deleted.json")
    damage = Damage(backup=deleted.made, file="disk.qcow2", reason="read error")
    monkeypatch.setattr(prune.Pruning, "_verify_merges", lambda _: [damage])
    with pytest.raises(IncompletePrune, match=r"cannot be deleted.*read error"):
        vm.store.remove(backups[:1])
    assert (vm.store.backups(), vm.image(deleted).exists()) == (backups, True)
