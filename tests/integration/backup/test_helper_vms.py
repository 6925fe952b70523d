"""Helper VMs for file restore are reused, are limited in number, and never outstay their purpose."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from shared.xenapi.errors import SrFull
from tests.integration.backup.image_backups import DISK, FIRST, LAST, VM, make_backup
from tests.support import fake_helper_vm
from tests.support.pool import until
from vmpool.backup.file_restore import helper_vms
from vmpool.backup.file_restore.files import backup_id, list_files
from vmpool.backup.file_restore.helper_vm import LISTING_BYTES_MAX
from vmpool.backup.file_restore.helper_vms import HELPER_VMS_VARIABLE, read_path, stop_helper_vms
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.store.images import set_backing_image
from vmpool.cli.backup.command import _show_files
from vmpool.client.errors import OperationError
from vmpool.client.output.render import Terminal


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """A store with two backups, the second of which is built on the first."""
    sockets = tempfile.TemporaryDirectory()
    monkeypatch.setenv(HELPER_VMS_VARIABLE, sockets.name)
    monkeypatch.setattr(helper_vms, "HELPER_COMMAND", fake_helper_vm.COMMAND)
    image, made = tmp_path / "image", Store(tmp_path / "backups")
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", image, "1M"], check=True)
    made.initialize()
    for name in (FIRST, LAST):
        make_backup(made, name, image)
    set_backing_image(
        made.directory / VM / LAST / DISK.file, made.directory / VM / FIRST / DISK.file
    )
    with sockets:
        yield made


def reader_of(store: Store, backup: Backup) -> Path:
    """Return the /proc directory of the process that reads a backup."""
    with tempfile.TemporaryFile() as output:
        read_path(backup_id(store, backup), "sda/pid", output=output, wants_content=True)
        output.seek(0)
        return Path("/proc", output.read().decode())


def test_a_helper_vm_is_reused_until_a_prune_needs_its_images(
    store: Store, capsys: pytest.CaptureFixture[str]
) -> None:
    first, last = store.backups()
    reader = reader_of(store, last)
    with pytest.raises(OperationError, match="/missing does not exist"):
        list_files(store, last, path="sda/missing")
    listed = list_files(store, last, path="sda")
    _show_files(Terminal(is_json=True), listed)
    assert "first 10,000 of 10,050 entries" in " ".join(capsys.readouterr().err.split())
    rest = list_files(store, last, path="sda/1*")
    assert [entry.name for entry in (*listed[:-1], *rest)] == fake_helper_vm.NAMES
    with store.backup_lock():
        assert reader_of(store, last) == reader

    store.remove([first])

    assert not reader.exists()
    assert not store.path(first).exists()


def test_a_helper_vm_is_replaced_for_another_backup_or_a_changed_image(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(helper_vms, "HELPER_VMS_MAX", 1)
    first, last = store.backups()
    of_first, of_last = reader_of(store, first), reader_of(store, last)
    assert not of_first.exists()

    store.image(first, DISK).touch()
    reopened = reader_of(store, last)
    assert not of_last.exists()

    stop_helper_vms(Path(os.environ[HELPER_VMS_VARIABLE]))
    until(lambda: not reopened.exists(), what="the helper VM exits without its socket")


def test_an_idle_helper_vm_exits(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(fake_helper_vm.IDLE_TIMEOUT_VARIABLE, "0.1")
    reader = reader_of(store, store.backups()[0])
    until(lambda: not reader.exists(), what="the idle helper VM exits")


def test_a_request_stops_when_its_client_disconnects(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = store.backups()[0]
    reader = reader_of(store, backup)
    monkeypatch.setattr(helper_vms, "REQUEST_TIMEOUT_S", 0.2)
    with tempfile.TemporaryFile() as output, pytest.raises(OperationError, match="did not finish"):
        read_path(backup_id(store, backup), "sda/slow", output=output, wants_content=True)
    until(lambda: not reader.exists(), what="the abandoned helper VM exits")


def test_a_request_stops_when_its_space_check_fails(store: Store) -> None:
    backup = store.backups()[0]
    reader = reader_of(store, backup)

    def check() -> None:
        raise SrFull("2", "1")

    with tempfile.TemporaryFile() as output, pytest.raises(SrFull):
        read_path(
            backup_id(store, backup), "sda/slow", output=output, wants_content=True, check=check
        )
    until(lambda: not reader.exists(), what="the helper VM stops writing")


def test_a_helper_vm_cannot_write_more_than_the_limit(store: Store) -> None:
    backup = backup_id(store, store.backups()[0])
    with tempfile.TemporaryFile() as output:
        read_path(backup, "sda/zeros", output=output, wants_content=True)
        status = os.fstat(output.fileno())
        assert status.st_blocks * 512 < fake_helper_vm.ZERO_BYTES / 4 < status.st_size / 4
    with tempfile.TemporaryFile() as output:
        with pytest.raises(OperationError, match="exceeds the limit"):
            read_path(backup, "sda/endless", output=output, wants_content=True)
        assert os.fstat(output.fileno()).st_size <= LISTING_BYTES_MAX
