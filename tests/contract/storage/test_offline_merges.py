"""Offline merges with QEMU's tools: every disk reads the same, also after an interrupted merge."""

import asyncio
import json
import os
import signal
import subprocess
import time
import uuid
from pathlib import Path
from typing import Any

import anyio
import pytest
from msgspec.structs import replace

from host_agent.shell.commands.merges import assert_no_other_users
from host_agent.shell.images import offline_merges
from host_agent.shell.images.merges import roll_back_unrecorded_merges, set_backing_file
from host_agent.shell.images.offline_merges import kill_tools_on_lease_expiry
from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage import files
from host_agent.shell.storage.lvm import images as lvm_images
from host_agent.shell.storage.lvm.images import QemuVolumeImages
from shared.images.chains import read_header
from shared.images.control import Cancelled, CommandControl
from shared.images.image_map import QEMU_IMAGES
from shared.images.nbd import NbdImage
from shared.images.qemu_img import chain_options, copy_into, run
from shared.process.background import start_process
from shared.protocol.storage import DiskConfig, MergeImages, StorageConfig
from shared.xenapi.errors import SrBackendFailure
from tests.contract.storage.chains import READS, a_chain, overlay, qemu_io
from tests.contract.storage.srs import FILES, MEMORY, an_sr, calm, empty_disk, names_in, needs_qemu

pytestmark = pytest.mark.usefixtures("internal_errors")

KINDS = pytest.mark.parametrize("kind", [MEMORY, pytest.param(FILES, marks=needs_qemu)])


async def run_merge(storage: Storage, merge: MergeImages) -> None:
    """Merge twice, as after a lost report, and delete the merged image."""
    for _ in range(2):
        await assert_no_other_users(storage, merge)
        seen = await storage.merge(merge.storage, merge, calm(), lambda: 60.0)
        assert (seen.disks[0].location, seen.disks[0].backing) == (merge.above, merge.base)
    await storage.delete(merge.storage, merge.top)


@KINDS
@pytest.mark.parametrize("is_pull", [False, True])
async def test_a_chain_is_merged_into_one_image(kind: str, is_pull: bool, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        merge = replace(await a_chain(storage, sr, has_data=kind == FILES), is_pull=is_pull)
        for each in (merge, replace(merge, top=merge.base, base="", is_pull=True)):
            await run_merge(storage, each)
            if kind == FILES:
                qemu_io(tmp_path / "sr" / merge.above, *READS)
        assert await names_in(storage, sr) == [merge.above]


@KINDS
async def test_only_images_that_the_command_names_may_depend_on_a_merge(
    kind: str, tmp_path: Path
) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        merge = await a_chain(storage, sr, has_data=kind == FILES)
        for below in (merge.base, merge.top):
            other = await overlay(storage, sr, below)
            with pytest.raises(SrBackendFailure, match=other):
                await run_merge(storage, merge)
            await storage.delete(sr, other)
        with pytest.raises(SrBackendFailure):
            await storage.merge(sr, replace(merge, above=merge.base), calm(), lambda: 60.0)

        sibling = await overlay(storage, sr, merge.top)
        await run_merge(storage, replace(merge, siblings=(sibling,)))
        if kind == FILES:
            qemu_io(tmp_path / "sr" / sibling, *READS[:4], "read -P 2 512k 128k")


@KINDS
async def test_an_image_is_committed_after_an_unrecorded_pull_into_it(
    kind: str, tmp_path: Path
) -> None:
    """A disk was snapshotted after a pull whose end was never reported."""
    async with an_sr(kind, tmp_path) as (storage, sr):
        commit = await a_chain(storage, sr, has_data=kind == FILES)
        pull = replace(commit, above=commit.top, top=commit.base, base="", is_pull=True)
        await storage.merge(sr, pull, calm(), lambda: 60.0)
        await run_merge(storage, commit)
        if kind == FILES:
            qemu_io(tmp_path / "sr" / commit.above, *READS)


@needs_qemu
async def test_a_header_is_no_proof_that_a_killed_guest_finished_its_merge(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        merge = await a_chain(storage, sr)
        disk = tmp_path / "sr" / merge.above
        set_backing_file(disk, disk.with_name(merge.base))
        await run_merge(storage, merge)
        qemu_io(disk, *READS)

        pull = replace(merge, top=merge.base, base="", is_pull=True)
        set_backing_file(disk, None)
        with pytest.raises(SrBackendFailure, match="lacks data"):
            await storage.finish_merge(sr, pull)
        roll_back_unrecorded_merges(
            [DiskConfig(device="vda", source=str(disk), layers=(pull.top,))]
        )
        qemu_io(disk, *READS)


@needs_qemu
@pytest.mark.parametrize("is_live", [False, True])
async def test_the_data_is_flushed_before_a_header_changes_and_each_header_afterwards(
    is_live: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        merge, steps = await a_chain(storage, sr, has_data=False), list[tuple[str, str]]()
        merge = replace(merge, siblings=(sibling := await overlay(storage, sr, merge.top),))
        above, base = (tmp_path / "sr" / name for name in (merge.above, merge.base))

        def relink(image: Path, below: Path) -> None:
            steps.append(("relink", image.name))
            set_backing_file(image, below)

        monkeypatch.setattr(offline_merges, "fsync_path", lambda x: steps.append(("flush", x.name)))
        monkeypatch.setattr(offline_merges, "set_backing_file", relink)
        if is_live:
            with pytest.raises(SrBackendFailure, match="is based on"):
                await storage.finish_merge(sr, merge)
            set_backing_file(above, base)
            await storage.finish_merge(sr, merge)
        else:
            await storage.merge(sr, merge, calm(), lambda: 60.0)

        offline = [] if is_live else [("flush", merge.base), ("relink", merge.above)]
        assert steps == [*offline, ("flush", merge.above), ("relink", sibling), ("flush", sibling)]


@needs_qemu
async def test_the_recorded_chain_survives_a_wrong_a_cancelled_and_an_unrecorded_merge(
    tmp_path: Path,
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        merge, folder = await a_chain(storage, sr, has_data=False), tmp_path / "sr"
        stranger = await empty_disk(storage, sr)
        deleted = replace(merge, top=f"{uuid.uuid4()}.qcow2", base=merge.top)
        for wrong in (replace(merge, siblings=(stranger,)), deleted):
            with pytest.raises(SrBackendFailure):
                await storage.merge(sr, wrong, calm(), lambda: 60.0)
        with pytest.raises(Cancelled):
            await offline_merges.relink(folder, merge, CommandControl(print, lambda: True))
        with pytest.raises(SrBackendFailure):
            set_backing_file(folder / "missing.qcow2", None)
        disks = [
            DiskConfig(device="vda", source=str(folder / merge.above), layers=layers)
            for layers in ((), (merge.top, merge.base))
        ]
        set_backing_file(folder / merge.above, folder / merge.base)

        roll_back_unrecorded_merges(disks)

        assert read_header(folder / merge.above).below == merge.top


def own_ranges_kib(image: Path) -> list[tuple[int, int, bool]]:
    """Return the start, the length and whether it has data, for each range in the image itself."""
    extents = json.loads(subprocess.check_output(["qemu-img", "map", "--output=json", str(image)]))
    own = (x for x in extents if x["depth"] == 0 and x["present"])
    return [(x["start"] >> 10, x["length"] >> 10, x["data"]) for x in own]


@needs_qemu
@pytest.mark.parametrize("has_base", [False, True])
async def test_a_pull_copies_in_pieces_only_the_ranges_that_the_disk_would_lose(
    has_base: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offline_merges, "PIECE_BYTES", 48 << 10)
    requests, write, flush = list[int | str](), NbdImage.write, NbdImage.flush

    async def record_write(image: NbdImage, start: int, data: bytes) -> None:
        requests.append(len(data) >> 10)
        await write(image, start, data)

    async def record_flush(image: NbdImage) -> None:
        requests.append("flush")
        await flush(image)

    monkeypatch.setattr(NbdImage, "write", record_write)
    monkeypatch.setattr(NbdImage, "flush", record_flush)
    async with an_sr(FILES, tmp_path) as (storage, sr):
        pull = replace(await a_chain(storage, sr), is_pull=True)
        disk = tmp_path / "sr" / pull.above
        if not has_base:
            set_backing_file(disk.with_name(pull.top), None)
            pull = replace(pull, base="")
        await offline_merges.merge_offline(disk.parent, pull, calm())
        await offline_merges.finish_live_merge(disk.parent, pull)
        assert requests == [48, 16, 48, 16, "flush"]
        zeros = [(128, 64, False)] if has_base else []
        assert own_ranges_kib(disk) == [(64, 64, True), *zeros, (512, 64, True), (576, 64, True)]
        qemu_io(disk, *READS[1:3], *READS[4:])


@needs_qemu
async def test_a_commit_releases_trimmed_space_and_leaves_its_source_unchanged(
    tmp_path: Path,
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        merge, directory = await a_chain(storage, sr), tmp_path / "sr"
        before = (directory / merge.top).read_bytes()
        await offline_merges.merge_offline(directory, merge, calm())
        assert (directory / merge.top).read_bytes() == before
        argv = ["qemu-img", "check", "--output=json", str(directory / merge.base)]
        report = json.loads((await anyio.run_process(argv)).stdout)
        assert report["allocated-clusters"] == 5, "four clusters, one trimmed and two new"


@needs_qemu
def test_a_rollback_skips_a_deleted_image_and_does_not_parse_a_raw_base(tmp_path: Path) -> None:
    above, top, deleted = (tmp_path / f"{uuid.uuid4()}.qcow2" for _ in range(3))
    (base := tmp_path / f"{uuid.uuid4()}.raw").write_bytes(bytes(512))
    for image in (above, top):
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", str(image), "1M"], check=True)
        set_backing_file(image, base)
    layers = (top.name, deleted.name, base.name)
    roll_back_unrecorded_merges([DiskConfig(device="vda", source=str(above), layers=layers)])
    assert [read_header(x).below for x in (above, top)] == [top.name, base.name]


@needs_qemu
async def test_a_cancelled_pull_leaves_the_disk_usable(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        pull = replace(await a_chain(storage, sr), is_pull=True)
        shares: list[float] = []
        with pytest.raises(Cancelled):
            await storage.merge(
                sr, pull, CommandControl(shares.append, lambda: bool(shares)), lambda: 60.0
            )
        assert read_header(tmp_path / "sr" / pull.above).below == pull.top
        assert len(shares) == 1, "the merge stops before its next write"
        assert 0.0 < shares[0] < 1.0
        qemu_io(tmp_path / "sr" / pull.above, *READS)


@needs_qemu
async def test_a_tool_is_killed_when_the_lease_ends_although_the_agent_hangs(
    tmp_path: Path,
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        merge = await a_chain(storage, sr)
        argv = ["qemu-img", "commit", "-q", "-d", "-r", "1", str(tmp_path / "sr" / merge.top)]
        with subprocess.Popen(argv) as tool:  # noqa: ASYNC220
            try:
                ends_at = time.monotonic() + 0.5
                async with kill_tools_on_lease_expiry(merge, lambda: ends_at - time.monotonic()):
                    await asyncio.sleep(0)
                    # This blocks the event loop, as in an agent that hangs.
                    assert tool.wait(30) == -9
                assert time.monotonic() >= ends_at
            finally:
                tool.kill()
        await run_merge(storage, merge)
        qemu_io(tmp_path / "sr" / merge.above, *READS)


@needs_qemu
async def test_no_tool_is_killed_after_the_merge_has_ended(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        merge = await a_chain(storage, sr)
        argv = ["qemu-img", "commit", "-q", "-d", "-r", "1", str(tmp_path / "sr" / merge.top)]
        async with await anyio.open_process(argv) as tool:
            try:
                async with kill_tools_on_lease_expiry(merge, lambda: 3_600.0):
                    await asyncio.sleep(0)
            finally:
                tool.terminate()
            assert await tool.wait() == -signal.SIGTERM


@needs_qemu
@pytest.mark.parametrize("driver", [files, lvm_images], ids=["files", "LVM"])
async def test_every_driver_lets_its_tools_be_killed_when_the_lease_is_cut_short(
    driver: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        merge, leases_s = await a_chain(storage, sr), [3_600.0]

        async def merge_slowly(directory: Path, *_: object) -> None:
            argv = ["qemu-img", "commit", "-q", "-d", "-r", "1", str(directory / merge.top)]
            async with await anyio.open_process(argv) as tool:
                leases_s.append(0.0)
                with anyio.fail_after(30):
                    assert await tool.wait() == -9

        monkeypatch.setattr(driver, "merge_offline", merge_slowly)
        if driver is files:
            await storage.merge(sr, merge, calm(), lambda: leases_s[-1])
        else:
            await QemuVolumeImages().merge(tmp_path / "sr", merge, calm(), lambda: leases_s[-1])
        assert leases_s[-1] == 0.0


async def a_deep_chain(storage: Storage, sr: StorageConfig) -> list[str]:
    """Create a chain whose options exceed the kernel's limit; return its images from the top."""
    folder, first = Path(sr.device_config["location"]), await a_chain(storage, sr)
    names = [await overlay(storage, sr, first.above), first.above, first.top, first.base]
    template = (folder / names[0]).read_bytes()
    while len(chain_options([folder / name for name in names]).arguments) <= 128 * 1024:
        name = f"{uuid.uuid4()}.qcow2"
        (folder / name).write_bytes(template.replace(first.above.encode(), names[0].encode()))
        names.insert(0, name)
    return names


@needs_qemu
async def test_a_chain_too_deep_for_one_argument_is_read(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        place = await storage.image_options(sr, (await a_deep_chain(storage, sr))[0], "qcow2")
        async with QEMU_IMAGES.open_image(place, writes=False) as image:
            assert await image.read(64 * 1024, 1) == b"\2"


@needs_qemu
@pytest.mark.nightly
async def test_a_chain_too_deep_for_one_argument_is_written_and_merged(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        folder, names = tmp_path / "sr", await a_deep_chain(storage, sr)
        place = await storage.image_options(sr, names[0], "qcow2")
        copy = await storage.image_options(sr, await empty_disk(storage, sr), "qcow2")
        await copy_into(copy, place, 1 << 20, calm(), cache="writeback")
        await copy_into(place, copy, 1 << 20, calm(), cache="writeback")
        await storage.resize(sr, names[0], image_format="qcow2", size=2 << 20)
        for is_pull in (False, True):
            above, top, base, *layers = names
            merge = MergeImages(
                vm_uuid="", incarnation=0, storage=sr, device="", above=above, top=top, base=base
            )
            await run_merge(storage, replace(merge, layers=tuple(layers), is_pull=is_pull))
            names.remove(top)
        qemu_io(folder / names[0], *READS)


@needs_qemu
async def test_a_cancelled_commit_does_not_wait_for_its_tool(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        merge = await a_chain(storage, sr)
        monkeypatch.setattr(offline_merges, "run", lambda x, **how: run((*x, "-r", "1"), **how))
        with anyio.fail_after(30), pytest.raises(Cancelled):
            await offline_merges.merge_offline(
                tmp_path / "sr", merge, CommandControl(print, lambda: True)
            )
        qemu_io(tmp_path / "sr" / merge.above, *READS)


async def test_the_deadman_cannot_block_the_agent_or_get_its_signals_and_is_always_reaped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Any] = []

    async def start(spawn: Any) -> object:
        started.append(await start_process(spawn))
        return started[-1]

    monkeypatch.setattr(offline_merges, "start_process", start)
    async with an_sr(MEMORY, tmp_path) as (storage, sr):
        merge = await a_chain(storage, sr, has_data=False)
    with anyio.CancelScope() as scope:
        async with kill_tools_on_lease_expiry(merge, lambda: 3_600.0):
            assert os.getsid(started[0].pid) != os.getsid(0)
            assert not os.get_blocking(started[0].stdin.fileno())
            scope.cancel()
    assert [(x.returncode, x.stdin.closed) for x in started] == [(-signal.SIGKILL, True)]
