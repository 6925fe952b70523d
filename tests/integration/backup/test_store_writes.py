"""A store's writer, with a pool that is only its exports, and the order of the store's flushes.

Real power cuts need root, so these tests check that every rename is surrounded by flushes.
"""

import os
import struct
import time
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest
from msgspec.structs import replace

from shared.backup.managed_state import WorkingSnapshot
from shared.backup.restore_points import SEQUENCE_MAX
from shared.images.formats.blocks import BLOCK_BYTES
from shared.process.files import temporary_path, write_atomically
from shared.xenapi.enums import BackupCompression, SnapshotPurpose
from tests.contract.storage.srs import needs_qemu
from tests.support.backup_store import (
    NOISE,
    SIZE,
    BackedUpVm,
    Pattern,
    export_qcow2,
    flip_guest_byte,
)
from vmpool.backup.errors import BackupError
from vmpool.backup.store import directory
from vmpool.backup.store.checksums import DamagedFile
from vmpool.backup.store.description import FORMAT_WITH_CHECKSUMS, Backup, Disk
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.file_io import read_file, spool_file
from vmpool.backup.store.images import (
    assert_chain_consistent,
    assert_self_contained,
    backing_image,
    chain_options,
    commit_to_backing,
)
from vmpool.backup.store.qcow2_tables import open_tables
from vmpool.backup.store.recording import find_bases
from vmpool.backup.store.space import NoSpace
from vmpool.client.progress import Notice
from vmpool.client.transfers import EXPORT_PATH, Sink

pytestmark = needs_qemu
TOO_LARGE: Final = 1 << 60


class Pool:
    """Stands for the client and the progress of a writer. Each backup is a day after the last."""

    def __init__(self, vm: BackedUpVm, patch: pytest.MonkeyPatch) -> None:
        self.vm, self.snapshots, self.queries = vm, list[Pattern](), list[dict[str, str]]()
        self.notices, self.alerts = list[tuple[Notice, str]](), list[tuple[str, str, bool]]()
        self.known_sequence, self.length, self.sr_type, self.received = 0, 0, "file", 0
        api = SimpleNamespace(SR=SimpleNamespace(get_type=lambda sr: {"sr": self.sr_type}[sr]))
        patch.setattr(directory, "api", {self: api}.get)
        patch.setattr(directory, "datetime", SimpleNamespace(now=self._now))
        for name in ("describe_backup", "fetch_backup_records", "receive", "report_damage"):
            patch.setattr(directory, name, getattr(Pool, name))

    def back_up(self, writes: Pattern, **settings: object) -> Backup:
        self.snapshots.append({**(self.snapshots[-1] if self.snapshots else {}), **writes})
        disk: Any = SimpleNamespace(uuid=str(len(self.snapshots) - 1), size=SIZE, vdi={"SR": "sr"})
        snapshot: Any = SimpleNamespace(vm={"uuid": self.vm.uuid}, disk=disk.uuid)
        writer = self.vm.store.create_writer(cast("Any", self), cast("Any", self))
        vars(writer).update(settings)
        identity = self.vm.store.identity
        assert writer.working_snapshot == WorkingSnapshot(SnapshotPurpose.BACKUP, identity)
        with ExitStack() as cleanup:
            writer.begin(snapshot, cleanup)
            writer.write(disk, writer.resume_point(disk), lambda: self._monitor)
            backup = writer.complete()
        self.vm.history.append((backup, self.snapshots[-1]))
        assert self.vm.restored_blocks(backup) == self.vm.expected_blocks(backup)
        return backup

    def describe_backup(self, snapshot: Any, made: str, sequence: int) -> Backup:
        disks = (Disk(vdi="disk", name="disk", size=SIZE, snapshot=snapshot.disk),)
        fields: dict[str, Any] = {"format": FORMAT_WITH_CHECKSUMS, "record": {}, "disks": disks}
        return Backup(vm=self.vm.uuid, name="db1", made=made, sequence=sequence, **fields)

    def receive(
        self, path: str, sink: Sink, on_transfer: Callable[..., None], **query: str
    ) -> None:
        assert (path, query.pop("format")) == (EXPORT_PATH, "qcow2")
        self.queries.append(query)
        base = self.snapshots[int(query["base"])] if "base" in query else {}
        image = export_qcow2(dict(self.snapshots[int(query["vdi"])].items() - base.items()), SIZE)
        on_transfer(1, self.length or len(image))
        for start in range(0, len(image), BLOCK_BYTES):
            sink.write(image[start : start + BLOCK_BYTES])
        sink.truncate(len(image))

    def report_damage(self, vm: str, name: str, found: list[object], action: str) -> None:
        self.alerts.append((vm, name, bool(found and action)))

    def notify(self, text: str, kind: Notice) -> None:
        self.notices.append((kind, text))

    def _monitor(self, received: int, _length: int) -> None:
        self.received += received

    def _now(self, zone: object) -> datetime:
        assert zone is UTC
        return datetime(2020, 1, len(self.snapshots), tzinfo=UTC)

    def fetch_backup_records(self, vm: str) -> dict[str, object]:
        assert vm == self.vm.uuid
        details = {"made": {"sequence": str(self.known_sequence)}}
        return {"ref": {"backups": ["made"], "details": details}} if self.known_sequence else {}


@pytest.fixture
def vm(tmp_path: Path) -> BackedUpVm:
    (store := Store(tmp_path / "backups")).initialize()
    return BackedUpVm(store)


@pytest.fixture
def pool(vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch) -> Pool:
    return Pool(vm, monkeypatch)


def test_a_backup_builds_on_the_last_one_unless_that_is_damaged(vm: BackedUpVm, pool: Pool) -> None:
    pool.back_up({0: 1})
    second = pool.back_up({1: 2})
    third = pool.back_up({2: 3}, task="task", time_zone="Etc/GMT-2")
    assert backing_image(vm.image(third)) == vm.image(second)
    assert vm.store.backups()[-1] == third
    assert (third.task, third.utc_offset_s) == ("task", 7_200)
    assert (pool.notices, pool.alerts, pool.received) == ([], [], 3)

    vm.image(second).unlink()
    pool.back_up({3: 4})

    assert [query.get("base") for query in pool.queries] == [None, "0", "1", None]
    assert pool.alerts == [(vm.uuid, "db1", True)]
    ((kind, text),) = pool.notices
    assert (kind, "A full backup" in text, second.made in text) == (Notice.WARNING, True, True)


def test_a_backups_number_exceeds_the_time_and_all_known_numbers_up_to_a_limit(pool: Pool) -> None:
    began = int(time.time())
    assert began <= pool.back_up({0: 1}).sequence <= time.time()
    pool.known_sequence = SEQUENCE_MAX - 3
    numbers = [pool.back_up({}).sequence for _ in range(4)]
    assert [SEQUENCE_MAX - number for number in numbers] == [2, 1, 0, 0]


def test_a_download_that_is_too_large_is_tried_only_if_it_may_shrink(
    vm: BackedUpVm, pool: Pool
) -> None:
    pool.length = TOO_LARGE
    with pytest.raises(NoSpace):
        pool.back_up({0: 1})
    assert not list((vm.store.directory / vm.uuid).iterdir())
    with open_tables(vm.image(pool.back_up({}, compression=BackupCompression.ZSTD))) as tables:
        assert tables.is_compressed
    pool.sr_type = "lvmoiscsi"
    pool.back_up({})


def test_the_name_of_an_existing_backup_is_not_used_again(
    vm: BackedUpVm, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = pool.back_up({}).made
    monkeypatch.setattr(
        directory, "time", SimpleNamespace(sleep=lambda _: pool.snapshots.append({}))
    )
    assert vm.store.next_backup_name(vm.uuid) > made


class Flushes:
    """Records the inodes that are flushed, and the renames, in their order."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.steps: list[int | Path] = []
        patch.setattr(os, "fsync", lambda file: self.steps.append(os.fstat(file).st_ino))
        for name in ("rename", "replace"):
            patch.setattr(os, name, self._recording(getattr(os, name)))

    def _recording(self, rename: Callable[[Path, Path], None]) -> Callable[[Path, Path], None]:
        def record(source: Path, target: Path) -> None:
            self.steps.append(Path(target))
            rename(source, target)

        return record

    def around(self, target: Path) -> tuple[set[int | Path], set[int | Path]]:
        """Return the flushes directly before and after the rename to `target`."""
        at = self.steps.index(target)
        before, after = (
            set(takewhile(lambda step: isinstance(step, int), steps))
            for steps in (reversed(self.steps[:at]), self.steps[at + 1 :])
        )
        return before, after

    def since(self, target: Path) -> set[int | Path]:
        return set(self.steps[self.steps.index(target) :])


def inodes(*paths: Path) -> set[int]:
    return {path.stat().st_ino for path in paths}


def test_a_backup_is_flushed_before_it_is_published(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushes = Flushes(monkeypatch)
    path = vm.store.path(vm.back_up({0: 1}))
    before, after = flushes.around(path)
    assert before >= inodes(path, *path.iterdir())
    assert after >= inodes(path.parent)
    assert (path / "sequence-1").exists()

    flushes = Flushes(monkeypatch)
    vm.store.pin(vm.store.listing().items[0], is_pinned=True)
    assert flushes.steps == [*inodes(path)]


@pytest.mark.parametrize("compression", list(BackupCompression))
def test_each_step_of_a_prune_is_flushed_before_the_next(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch, compression: BackupCompression
) -> None:
    vm.compression = compression
    first, second = (vm.back_up(dict.fromkeys(range(16), NOISE + x)) for x in (8, 9))
    deleted, flushes = inodes(vm.store.path(first)), Flushes(monkeypatch)

    vm.store.remove([first])

    assert flushes.around(vm.store.path(first) / "deleted.json")[1] >= deleted
    before, after = flushes.around(vm.image(second))
    if compression is BackupCompression.ZSTD:
        assert before >= deleted
        before, _ = flushes.around(vm.image(first))
    assert before >= inodes(vm.image(second))
    assert after >= deleted | inodes(vm.store.path(second))
    assert flushes.since(vm.image(second)) >= inodes(vm.store.directory / vm.uuid)


def test_a_file_is_replaced_by_a_flushed_one_and_never_through_a_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, flushes = tmp_path / "file", Flushes(monkeypatch)
    temporary_path(path).symlink_to("victim")
    write_atomically(path, b"data")
    assert flushes.around(path)[0] >= inodes(path)
    assert list(tmp_path.iterdir()) == [path]


def test_only_a_regular_file_of_a_limited_size_is_read(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"data")
    (tmp_path / "link").symlink_to("file")
    os.mkfifo(tmp_path / "fifo")
    assert read_file(tmp_path / "file", 4) == b"data"
    for name, reason in (("file", "larger"), ("link", "symbolic"), ("fifo", "not a regular")):
        with pytest.raises(OSError, match=reason):
            read_file(tmp_path / name, 3)


def test_a_spool_file_is_in_its_directory_and_a_failed_close_is_ignored(tmp_path: Path) -> None:
    with spool_file(tmp_path) as file, Path("/dev/full").open("wb") as full:
        assert Path(f"/proc/self/fd/{file.fileno()}").readlink().parent == tmp_path
        file.write(b"buffered")
        os.dup2(full.fileno(), file.fileno())
    assert file.closed


def header(backing: str = "", *, version: int = 3, features: int = 0) -> bytes:
    fields = struct.pack(
        ">4sIQI52xQ", b"QFI\xfb", version, 80 * bool(backing), len(backing), features
    )
    return fields + backing.encode()


@pytest.mark.parametrize(
    ("content", "is_accepted"),
    [
        (header("../first/disk"), True),
        (header(version=2, features=4), True),
        (header(features=4), False),
        (header()[:-1], False),
        (header("disk"), False),
        (header("nbd:host/../../first/disk"), False),
        (header("../../foreign"), False),
        (header("../first/link"), False),
        (header("../elsewhere/../first/disk"), False),
    ],
)
def test_a_chain_may_refer_only_to_images_in_its_vms_directory(
    tmp_path: Path, content: bytes, is_accepted: bool
) -> None:
    for path, data in {
        "vm/first/disk": header(),
        "vm/last/disk": content,
        "foreign": header(),
    }.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(data)
    (tmp_path / "vm/first/link").symlink_to("disk")
    (tmp_path / "vm/elsewhere").symlink_to(tmp_path)
    with ExitStack() if is_accepted else pytest.raises(DamagedFile, match="was modified"):
        assert_self_contained(tmp_path / "vm/last/disk")
    if not is_accepted:
        with pytest.raises(DamagedFile, match="was modified"):
            commit_to_backing(tmp_path / "vm/last/disk")


def test_a_new_store_is_private_and_explains_itself_and_a_deleted_backup_is_not_pinned(
    tmp_path: Path,
) -> None:
    (store := Store(tmp_path / "new/store")).initialize(identity := BackedUpVm(store).uuid)
    store.initialize()
    assert (store.identity, store.directory.stat().st_mode & 0o777) == (identity, 0o700)
    assert "qemu-img convert" in (store.directory / "README.txt").read_text()
    with pytest.raises(BackupError, match="cannot write"):
        Store(store.directory / "README.txt/store").initialize()
    with pytest.raises(BackupError, match="is a file"):
        Store(store.directory / "README.txt").assert_available()
    path = store.path(BackedUpVm(store).back_up({}))
    (item,) = store.listing().items
    (path / "backup.json").rename(path / "deleted.json")
    with pytest.raises(BackupError, match="is not a backup"):
        store.pin(item, is_pinned=True)


def test_each_old_disk_gets_a_base_unless_its_chain_would_fork(vm: BackedUpVm) -> None:
    vm.back_up({0: 1})
    last = vm.back_up({1: 2})
    path, (older, newer) = vm.store.directory / vm.uuid, vm.store.listing().items
    disks = [replace(last.disks[0], vdi=vdi, snapshot=f"next {vdi}") for vdi in ("new", "disk")]
    new = replace(last, made="2999-01-01T00-00-00Z", disks=tuple(disks))
    bases, _ = find_bases(path, newer, new)
    assert {key: x.image for key, x in bases.items()} == {"next disk": vm.image(last)}
    assert bases["next disk"].entry.position == 1
    assert find_bases(path, older, new) == ({}, [])

    table = vm.image(last).with_suffix(".sums")
    table.write_bytes(table.read_bytes()[::-1])
    bases, (damage,) = find_bases(path, newer, new)
    assert (bases, damage.file, bool(damage.reason)) == ({}, table.name, True)


def test_the_base_of_two_backups_is_not_merged(vm: BackedUpVm, tmp_path: Path) -> None:
    base, branch = vm.back_up({0: 1}), vm.back_up({0: 2})
    hidden = vm.store.path(branch).rename(tmp_path / "hidden")
    vm.back_up({0: 3})
    hidden.rename(vm.store.path(branch))
    with pytest.raises(IncompletePrune, match=f"{base.made} .* several backups") as raised:
        vm.store.remove([base])
    assert [problem.vm for problem in raised.value.problems] == [vm.uuid]
    assert len(vm.store.backups()) == 3


def test_an_interrupted_prune_does_not_merge_data_that_was_damaged_since(vm: BackedUpVm) -> None:
    first, second = vm.back_up({0: 1}), vm.back_up({0: 2})
    (vm.store.path(first) / "backup.json").rename(vm.store.path(first) / "deleted.json")
    flip_guest_byte(vm.image(second), 0)
    content = vm.image(first).read_bytes()
    with pytest.raises(IncompletePrune, match=r"nothing was merged .* checksum mismatch"):
        vm.store.remove([])
    assert vm.image(first).read_bytes() == content


@pytest.mark.parametrize("damaged", [1, 2])
def test_a_prune_reads_the_remaining_backups_from_the_newest_until_one_is_intact(
    vm: BackedUpVm, damaged: int
) -> None:
    backups = [vm.back_up({0: 1}, full=True) for _ in range(3)]
    flip_guest_byte(vm.image(backups[damaged]), 0)
    vm.store.remove(backups[:1])
    assert vm.store.backups() == backups[1:]
    found = [damage.backup for damage in vm.store.damage(vm.uuid)]
    assert found == ([backups[2].made] if damaged == 2 else [])


@pytest.mark.parametrize("lost", ["header", "directory"])
def test_a_prune_retains_only_the_backups_that_a_damaged_one_may_need(
    vm: BackedUpVm, tmp_path: Path, lost: str
) -> None:
    unrelated, base, damaged, newer, last = (
        vm.back_up({0: 1}, full=number != 2) for number in range(5)
    )
    if lost == "header":
        vm.image(damaged).write_bytes(b"")
    else:
        vm.store.path(damaged).rename(tmp_path / "lost")
        vm.store.path(damaged).touch()
    with pytest.raises(IncompletePrune, match="may depend on them"):
        vm.store.remove([unrelated, base, newer])
    expected = [base, damaged, last] if lost == "header" else [unrelated, base, last]
    assert vm.store.backups() == expected


def test_an_unreadable_or_foreign_backing_image_is_named_as_damaged(tmp_path: Path) -> None:
    (image := tmp_path / "vm/last/disk").parent.mkdir(parents=True)
    image.write_bytes(header("base") + b"not a part of the name")
    with pytest.raises(DamagedFile, match=r"/base .* missing"):
        chain_options(image)
    with pytest.raises(DamagedFile, match=r"/base .* missing"):
        backing_image(image.with_name("base"))
    for name in ("../../foreign", "a\0b"):
        (tmp_path / "foreign").write_bytes(header())
        image.write_bytes(header(name))
        with pytest.raises(DamagedFile, match="was modified"):
            assert_chain_consistent(image)
