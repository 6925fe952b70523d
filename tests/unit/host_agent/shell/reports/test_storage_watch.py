"""Guests whose storage does not respond are reported once, and once more when it does again."""

from pathlib import Path
from threading import Event

import anyio
import anyio.lowlevel
import pytest

from host_agent.shell.reports import storage_watch
from host_agent.shell.reports.storage_watch import STALL_THRESHOLD_S, StorageWatch
from host_agent.shell.reports.usage_watch import measure_usage
from shared.process.mounts import mount_of
from shared.protocol.messages import StorageStalled
from tests.support.thread_shortage import thread_shortage

VM = "vm-1"


async def test_a_guest_is_reported_while_its_storage_does_not_respond(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server_is_back = Event()
    monkeypatch.setattr(storage_watch, "probe_file", lambda _file: server_is_back.wait(60.0))
    reports: list[StorageStalled] = []

    async def report(said: StorageStalled) -> None:
        reports.append(said)

    watch, mounts = StorageWatch(dict, report), {VM: {"/srv/vms": "/srv/vms/disk.raw"}}
    for now in (0.0, STALL_THRESHOLD_S - 1, STALL_THRESHOLD_S, STALL_THRESHOLD_S + 5):
        await watch.probe(mounts, now)
        is_due = now >= STALL_THRESHOLD_S
        assert reports == [StorageStalled(vm_uuid=VM, mounts=("/srv/vms",))] * is_due
        assert bool(watch.responding_since(VM, now)) != is_due

    server_is_back.set()
    with anyio.fail_after(30.0):
        while len(reports) == 1:
            await watch.probe(mounts, STALL_THRESHOLD_S + 5)
            await anyio.lowlevel.checkpoint()
    assert reports[1] == StorageStalled(vm_uuid=VM)
    assert watch.responding_since(VM, STALL_THRESHOLD_S + 6) == {"/srv/vms": STALL_THRESHOLD_S + 5}


async def test_a_new_agent_reports_once_that_the_storage_of_its_guests_responds(
    tmp_path: Path,
) -> None:
    """A stall that the previous agent has reported may have ended while no agent ran."""
    reports: list[StorageStalled] = []

    async def report(said: StorageStalled) -> None:
        reports.append(said)

    watch, files = StorageWatch(dict, report), {"/": str(tmp_path)}
    await watch.probe({VM: files}, 0.0)
    assert reports == []
    with anyio.fail_after(30.0):
        while not reports:
            await watch.probe({VM: files, "started-later": files}, 1.0)
            await anyio.lowlevel.checkpoint()
    await watch.probe({VM: files, "started-later": files}, 2.0)
    assert reports == [StorageStalled(vm_uuid=VM)]


async def test_a_probe_that_gets_no_thread_is_neither_a_stall_nor_a_response(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    reports: list[StorageStalled] = []

    async def report(said: StorageStalled) -> None:
        reports.append(said)

    watch, mounts = StorageWatch(dict, report), {VM: {"/": str(tmp_path)}}
    with thread_shortage():
        for now in (0.0, STALL_THRESHOLD_S):
            await watch.probe(mounts, now)
            assert (reports, watch.responding_since(VM, now)) == ([], {})
    await watch.probe(mounts, 2 * STALL_THRESHOLD_S)
    assert (reports, [*watch.responding_since(VM, 2 * STALL_THRESHOLD_S)]) == ([], ["/"])


async def test_an_iso_library_does_not_count_as_storage_with_a_guests_locks() -> None:
    async def report(_: StorageStalled) -> None:
        pass

    watch = StorageWatch(dict, report)
    await watch.probe({VM: {"/vms": "/vms/disk.raw", "/isos": "/isos/debian.ISO"}}, 0.0)
    assert watch.responding_since(VM, 0.0).keys() == {"/vms"}


def test_a_file_belongs_to_the_nearest_mount_above_it() -> None:
    mounts = {"/", "/srv", "/srv/vms", "/srv/vms/a.raw"}
    assert mount_of("/srv/vms/b.raw", mounts) == "/srv/vms"
    assert mount_of("/srv/vms/a.raw", mounts) == "/srv/vms/a.raw"
    assert mount_of("/srv/vmsx/b.raw", mounts) == "/srv"
    assert mount_of("/var/b.raw", mounts) == "/"


def test_the_usage_of_an_image_is_its_allocated_size(tmp_path: Path) -> None:
    with (tmp_path / "a.raw").open("wb") as image:
        image.truncate(1 << 30)
        image.write(b"x" * (1 << 20))
    (folder,) = measure_usage([tmp_path / "a.raw", tmp_path / "gone.raw"])
    assert [*folder.images] == ["a.raw"]
    assert 0 < folder.images["a.raw"] < 1 << 29
    assert 0 < folder.used <= folder.size
