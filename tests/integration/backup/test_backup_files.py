"""`vmpool backup files` lists and extracts a backup's files, with the real libguestfs."""

import json
import os
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import pytest

from tests.integration.backup.image_backups import DISK, FIRST, LAST, VM, make_backup
from tests.support.cli import run_vmpool
from tests.support.linux.small_guest import SPARSE_BYTES, make_disk, prepare_helper_vm
from vmpool.backup.file_restore.files import extract
from vmpool.backup.file_restore.helper_vms import HELPER_VMS_VARIABLE
from vmpool.backup.store.directory import Store
from vmpool.backup.store.images import set_backing_image
from vmpool.client.errors import OperationError


@pytest.mark.nightly
def test_files_of_a_disk_are_listed_and_extracted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare_helper_vm(tmp_path, monkeypatch)
    monkeypatch.setenv(HELPER_VMS_VARIABLE, str(tmp_path / "vms"))
    raw, whole, changes = make_disk(tmp_path), tmp_path / "whole", tmp_path / "changes"
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", raw, whole], check=True)
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", changes, "16M"], check=True)
    store = Store(tmp_path / "backups")
    store.initialize()
    make_backup(store, FIRST, whole)
    # It holds no change, and so nothing that can be read without the first.
    make_backup(store, LAST, changes)
    set_backing_image(
        store.directory / VM / LAST / DISK.file, store.directory / VM / FIRST / DISK.file
    )

    def files(*words: str) -> Any:
        where = ("--from", str(store.directory), "--json")
        return json.loads(run_vmpool(tmp_path, "backup", "files", "web", *words, *where).stdout)

    listed = [(entry["name"], entry["kind"]) for entry in files("sda/etc")]
    assert listed == [("app", "directory"), ("caf\ufffd", "other")]
    assert [entry["name"] for entry in files("sda/etc/app/*.db")] == ["sparse.db"]
    assert_qemu_is_sandboxed(store)
    assert_traps_are_harmless(store, tmp_path)
    # The link's target is a directory of the guest, not of the helper VM.
    taken = files("sda/dev/directory", "--to", str(tmp_path), "--close")
    assert not [*(tmp_path / "vms").glob("*.socket")]
    assert Path(taken["file"]).stat().st_size < SPARSE_BYTES / 100
    with tarfile.open(taken["file"]) as archive:
        content = archive.extractfile("./app.conf")
        assert content is not None
        assert content.read() == b"port = 80\n"
        headers = archive.getmember("./app.conf").pax_headers
        assert "user:1234:rw-" in headers["SCHILY.acl.access"]
        assert headers["SCHILY.xattr.user.origin"] == "test"
        sparse = archive.extractfile("./sparse.db")
        assert sparse is not None
        assert sparse.read() == b"head".ljust(SPARSE_BYTES, b"\0")


def assert_traps_are_harmless(store: Store, directory: Path) -> None:
    backup = store.backups()[-1]
    for name in ("zero", "pipe", "link"):
        with pytest.raises(OperationError, match="it is a device, pipe or socket"):
            extract(store, backup, path=f"sda/dev/{name}", directory=directory)
    with pytest.raises(OperationError, match="far exceeds the total size of the VM's disks"):
        extract(store, backup, path="sda/dev/huge", directory=directory)
    # This is an empty regular file in the guest, and a device in the helper VM.
    assert extract(store, backup, path="sda/dev/urandom", directory=directory).read_bytes() == b""


def assert_qemu_is_sandboxed(store: Store) -> None:
    """Check the QEMU process of the helper VM that has opened a backup of this store."""
    found = [
        "pgrep",
        "--oldest",
        "--full",
        f"vmpool.backup.file_restore.helper_vm.*{store.directory}",
    ]
    processes = subprocess.check_output(found, text=True).split()
    for pid in processes:  # The list grows by the children of each process.
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            processes += children.read_text().split()
    (qemu,) = (
        process
        for process in (Path("/proc", pid) for pid in processes)
        if (process / "comm").read_text().startswith("qemu-system")
    )
    status = dict(line.split(":\t", 1) for line in (qemu / "status").read_text().splitlines())
    assert "0" not in status["Uid"].split()
    assert (status["Seccomp"], int(status["CapPrm"], 16)) == ("2", 0)
    assert os.readlink(qemu / "ns/net") != os.readlink("/proc/self/ns/net")
