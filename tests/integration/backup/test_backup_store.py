"""Backups in a directory, with the real qemu-img.

Deleting a backup leaves the others intact, even if the deletion is interrupted.
"""

import os
import shutil
import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from shared.images import nbd
from tests.support.backup_store import BackedUpVm, drop_block
from vmpool.backup.errors import BackupError
from vmpool.backup.file_restore.files import export_disks
from vmpool.backup.jobs.pool_records import _boot_state
from vmpool.backup.store import prune
from vmpool.backup.store.checksums import DamagedFile
from vmpool.backup.store.description import (
    DESCRIPTION,
    Backup,
    Disk,
    PassedBootTest,
    select_untested,
)
from vmpool.backup.store.directory import Store
from vmpool.backup.store.image_content import open_content
from vmpool.backup.store.images import (
    assert_chain_consistent,
    assert_self_contained,
    chain_options,
    commit_to_backing,
    set_backing_image,
)
from vmpool.cli.backup.maintenance import backup_row
from vmpool.client.errors import ClientError, NotFound, OperationError

pytestmark = pytest.mark.skipif(shutil.which("qemu-img") is None, reason="there is no qemu-img")
VM = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
DISK = Disk(vdi="disk", name="disk", size=1 << 20, snapshot="")
TIMES = [f"2026-12-{day}T02-00-00Z" for day in (17, 18, 19, 20)]
BLOCK = 65_536


class Killed(BaseException):
    """The process ends here."""


def add(store: Store, number: int) -> Backup:
    """Add a backup: a disk in which each writes the block with its number, and the first one."""
    backup = Backup(vm=VM, name="web", made=TIMES[number], record={}, disks=(DISK,))
    with store.backup_lock(), store.draft_directory(VM, backup.made) as draft:
        image = draft / DISK.file
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", image, "1M"], check=True)
        writes = [f"write -q -P {number + 1} {place * BLOCK} 64k" for place in (0, number)]
        argv = ["qemu-io", "-f", "qcow2", "-c", writes[0], "-c", writes[1], str(image)]
        subprocess.run(argv, check=True)
        if number:
            set_backing_image(image, store.directory / VM / TIMES[number - 1] / DISK.file)
        store.publish(draft, backup)
    return backup


def content(store: Store, backup: Backup) -> list[int]:
    raw = store.directory.parent / "raw"
    image = store.image(backup, DISK)
    subprocess.run(["qemu-img", "convert", "-O", "raw", image, raw], check=True)
    data = raw.read_bytes()
    return [data[place * BLOCK] for place in range(len(TIMES))]


CONTENTS = [[1, 0, 0, 0], [2, 2, 0, 0], [3, 2, 3, 0], [4, 2, 3, 4]]


@pytest.fixture
def store(tmp_path: Path) -> Store:
    made = Store(tmp_path / "backups")
    made.initialize()
    return made


def test_a_deletion_leaves_other_backups_intact_wherever_it_is_interrupted(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    backups = [add(store, number) for number in range(4)]
    assert [content(store, backup) for backup in backups] == CONTENTS

    def killed_after(image: Path) -> None:
        commit_to_backing(image)
        raise Killed

    with monkeypatch.context() as patched:
        patched.setattr(prune, "commit_to_backing", killed_after)
        with pytest.raises(Killed):
            store.remove([backups[0], backups[2]])
    assert store.backups() == [backups[1], backups[3]]
    assert [content(store, backups[number]) for number in (1, 3)] == [CONTENTS[1], CONTENTS[3]]

    store.remove([])
    assert [content(store, backups[number]) for number in (1, 3)] == [CONTENTS[1], CONTENTS[3]]
    assert sorted(path.name for path in (store.directory / VM).iterdir()) == [TIMES[1], TIMES[3]]

    store.remove([backups[3]])
    assert content(store, backups[1]) == CONTENTS[1]


def test_a_vm_that_never_boots_keeps_no_other_from_being_checked(store: Store) -> None:
    found = [replace(add(store, number), vm=f"vm{number}") for number in range(4)]
    proof = PassedBootTest(at=datetime(2026, 12, 21, tzinfo=UTC), sign="")
    broken, proven, longest, new = (
        replace(found[0], failed=datetime(2026, 12, 23, tzinfo=UTC)),
        replace(found[1], proof=proof),
        replace(found[2], failed=datetime(2026, 12, 22, tzinfo=UTC)),
        found[3],
    )
    for backup in (broken, proven, longest, new):
        store.path(backup).mkdir(parents=True)
        store.write_description(backup)
    shutil.rmtree(store.directory / VM)
    assert select_untested(store.backups()) == [new, longest, broken]


def test_a_failed_boot_test_overrides_an_earlier_passed_one(store: Store) -> None:
    proof = PassedBootTest(at=datetime(2026, 12, 21, tzinfo=UTC), sign="")
    backup = replace(add(store, 0), proof=proof, failed=datetime(2026, 12, 22, tzinfo=UTC))
    store.write_description(backup)

    row = backup_row(store, backup)
    assert (row["booted"], bool(row["failed"])) == ("", True)
    assert [_boot_state(item) for item in store.listing().items] == ["failed"]
    assert select_untested(store.backups()) == [backup]


def test_the_directory_is_self_contained_and_can_be_moved(store: Store) -> None:
    backups = [add(store, number) for number in range(2)]
    moved = Store(store.directory.rename(store.directory.with_name("elsewhere")))
    assert moved.backups() == backups
    assert content(moved, backups[1]) == CONTENTS[1]


def test_an_interrupted_backup_does_not_count(store: Store) -> None:
    add(store, 0)
    with suppress(Killed), store.draft_directory(VM, TIMES[1]) as draft:
        (draft / DISK.file).touch()
        raise Killed
    left = store.directory / VM / f"{TIMES[2]}.part"
    left.mkdir()
    assert [backup.made for backup in store.backups()] == [TIMES[0]]
    with store.backup_lock():
        assert not left.exists()


def test_a_reader_blocks_deletion(store: Store) -> None:
    with store.read_lock():
        with store.read_lock():
            pass
        with pytest.raises(OperationError, match="in use by another"):
            store.remove([])
    with (
        store.backup_lock(),
        pytest.raises(OperationError, match="in use by another"),
        store.backup_lock(),
    ):
        pass


def test_a_directory_that_is_not_mounted_or_holds_other_files_is_refused(tmp_path: Path) -> None:
    with pytest.raises(NotFound, match="mounted"):
        Store(tmp_path).backups()
    (tmp_path / "photo.jpeg").touch()
    with pytest.raises(OperationError, match="contains other files"):
        Store(tmp_path).initialize()


def test_a_new_file_system_and_leftovers_of_a_killed_process_are_accepted(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    (tmp_path / "README.txt").write_text("Backups")
    store = Store(tmp_path)
    store.initialize()
    assert add(store, 0) == store.backups()[0]


def test_users_see_the_share_and_not_the_masters_mount_point(tmp_path: Path) -> None:
    backup = Backup(vm=VM, name="web", made=TIMES[0], record={}, disks=(DISK,))
    assert Store(tmp_path, share="nas:/backups").location_of(backup) == "nas:/backups"
    assert Store(tmp_path).location_of(backup).endswith(f"{tmp_path}/{VM}/{TIMES[0]}")


def test_a_damaged_description_is_named(store: Store) -> None:
    path = store.path(add(store, 0)) / DESCRIPTION
    path.write_text("{")
    (item,) = store.listing().items
    with pytest.raises(ClientError, match=str(path)):
        item.require_description()


def test_trimmed_blocks_take_no_space_once_older_backups_are_deleted(
    tmp_path: Path,
) -> None:
    folder = tmp_path / "vm, with a comma"
    folder.mkdir()
    first, second = folder / "1.qcow2", folder / "2.qcow2"
    for image, word in ((first, 7), (second, 0)):
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", str(image), "4M"], check=True)
        write = ["qemu-io", "-f", "qcow2", "-c", f"write -P {word} 0 3M", str(image)]
        subprocess.run(write, check=True, capture_output=True)
    set_backing_image(second, first)
    commit_to_backing(second)
    assert first.stat().st_blocks * 512 < 1 << 20


def test_write_access_to_the_backups_cannot_make_a_restore_read_other_files(
    store: Store, tmp_path: Path
) -> None:
    """By a link before dots, and by a file that is exchanged after the check."""
    secret = tmp_path / "etc/plan.json"
    secret.parent.mkdir()
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", secret, "1M"], check=True)
    image = store.image(add(store, 0), DISK)
    checked = chain_options(image)
    with open_content(checked) as content:
        assert len(content.file.read(content.size + 1)) == content.size

    (image.parent / "link").symlink_to(secret.parent / "x")
    (secret.parent / "x").mkdir()
    (image.parent.parent / "plan.json").write_bytes(image.read_bytes())
    argv = ["qemu-img", "rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", "link/../plan.json"]
    subprocess.run([*argv, image], check=True)
    with pytest.raises(OperationError, match="the file was modified"):
        assert_self_contained(image)

    image.unlink()
    image.symlink_to(secret)
    with pytest.raises(OperationError, match="the file was modified"):
        chain_options(image)
    with pytest.raises(OperationError, match="Permission denied"), open_content(checked):
        pass


@pytest.mark.parametrize("cut", [0, 1])
def test_a_truncated_image_is_not_restored_wherever_it_is_in_its_chain(
    tmp_path: Path, cut: int
) -> None:
    chain = [tmp_path / name / "disk.qcow2" for name in ("first", "second")]
    for image in chain:
        image.parent.mkdir()
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", image, "4M"], check=True)
        write = ["qemu-io", "-f", "qcow2", "-c", "write -P 7 0 3M", str(image)]
        subprocess.run(write, check=True, capture_output=True)
    set_backing_image(chain[1], chain[0])
    assert_chain_consistent(chain[1])
    os.truncate(chain[cut], 1 << 20)
    with pytest.raises(OperationError, match=f"{chain[cut]} is damaged"):
        assert_chain_consistent(chain[1])


def test_disks_that_are_not_served_in_time_are_an_error(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nbd, "START_TIMEOUT_S", 0.0)
    with pytest.raises(OperationError, match="qemu-nbd has not opened"):
        export_disks(store, add(store, 0), duration_s=0.0, on_ready=print)


def test_an_images_declared_size_cannot_exhaust_memory(tmp_path: Path) -> None:
    image = tmp_path / "backup/disk.qcow2"
    image.parent.mkdir()
    create = ["qemu-img", "create", "-q", "-f", "qcow2", "-o", "cluster_size=2M"]
    subprocess.run([*create, image, "1E"], check=True)
    with (
        pytest.raises(OperationError, match="specifies a disk size of"),
        open_content(chain_options(image)),
    ):
        pass


def test_a_leaked_cluster_is_damage_unless_a_merge_can_explain_it(store: Store) -> None:
    vm = BackedUpVm(store)
    first, second = vm.back_up({0: 1}), vm.back_up({0: 2})
    drop_block(vm.image(first), 0)
    assert_chain_consistent(vm.image(second))
    with pytest.raises(DamagedFile, match="qemu-img check"):
        assert_chain_consistent(vm.image(first))
    store.remove([first])
    with pytest.raises(DamagedFile, match="qemu-img check"):
        assert_chain_consistent(vm.image(second))


def test_a_missing_tool_is_not_reported_as_damage(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = store.image(add(store, 0), DISK)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(BackupError, match="qemu-img is not installed") as raised:
        assert_chain_consistent(image)
    assert not isinstance(raised.value, DamagedFile)


def test_qemu_opens_only_the_checked_images_even_if_a_header_changes(store: Store) -> None:
    first, second = (store.image(add(store, number), DISK) for number in range(2))
    assert chain_options(second).options == {
        "driver": "qcow2",
        "file.filename": str(second),
        "backing.driver": "qcow2",
        "backing.file.filename": str(first),
        "backing.backing": "",
    }


NAS_DIRECTORIES = (
    *("#recycle", "@eaDir", "@Recently-Snapshot", ".snapshot", ".zfs", "$RECYCLE.BIN"),
    *("System Volume Information", "trashbox"),
)


@pytest.mark.parametrize("name", NAS_DIRECTORIES)
def test_a_new_share_with_a_directory_of_the_nas_is_accepted(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    Store(tmp_path).assert_usable(must_exist=False, allow_read_only=False)
    Store(tmp_path).initialize()


def test_the_directory_of_an_empty_sr_does_not_become_a_store(tmp_path: Path) -> None:
    (tmp_path / ".vmpool-sr").touch()
    with pytest.raises(BackupError, match="vmpool-sr"):
        Store(tmp_path).initialize()


def test_the_entries_of_a_nas_are_neither_read_nor_deleted(store: Store) -> None:
    first, second = add(store, 0), add(store, 1)
    for path in [*store.directory.rglob("*")]:
        (path.parent / "@eaDir" / path.name).mkdir(parents=True)
        path.with_name(f"._{path.name}").touch()
    shutil.copytree(store.directory / VM, store.directory / "trashbox")
    (recycled := store.directory / "#recycle/video.part").mkdir(parents=True)

    third = add(store, 2)
    store.remove([first])

    assert recycled.exists()
    assert store.backups() == [second, third]
    assert not store.listing().problems
    assert not store.damage(VM)
    assert content(store, third) == CONTENTS[2]


def test_a_reader_recognizes_the_lock_conflict_of_smb(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def conflict(_descriptor: int, _kind: int) -> None:
        raise PermissionError

    monkeypatch.setattr("fcntl.flock", conflict)
    with pytest.raises(OperationError, match="in use"), store.read_lock():
        pass
