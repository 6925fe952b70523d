"""`vmpool backup files` with the real libguestfs: what a disk held at the moment of a backup can be listed and taken."""

import json
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import Any, Final

import pytest

from cli.backup.description import Backup, Disk
from cli.backup.images import build_on
from cli.backup.store import Store
from machine.work.backups import HELPER_VMS_VARIABLE
from tests.support.cli import run_vmpool
from tests.support.linux.small_guest import SPARSE_BYTES, allow_small_guest, make_disk

VM: Final = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
DISK: Final = Disk(vdi="disk", name="disk", size=0, snapshot="")
FIRST, LAST = "2026-12-19T02-00-00Z", "2026-12-20T02-00-00Z"


def make_backup(store: Store, made: str, image: Path) -> None:
    with store.draft(VM, made) as draft:
        shutil.copyfile(image, draft / DISK.file)
        store.publish(draft, Backup(vm=VM, name="web", made=made, record={}, disks=(DISK,)))


def test_files_of_a_disk_are_listed_and_taken(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    allow_small_guest(tmp_path, monkeypatch)
    monkeypatch.setenv(HELPER_VMS_VARIABLE, str(tmp_path / "vms"))
    raw, whole, changes = make_disk(tmp_path), tmp_path / "whole", tmp_path / "changes"
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", raw, whole], check=True)
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", changes, "16M"], check=True)
    store = Store(tmp_path / "backups")
    store.begin()
    make_backup(store, FIRST, whole)
    # It holds no change, and so nothing that can be read without the first.
    make_backup(store, LAST, changes)
    build_on(store.folder / VM / LAST / DISK.file, store.folder / VM / FIRST / DISK.file)

    def files(*words: str) -> Any:
        where = ("--from", str(store.folder), "--json")
        return json.loads(run_vmpool(tmp_path, "backup", "files", "web", *words, *where).stdout)

    listed = [(entry["name"], entry["kind"]) for entry in files("sda/etc")]
    assert listed == [("app", "folder"), ("caf\ufffd", "other")]
    assert [entry["name"] for entry in files("sda/etc/app/*.db")] == ["sparse.db"]
    taken = files("sda/etc/app", "--to", str(tmp_path), "--close")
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
