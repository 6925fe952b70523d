"""Bulk writes leave the reserve free, on a real file system of 40 MiB."""

import os
import shutil
import subprocess
from pathlib import Path

import anyio
import pytest

from shared.images import qemu_img, space_claims
from shared.images.space_claims import CLAIM_PREFIX, SpaceRequest, claim_space
from shared.images.space_estimates import estimate_merge_bytes
from shared.images.space_guard import guard_space
from shared.storage.space_reserve import reserve_bytes
from shared.xenapi.errors import SrBackendFailure, SrFull
from tests.contract.conftest import SMALL_FILESYSTEM_BYTES
from vmpool.backup.store.space import NoSpace, claim_directory, guard_download
from vmpool.backup.targets.restic import run_restic

MIB, GIB, TIB = 1 << 20, 1 << 30, 1 << 40
USABLE = SMALL_FILESYSTEM_BYTES - reserve_bytes(SMALL_FILESYSTEM_BYTES)

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("qemu-img") is None, reason="requires root and qemu-img"
)


def request_for(directory: Path, name: str, needed: int) -> SpaceRequest:
    return SpaceRequest(directory=directory, needed=needed, paths=(directory / name,))


def figures(error: pytest.ExceptionInfo[SrFull]) -> list[int]:
    """Return the needed and the available space, in MiB."""
    return [round(int(x) / MIB) for x in error.value.parameters]


def create_image(path: Path, *writes: str, options: str = "compat=1.1") -> Path:
    subprocess.run(("qemu-img", "create", "-qfqcow2", "-o", options, path, "1T"), check=True)
    subprocess.run(("qemu-io", *(f"-c{x}" for x in writes), path), check=True, capture_output=True)
    return path


def test_the_default_reserve_scales_with_the_storage() -> None:
    sizes = (200 * MIB, 100 * GIB, 2 * TIB, 100 * TIB)
    assert [reserve_bytes(x) for x in sizes] == [10 * MIB, 5 * GIB, 16 * GIB, 512 * GIB]
    assert reserve_bytes(TIB, 7) == 7


def test_concurrent_jobs_do_not_count_the_same_free_space(small: Path) -> None:
    with claim_space(request_for(small, "first", 24 * MIB)) as first:
        with pytest.raises(SrFull) as refusal, claim_space(request_for(small, "second", 24 * MIB)):
            pass
        assert figures(refusal) == [24, USABLE // MIB - 24]
        # Written data is not counted twice.
        (small / "first").write_bytes(bytes(20 * MIB))
        first.check()
        with claim_space(request_for(small, "third", 12 * MIB)):
            pass
    assert [path.name for path in small.iterdir()] == ["first"]


def test_the_claim_of_a_dead_process_is_removed(small: Path) -> None:
    (small / f"{CLAIM_PREFIX}dead").write_text(str(SMALL_FILESYSTEM_BYTES))
    with claim_space(request_for(small, "job", 30 * MIB)):
        pass
    assert not list(small.iterdir())


async def test_a_job_stops_when_guests_have_used_its_space(small: Path) -> None:
    async def job() -> None:
        async with guard_space(request_for(small, "job", 24 * MIB)) as control:
            (small / "guest").write_bytes(bytes(20 * MIB))
            for _ in range(3000):
                control.check()
                # Fixed delay: the polling interval.
                await anyio.sleep(0.01)

    with pytest.raises(SrFull) as stop:
        await job()
    assert figures(stop) == [24, USABLE // MIB - 20]


async def test_a_failure_on_full_storage_is_reported_with_both_sizes(small: Path) -> None:
    async def job() -> None:
        async with guard_space(request_for(small, "job", 24 * MIB)) as control:
            (small / "guest").write_bytes(bytes(20 * MIB))
            await control.sleep(30)
            raise SrBackendFailure("", "", "the merge was interrupted")

    with pytest.raises(SrFull) as stop:
        await job()
    assert figures(stop) == [24, USABLE // MIB - 20]


async def test_a_silent_tool_is_stopped_without_waiting_for_its_output(
    small: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(qemu_img, "POLL_INTERVAL_S", 600)
    image = create_image(small / "disk.qcow2")

    async def job() -> None:
        async with guard_space(request_for(small, "job", 24 * MIB)) as control:
            (small / "guest").write_bytes(bytes(20 * MIB))
            await qemu_img.run(("bench", "-c", str(1 << 30), image), control=control)

    with anyio.fail_after(10), pytest.raises(SrFull):
        await job()


def test_a_job_that_allocates_nothing_runs_on_full_storage(small: Path) -> None:
    (small / "guest").write_bytes(bytes(SMALL_FILESYSTEM_BYTES))
    with claim_space(request_for(small, "guest", 0)) as claim:
        claim.check()


async def test_a_merge_needs_only_the_clusters_that_its_target_lacks(tmp_path: Path) -> None:
    base = create_image(tmp_path / "base.qcow2", "write 0 4M", "write 600G 1M")
    writes = ("write 2M 5M", "write -z -u 8M 8M", "write 600G 64k")
    top = create_image(
        tmp_path / "top.qcow2", *writes, options="backing_file=base.qcow2,backing_fmt=qcow2"
    )
    assert await estimate_merge_bytes(top, base) // MIB == 3
    assert await estimate_merge_bytes(base, top) // MIB == 3  # a pull
    await anyio.run_process(("qemu-img", "commit", "-qd", top))
    assert await estimate_merge_bytes(top, base) == 0


def test_a_backup_is_refused_by_its_length_unless_its_disk_is_thick(small: Path) -> None:
    def download(*, is_thick: bool, pieces: int) -> None:
        draft = small / "image"
        with (
            guard_download(
                small, draft, on_transfer=lambda *_: None, may_shrink=lambda: is_thick
            ) as on_transfer,
            draft.open("wb", buffering=0) as file,
        ):
            for _ in range(pieces):
                file.write(bytes(MIB))
                on_transfer(file.tell(), GIB)

    with pytest.raises(NoSpace, match=r"SR_FULL.*1(\.0)? GiB needed, 38(\.0)? MiB available"):
        download(is_thick=False, pieces=1)
    (small / "image").unlink()
    download(is_thick=True, pieces=30)
    (small / "image").unlink()
    with pytest.raises(NoSpace):
        download(is_thick=True, pieces=100)
    assert shutil.disk_usage(small).free > 0


def test_a_download_from_s3_is_stopped_at_the_reserve(
    small: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "restic"
    program.write_text(f"#!/bin/sh\nhead -c 39M /dev/zero >{small}/image\nexec sleep 600\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("RESTIC_PASSWORD", "secret")
    with pytest.raises(NoSpace), claim_directory(small, small / "image", needed=MIB) as claim:
        run_restic("repository", "restore", check=claim.check)


@pytest.mark.skipif(shutil.which("mkfs.btrfs") is None, reason="requires btrfs-progs")
def test_a_btrfs_subvolume_of_the_system_disk_leaves_the_larger_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (root := tmp_path / "root").mkdir()
    script = "truncate -s 1G disk; mkfs.btrfs -q disk; mount disk root"
    if subprocess.run(("sh", "-ec", script), cwd=tmp_path, check=False).returncode:
        pytest.skip("Btrfs cannot be mounted")
    try:
        subprocess.run(("btrfs", "subvolume", "create", root / "sr"), check=True)
        monkeypatch.setattr(space_claims, "_SYSTEM_DIRECTORIES", (str(root),))
        request = request_for(root / "sr", "a", shutil.disk_usage(root).free - 90 * MIB)
        with pytest.raises(SrFull), claim_space(request):
            pass
    finally:
        subprocess.run(("umount", root), check=True)
