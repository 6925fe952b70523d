"""A VM's latest TPM state, and no older one, is available wherever the VM starts."""

import asyncio
import os
import threading
from functools import partial
from pathlib import Path

import anyio
import pytest

from host_agent.shell.libvirt.local_vtpms import LocalVtpms
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.qemu.vtpm_store import VtpmStore
from host_agent.shell.storage.files import FileStorage
from shared.images.chains import SR_MARKER
from shared.protocol.storage import CopyVtpm, StorageConfig
from shared.protocol.vtpm import ReadVtpm, WriteVtpm
from shared.storage.sr_types import SrDriver
from shared.xenapi.refs import derive
from tests.support.cleanups import next_report
from tests.support.facts import VM_UUID
from tests.support.http import eventually


class Host:
    """One host's TPMs, as libvirt and swtpm leave them."""

    def __init__(self, folder: Path, name: str) -> None:
        self.own = folder / name
        self.cleanups = Cleanups()
        self.vtpms = LocalVtpms(
            self.own,
            VtpmStore(str(folder / "shared")),
            lambda: (os.geteuid(), os.getegid()),
            cleanups=self.cleanups,
        )
        self.file = self.own / VM_UUID / "tpm2/tpm2-00.permall"

    def write(self, contents: bytes) -> None:
        """The guest's TPM changes."""
        self.file.parent.mkdir(parents=True, exist_ok=True)
        draft = self.file.with_name("TMP")
        draft.write_bytes(contents)
        draft.replace(self.file)


@pytest.fixture
def hosts(tmp_path: Path) -> tuple[Host, Host]:
    """Two of one pool."""
    (tmp_path / "shared").mkdir()
    return Host(tmp_path, "a"), Host(tmp_path, "b")


async def test_tpm_state_is_available_on_any_host_after_the_guest_stops(
    hosts: tuple[Host, Host],
) -> None:
    first, second = hosts
    first.vtpms.prepare_start(VM_UUID, 1)
    assert not first.file.exists(), "libvirt makes a new one"
    first.write(b"one")
    await first.vtpms.on_guest_stopped(VM_UUID)
    assert not (first.own / VM_UUID).exists()
    second.vtpms.prepare_start(VM_UUID, 2)
    assert second.file.read_bytes() == b"one"


def test_a_host_that_has_lost_a_vm_changes_nothing(hosts: tuple[Host, Host]) -> None:
    first, second = hosts
    first.vtpms.prepare_start(VM_UUID, 1)
    first.write(b"one")
    first.vtpms.copy(VM_UUID)
    second.vtpms.prepare_start(VM_UUID, 2)
    first.write(b"of a guest that is dead")
    first.vtpms.copy(VM_UUID)
    assert not (first.own / VM_UUID).exists()
    with pytest.raises(FileExistsError):
        first.vtpms.prepare_start(VM_UUID, 1)  # A start that was held up.
    first.vtpms.prepare_start(VM_UUID, 3)
    assert first.file.read_bytes() == b"one"


async def test_local_tpm_state_is_stored_before_an_arrival_is_reported(
    hosts: tuple[Host, Host],
) -> None:
    destination = hosts[1]
    destination.write(b"migrated")
    await destination.vtpms.on_guest_migrated(VM_UUID, 1, None)
    assert destination.vtpms.store.latest(VM_UUID)[1] == b"migrated"


async def test_a_migrated_tpm_state_is_valid_from_its_arrival(
    hosts: tuple[Host, Host],
) -> None:
    first, second = hosts
    first.vtpms.prepare_start(VM_UUID, 1)
    first.write(b"one")
    second.write(b"two")
    assert not second.vtpms.is_tracked(VM_UUID), "it may still go back"
    second.vtpms.copy(VM_UUID)
    await first.vtpms.on_guest_stopped(VM_UUID)
    second.vtpms.on_guest_arrived(VM_UUID, 1)
    second.vtpms.copy(VM_UUID)
    second.vtpms.copy_and_remove(VM_UUID)
    first.vtpms.prepare_start(VM_UUID, 2)
    assert first.file.read_bytes() == b"two"


def test_uncopied_local_tpm_state_survives_a_power_failure(hosts: tuple[Host, Host]) -> None:
    first, _ = hosts
    first.vtpms.prepare_start(VM_UUID, 1)
    first.write(b"one")
    Host(first.own.parent, "a").vtpms.prepare_start(VM_UUID, 2)
    assert first.file.read_bytes() == b"one"


async def test_nothing_is_left_of_a_vtpm_that_is_destroyed(hosts: tuple[Host, Host]) -> None:
    first, second = hosts
    first.vtpms.prepare_start(VM_UUID, 1)
    first.write(b"one")
    await first.vtpms.on_guest_stopped(VM_UUID)
    second.vtpms.discard(VM_UUID)
    assert [path for path in first.own.parent.rglob("*") if path.is_file()] == []
    second.vtpms.prepare_start(VM_UUID, 2)
    assert not second.file.exists()


@pytest.mark.parametrize("name", ["", "..", "other", "../other"])
def test_path_traversal_in_a_uuid_is_rejected(hosts: tuple[Host, Host], name: str) -> None:
    with pytest.raises(ValueError, match="UUID"):
        hosts[0].vtpms.discard(name)
    with pytest.raises(ValueError, match="UUID"):
        hosts[0].vtpms.prepare_start(name, 1)


def test_copies_are_taken_over_when_the_store_moves(tmp_path: Path) -> None:
    before, after = tmp_path / "a", tmp_path / "b"
    for folder in (before, after):
        folder.mkdir()

    def at(folder: Path) -> VtpmStore:
        return VtpmStore(str(folder), str(tmp_path / "note"))

    at(before).write(VM_UUID, 3, b"one")
    changed = at(after)
    assert changed.latest(VM_UUID) == (3, b"one")
    # Another host has not heard of it yet.
    VtpmStore(str(before)).write(VM_UUID, 3, b"two")
    assert changed.latest(VM_UUID) == (3, b"two")
    changed.write(VM_UUID, 4, b"three")
    assert changed.latest(VM_UUID) == at(after).latest(VM_UUID) == (4, b"three")


def test_unmounted_storage_is_not_mistaken_for_an_empty_tpm(tmp_path: Path) -> None:
    copies = VtpmStore(str(tmp_path / "vtpm"))
    with pytest.raises(FileNotFoundError, match="not mounted"):
        copies.latest(VM_UUID)
    (tmp_path / SR_MARKER).touch()
    assert copies.latest(VM_UUID) == (0, b"")


class MemoryVolumes:
    """One host's view of the TPM volumes in `copies`, which are keyed by SR and VM."""

    def __init__(self, copies: dict[tuple[str, str], tuple[int, bytes]]) -> None:
        self._copies, self.active = copies, set[str]()

    def latest(self, storage: StorageConfig, vm_uuid: str) -> tuple[int, bytes]:
        return self._copies.get((storage.sr_uuid, vm_uuid), (0, b""))

    def write(self, storage: StorageConfig, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        self._copies[storage.sr_uuid, vm_uuid] = copy
        self.active.add(vm_uuid)

    def release(self, vm_uuid: str) -> None:
        self.active.discard(vm_uuid)

    def remove(self, storage: StorageConfig, vm_uuid: str) -> None:
        self._copies.pop((storage.sr_uuid, vm_uuid), None)


async def test_tpm_state_on_a_san_follows_a_migration_and_a_restart(tmp_path: Path) -> None:
    copies: dict[tuple[str, str], tuple[int, bytes]] = {}
    first, second = Host(tmp_path, "a"), Host(tmp_path, "b")
    san = StorageConfig(sr_uuid="sr", type="lvmoiscsi")
    volumes = MemoryVolumes(copies), MemoryVolumes(copies)
    for host, each in zip((first, second), volumes, strict=True):
        store = VtpmStore("")
        store.volumes[SrDriver.LVM] = each
        host.vtpms = LocalVtpms(host.own, store, lambda: (os.geteuid(), os.getegid()))
    first.vtpms.prepare_start(VM_UUID, 1, san)
    for host in (first, second):
        host.write(b"migrated")
    await first.vtpms.on_guest_stopped(VM_UUID)
    assert (copies["sr", VM_UUID][1], volumes[0].active) == (b"migrated", set())

    second.vtpms.on_guest_arrived(VM_UUID, 1, san)
    second.write(b"changed")
    second.vtpms.copy(VM_UUID)
    first.vtpms.prepare_start(VM_UUID, 2, san)
    assert first.file.read_bytes() == b"changed"

    second.write(b"stale")
    second.vtpms.copy(VM_UUID)
    assert (copies["sr", VM_UUID][1], volumes[1].active) == (b"changed", set())


async def test_a_final_copy_that_fails_is_reported_and_retried(
    hosts: tuple[Host, Host], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("host_agent.shell.ports.cleanups.OVERDUE_AFTER_S", 0.0)
    (first, second), store = hosts, tmp_path / "shared"
    first.vtpms.prepare_start(VM_UUID, 1)
    first.write(b"one")
    away = store.rename(tmp_path / "away")
    store.touch()
    await first.vtpms.on_guest_stopped(VM_UUID)
    assert await next_report(first.cleanups) == ("save_vtpm", True)
    store.unlink()
    away.rename(store)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(first.vtpms.run)
        assert await next_report(first.cleanups) == ("save_vtpm", False)
        tasks.cancel_scope.cancel()
    second.vtpms.prepare_start(VM_UUID, 2)
    assert second.file.read_bytes() == b"one"


async def test_a_stalled_copy_does_not_delay_other_vms(hosts: tuple[Host, Host]) -> None:
    vtpms, recovered = hosts[0].vtpms, threading.Event()
    stalled = asyncio.create_task(vtpms.run_in_thread(lambda _: recovered.wait(), "another VM"))
    try:
        await asyncio.sleep(0)
        async with asyncio.timeout(60.0):
            await vtpms.run_in_thread(vtpms.on_guest_arrived, VM_UUID, 1)
    finally:
        recovered.set()
        await stalled


def directory_sr(directory: Path) -> StorageConfig:
    """Create a shared SR in a new directory, whose name is also the SR's UUID."""
    directory.mkdir()
    (directory / SR_MARKER).write_text(directory.name)
    config = {"location": str(directory)}
    return StorageConfig(sr_uuid=directory.name, type="nfs", shared=True, device_config=config)


def test_a_host_that_has_lost_a_vm_changes_nothing_in_its_sr(tmp_path: Path) -> None:
    first, second, sr = Host(tmp_path, "a"), Host(tmp_path, "b"), directory_sr(tmp_path / "sr")
    first.vtpms.prepare_start(VM_UUID, 1, sr)
    first.write(b"one")
    first.vtpms.copy(VM_UUID)
    second.vtpms.prepare_start(VM_UUID, 2, sr)
    first.write(b"stale")
    first.vtpms.copy(VM_UUID)
    assert second.file.read_bytes() == second.vtpms.store.latest(VM_UUID, sr)[1] == b"one"
    assert [x.stat().st_mode & 0o077 for x in (tmp_path / "sr").glob("tpm/[!.]*")] == [0]
    second.vtpms.discard(VM_UUID, sr)
    assert list((tmp_path / "sr").glob("tpm/*")) == []


@pytest.mark.parametrize("fault", ["unmounted", "another SR", "link", "not plugged"])
async def test_an_unusable_sr_is_not_mistaken_for_an_empty_tpm(tmp_path: Path, fault: str) -> None:
    host, sr = Host(tmp_path, "a"), directory_sr(tmp_path / "sr")
    match fault:
        case "unmounted":
            (tmp_path / "sr" / SR_MARKER).unlink()
        case "another SR":
            (tmp_path / "sr" / SR_MARKER).write_text("other")
        case "link":
            (tmp_path / "sr/tpm").symlink_to(tmp_path)
        case _:
            sr = StorageConfig(sr_uuid="sr", type="")
    assert (await host.vtpms.store.handle_request(ReadVtpm(vm_uuid=VM_UUID, storage=sr))).error
    with pytest.raises(OSError, match=r"not mounted|is a link|not plugged"):
        await host.vtpms.run_in_thread(host.vtpms.prepare_start, VM_UUID, 1, sr)


def test_a_file_that_a_power_failure_has_emptied_does_not_replace_the_copy(
    hosts: tuple[Host, Host],
) -> None:
    first, _ = hosts
    first.vtpms.prepare_start(VM_UUID, 1)
    first.write(b"one")
    first.vtpms.copy(VM_UUID)
    first.write(b"")
    Host(first.own.parent, "a").vtpms.prepare_start(VM_UUID, 2)
    assert first.file.read_bytes() == b"one"


@pytest.mark.parametrize("has_moved", [True, False])
def test_both_locations_are_current_until_a_move_has_ended(tmp_path: Path, has_moved: bool) -> None:
    host, old, new = Host(tmp_path, "a"), *(directory_sr(tmp_path / x) for x in ("old", "new"))
    vtpms, store = host.vtpms, host.vtpms.store
    vtpms.prepare_start(VM_UUID, 1, old)
    host.write(b"one")
    vtpms.begin_move(VM_UUID, new)
    assert store.latest(VM_UUID, new)[1] == b"one"
    host.write(b"two")
    vtpms.copy(VM_UUID)
    assert store.latest(VM_UUID, new)[1] == store.latest(VM_UUID, old)[1] == b"two"

    kept, abandoned = (new, old) if has_moved else (old, new)
    vtpms.discard_copy(VM_UUID, abandoned)
    host.write(b"three")
    vtpms.copy(VM_UUID)
    assert (store.latest(VM_UUID, kept)[1], store.latest(VM_UUID, abandoned)[1]) == (b"three", b"")


def test_a_late_move_does_not_replace_the_state_of_a_later_start(tmp_path: Path) -> None:
    store, old, new = VtpmStore(""), *(directory_sr(tmp_path / x) for x in ("old", "new"))
    move = CopyVtpm(source=VM_UUID, target=VM_UUID, source_storage=old, target_storage=new)
    store.write(VM_UUID, 5, b"one", old)
    for _ in range(2):
        store.copy(move)
        assert store.latest(VM_UUID, new) == (6, b"one")
    store.write(VM_UUID, 7, b"two", new)
    with pytest.raises(OSError, match="later TPM state"):
        store.copy(move)
    assert store.latest(VM_UUID, new) == (7, b"two")


async def test_missing_state_is_an_error_until_it_is_replaced(tmp_path: Path) -> None:
    host, sr = Host(tmp_path, "a"), directory_sr(tmp_path / "sr")
    vtpms, store, other = host.vtpms, host.vtpms.store, directory_sr(tmp_path / "other")
    move = CopyVtpm(
        source=VM_UUID, target=VM_UUID, source_storage=sr, target_storage=other, has_state=True
    )
    with pytest.raises(OSError, match=r"missing in the SR sr.*VTPM\.create"):
        vtpms.prepare_start(VM_UUID, 1, sr, has_state=True)
    with pytest.raises(OSError, match="missing"):
        store.copy(move)
    read = ReadVtpm(vm_uuid=VM_UUID, storage=sr, has_state=True)
    assert "missing" in (await store.handle_request(read)).error

    await store.handle_request(WriteVtpm(vm_uuid=VM_UUID, contents=b"", storage=sr, incarnation=1))
    vtpms.prepare_start(VM_UUID, 2, sr, has_state=True)
    assert not host.file.exists()


@pytest.mark.parametrize("has_arrived", [False, True])
async def test_a_dead_host_does_not_overwrite_restored_state(
    hosts: tuple[Host, Host], has_arrived: bool
) -> None:
    dead, other = hosts
    dead.vtpms.prepare_start(VM_UUID, 3)
    dead.write(b"stale")
    if has_arrived:
        dead.vtpms.on_guest_arrived(VM_UUID, 3)
    else:
        other.vtpms.discard(VM_UUID)
    write = WriteVtpm(vm_uuid=VM_UUID, contents=b"restored", incarnation=3)
    await other.vtpms.store.handle_request(write)
    dead.vtpms.copy(VM_UUID)
    other.vtpms.prepare_start(VM_UUID, 4)
    assert other.file.read_bytes() == b"restored"


async def test_a_late_write_does_not_replace_the_state_of_a_running_guest(
    hosts: tuple[Host, Host],
) -> None:
    host, _ = hosts
    host.vtpms.prepare_start(VM_UUID, 2)
    host.write(b"in use")
    late = WriteVtpm(vm_uuid=VM_UUID, contents=b"late", incarnation=1)
    assert (await host.vtpms.store.handle_request(late)).error
    host.vtpms.copy(VM_UUID)
    assert host.vtpms.store.latest(VM_UUID)[1] == b"in use"


async def test_a_late_final_copy_does_not_recreate_a_deleted_copy(hosts: tuple[Host, Host]) -> None:
    host, _ = hosts
    host.vtpms.prepare_start(VM_UUID, 1)
    host.write(b"secret")
    host.vtpms.discard_copy(VM_UUID, None)
    await host.vtpms.on_guest_stopped(VM_UUID)
    assert host.vtpms.store.latest(VM_UUID) == (0, b"")


async def test_only_a_changed_tpm_is_copied(
    hosts: tuple[Host, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("host_agent.shell.libvirt.local_vtpms.SYNC_INTERVAL_S", 0.01)
    host, _ = hosts
    host.vtpms.prepare_start(VM_UUID, 1)
    host.write(b"one")
    host.vtpms.copy(VM_UUID)
    copied, loop = asyncio.Queue[str](), asyncio.get_running_loop()
    monkeypatch.setattr(
        host.vtpms, "copy", lambda vm: loop.call_soon_threadsafe(copied.put_nowait, vm)
    )
    with anyio.move_on_after(0.1):
        await host.vtpms.run()
    assert copied.empty()
    host.write(b"two")
    async with asyncio.timeout(60.0), anyio.create_task_group() as tasks:
        tasks.start_soon(host.vtpms.run)
        assert await copied.get() == VM_UUID
        tasks.cancel_scope.cancel()


async def test_a_change_is_copied_without_waiting_for_the_next_scan(
    hosts: tuple[Host, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("host_agent.shell.libvirt.local_vtpms.SYNC_INTERVAL_S", 3_600.0)
    first, second = hosts
    first.vtpms.prepare_start(VM_UUID, 1)

    def is_stored(contents: bytes) -> bool:
        return second.vtpms.store.latest(VM_UUID)[1] == contents

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(first.vtpms.run)
        for contents in (b"booted", b"one key", b"two keys"):
            first.write(contents)
            await eventually(partial(is_stored, contents))
        tasks.cancel_scope.cancel()


def test_a_change_within_one_tick_of_the_clock_is_copied(hosts: tuple[Host, Host]) -> None:
    host, _ = hosts
    host.vtpms.prepare_start(VM_UUID, 1)
    host.write(b"one")
    host.vtpms.copy(VM_UUID)
    status = host.file.stat()
    host.file.write_bytes(b"two")
    os.utime(host.file, ns=(status.st_atime_ns, status.st_mtime_ns))
    host.vtpms.copy(VM_UUID)
    assert host.vtpms.store.latest(VM_UUID)[1] == b"two"


async def test_no_tpm_state_remains_in_a_destroyed_sr(tmp_path: Path) -> None:
    sr = directory_sr(tmp_path / "sr")
    VtpmStore("").write(VM_UUID, 1, b"secret", sr)
    (tmp_path / f"sr/tpm/.{VM_UUID}.2.new").write_bytes(b"secret")
    await FileStorage().detach(sr, is_final=True)
    assert list((tmp_path / "sr").iterdir()) == []


def test_a_late_deletion_of_a_local_copy_spares_a_directory_that_is_now_shared(
    tmp_path: Path,
) -> None:
    store = VtpmStore(str(tmp_path))
    store.write(VM_UUID, 1, b"valid")
    LocalVtpms(tmp_path / "own", store, lambda: (0, 0), is_shared=True).discard_copy(VM_UUID, None)
    assert store.latest(VM_UUID) == (1, b"valid")


async def test_the_writes_to_a_replica_do_not_use_up_its_generations(tmp_path: Path) -> None:
    store, generations = VtpmStore(str(tmp_path)), set()
    for contents in (b"one", b"two"):
        write = WriteVtpm(vm_uuid=VM_UUID, contents=contents)
        assert (await store.handle_request(write)).contents == contents
        generations.add(store.latest(VM_UUID)[0])
    assert len(generations) == 1


def test_adopting_a_guest_again_does_not_delete_its_tracked_state(hosts: tuple[Host, Host]) -> None:
    host, _ = hosts
    host.vtpms.prepare_start(VM_UUID, 1)
    host.write(b"one")
    host.vtpms.store_foreign_state(VM_UUID, 9, None, is_running=True)
    host.vtpms.copy(VM_UUID)
    assert host.file.read_bytes() == b"one"
    host.vtpms.on_guest_arrived(VM_UUID, 9)
    host.vtpms.copy_and_remove(VM_UUID)
    # A third attempt finds the state only in the store.
    host.vtpms.store_foreign_state(VM_UUID, 12, None, is_running=False)
    assert host.vtpms.store.latest(VM_UUID)[1] == b"one"


def test_a_link_in_place_of_the_state_discloses_no_file_of_the_host(
    hosts: tuple[Host, Host], tmp_path: Path
) -> None:
    host, _ = hosts
    (tmp_path / "shadow").write_bytes(b"secret")
    host.vtpms.prepare_start(VM_UUID, 1)
    host.file.parent.mkdir(parents=True, exist_ok=True)
    host.file.symlink_to(tmp_path / "shadow")  # swtpm owns this directory.
    with pytest.raises(OSError, match="link"):
        host.vtpms.copy(VM_UUID)
    assert host.vtpms.store.latest(VM_UUID)[1] == b""


def test_no_state_is_taken_from_the_former_location_of_the_same_sr(tmp_path: Path) -> None:
    vm, location_file = derive("relocated", "VM"), str(tmp_path / "location")
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        (tmp_path / name / SR_MARKER).write_text("sr")
    VtpmStore(str(tmp_path / "old/vtpm"), location_file).write(vm, 1, b"deleted since")
    assert VtpmStore(str(tmp_path / "new/vtpm"), location_file).latest(vm) == (0, b"")


def test_the_state_follows_to_another_directory_of_an_sr_that_has_not_moved(tmp_path: Path) -> None:
    location_file = str(tmp_path / "location")
    (tmp_path / SR_MARKER).write_text("sr")
    VtpmStore(str(tmp_path / "vtpm"), location_file).write(VM_UUID, 1, b"keys")
    assert VtpmStore(str(tmp_path / "other"), location_file).latest(VM_UUID) == (1, b"keys")


def test_an_arriving_guest_replaces_a_leftover_copy_or_is_refused(hosts: tuple[Host, Host]) -> None:
    first, second = hosts
    first.vtpms.store.write(VM_UUID, 1, b"leftover")
    second.write(b"")
    with pytest.raises(OSError, match="has not written"):
        second.vtpms.store_arrived(VM_UUID, 2, None)
    second.write(b"migrated")
    second.vtpms.store_arrived(VM_UUID, 2, None)
    assert first.vtpms.store.latest(VM_UUID)[1] == b"migrated"


@pytest.mark.parametrize("has_own_state", [True, False])
def test_a_failed_adoption_deletes_its_copy_unless_that_is_the_only_one(
    hosts: tuple[Host, Host], has_own_state: bool
) -> None:
    host = hosts[0]
    host.write(b"foreign")
    host.vtpms.store_foreign_state(VM_UUID, 1, None, is_running=False)
    if not has_own_state:
        host.file.unlink()
    host.vtpms.discard_foreign_state(VM_UUID, None)
    assert host.vtpms.store.latest(VM_UUID)[1] == (b"" if has_own_state else b"foreign")
