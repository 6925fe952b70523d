"""Compressed backups, with the real QEMU tools: they restore exactly, and merges keep them small."""

import errno
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from shared.images import space_claims
from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.qcow2 import Qcow2Layout
from shared.xenapi.enums import BackupCompression
from tests.support.backup_store import (
    NOISE,
    SIZE,
    BackedUpVm,
    drop_block,
    export_qcow2,
    flip_guest_byte,
)
from vmpool.backup.store import compaction, prune
from vmpool.backup.store.checksums import SEGMENT_BLOCKS, DamagedFile, DiskChecksums, read_manifest
from vmpool.backup.store.compression import (
    BATCH_CLUSTERS,
    THREADS_MAX,
    CompressingSink,
    compressed_output,
)
from vmpool.backup.store.damage import DamagedBackup
from vmpool.backup.store.directory import IncompletePrune, Store
from vmpool.backup.store.images import assert_consistent, set_backing_image
from vmpool.backup.store.qcow2_tables import open_tables
from vmpool.backup.store.recording import record_checksums

pytestmark = pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
ZSTD = BackupCompression.ZSTD
# A repeated byte, three degrees of compressibility, and random data.
VALUES = (7, NOISE + 10, NOISE + 40, NOISE + 63, NOISE + 64)


class Killed(BaseException):
    """The process terminates here."""


@pytest.fixture
def vm(tmp_path: Path) -> BackedUpVm:
    made = BackedUpVm(Store(tmp_path / "backups"), compression=ZSTD)
    made.store.initialize()
    return made


def assert_intact(vm: BackedUpVm) -> None:
    assert vm.store.scrub(vm.uuid) == []
    for backup in vm.store.backups():
        assert vm.restored_blocks(backup) == vm.expected_blocks(backup)


def keep_only_the_last(vm: BackedUpVm) -> Path:
    *older, last = vm.store.backups()
    vm.store.remove(older)
    return vm.image(last)


def test_qemu_img_alone_restores_a_compressed_chain(vm: BackedUpVm, tmp_path: Path) -> None:
    random, far = Random(1), 8_192
    vm.back_up({block: random.choice(VALUES) for block in range(150)}, size=far * BLOCK_BYTES)
    last = vm.back_up({1: 0, 2: NOISE + 64, far: 9}, size=far * BLOCK_BYTES + 512)
    for backup in vm.store.backups():
        assert_consistent(vm.image(backup), allows_leaks=False)
    subprocess.run(["qemu-img", "convert", vm.image(last), tmp_path / "raw"], check=True)
    with (tmp_path / "raw").open("rb") as raw:
        expected = vm.expected_blocks(last)
        for block in (*range(151), far):
            data = os.pread(raw.fileno(), BLOCK_BYTES, block * BLOCK_BYTES)
            assert data == expected.get(block, bytes(BLOCK_BYTES)), block
    assert_intact(vm)


def test_a_repeated_byte_takes_a_hundredth_of_the_space(tmp_path: Path) -> None:
    # With more than 2 GiB of data, the export has a refcount block that the image does not need.
    blocks, image = Blocks(2_100 << 20), tmp_path / "vm" / "backup" / "disk.qcow2"
    blocks.add(0, blocks.size)
    layout, data, entries = Qcow2Layout(blocks), b"x" * BLOCK_BYTES, dict[str, DiskChecksums]()
    image.parent.mkdir(parents=True)
    with record_checksums(image, None, entries, ZSTD) as sink:
        for cluster in layout.parts(0, layout.metadata_bytes):
            assert isinstance(cluster, bytes)
            sink.write(cluster)
        for block in range(blocks.count):
            sink.write(data) if block < 1_000 else sink.seek(BLOCK_BYTES, os.SEEK_CUR)
        sink.truncate(layout.size)
    assert image.stat().st_size - layout.metadata_bytes < 1_000 * BLOCK_BYTES / 100
    assert_consistent(image, allows_leaks=False)


@pytest.mark.parametrize("merges", [5, pytest.param(200, marks=pytest.mark.nightly)])
def test_an_image_does_not_grow_over_many_merges(
    vm: BackedUpVm, tmp_path: Path, merges: int
) -> None:
    random, fresh = Random(2), BackedUpVm(Store(tmp_path / "fresh"), compression=ZSTD)
    fresh.store.initialize()
    vm.back_up({block: random.choice(VALUES[:3]) for block in range(64)})
    rewrites = 0
    for _ in range(merges):
        inode = vm.image(vm.history[-1][0]).stat().st_ino
        vm.back_up({x: random.choice((0, *VALUES[:3])) for x in random.sample(range(64), 4)})
        image = keep_only_the_last(vm)
        rewrites += image.stat().st_ino != inode
        fresh.history.clear()
        shutil.rmtree(fresh.store.directory / fresh.uuid, ignore_errors=True)
        compact = fresh.image(fresh.back_up(vm.history[-1][1])).stat().st_size
        assert image.stat().st_size <= compact * (1 + compaction.GROWTH_MAX) + 2 * BLOCK_BYTES
    assert 0 < rewrites <= merges / 2, "most merges copy only the changes"
    assert_intact(vm)


def test_a_rewritten_incremental_image_still_hides_discarded_blocks(vm: BackedUpVm) -> None:
    vm.back_up(dict.fromkeys(range(20), 1))
    second = vm.back_up({0: 0, 1: 2, 2: 2, 3: 0})
    last = vm.back_up({2: 0, 3: 3, **dict.fromkeys(range(60, 70), 3)}, size=2 * SIZE)
    vm.store.remove([second])
    assert vm.image(last).stat().st_size < 8 * BLOCK_BYTES
    assert_intact(vm)


def test_a_chain_continues_when_compression_is_turned_on_and_off(vm: BackedUpVm) -> None:
    vm.compression = BackupCompression.NONE
    vm.back_up(dict.fromkeys(range(40), 1))
    vm.compression = ZSTD
    vm.back_up({1: 2})
    assert keep_only_the_last(vm).stat().st_size < 8 * BLOCK_BYTES
    vm.compression = BackupCompression.NONE
    vm.back_up({2: 3, 3: 0})
    keep_only_the_last(vm)
    assert_intact(vm)


def test_damage_in_compressed_data_is_found_and_not_hidden_by_a_merge(vm: BackedUpVm) -> None:
    first = vm.back_up({0: NOISE + 40, 1: 1})
    last = vm.back_up(dict.fromkeys(range(1, 20), 2))
    flip_guest_byte(vm.image(first), 1_000)
    with pytest.raises(IncompletePrune, match="does not match its checksums"):
        vm.store.remove([first])
    with pytest.raises(DamagedBackup, match="checksum mismatch"):
        vm.restored_blocks(last)


def test_an_image_that_qemu_has_compressed_can_be_rewritten(vm: BackedUpVm) -> None:
    image, packed = vm.image(vm.back_up({0: 1, 1: NOISE + 10, 2: 2})), vm.store.directory / "packed"
    options = ("-c", "-O", "qcow2", "-o", "compression_type=zstd")
    subprocess.run(["qemu-img", "convert", *options, image, packed], check=True)
    packed.replace(image)
    vm.back_up(dict.fromkeys(range(3, 20), 2))
    assert keep_only_the_last(vm).stat().st_size < 8 * BLOCK_BYTES
    assert_intact(vm)


def test_a_truncated_compressed_image_is_visible_damage(vm: BackedUpVm) -> None:
    image = vm.image(vm.back_up({0: NOISE + 40}))
    os.truncate(image, image.stat().st_size - BLOCK_BYTES // 2)
    (damage,) = vm.store.damage(vm.uuid)
    assert "the file ends" in damage.reason


def test_the_rate_limit_of_a_scrub_applies_to_the_stored_bytes(vm: BackedUpVm) -> None:
    backup, reads = vm.back_up(dict.fromkeys(range(64), NOISE + 10)), list[int]()
    assert vm.store.scrub(vm.uuid, reads.append) == []
    assert sum(reads) == pytest.approx(vm.store.bytes_used(backup), abs=100)


def fail_to_write(*_: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("write_tables", [fail_to_write, lambda _: None], ids=["full", "wrong"])
def test_a_failed_rewrite_does_not_prevent_the_merge(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch, write_tables: Callable[..., None]
) -> None:
    vm.back_up({0: 1})
    last = vm.back_up(dict.fromkeys(range(1, 20), 2))
    with monkeypatch.context() as patched:
        patched.setattr(CompressingSink, "write_tables", write_tables)
        with pytest.raises(IncompletePrune, match="merged without compression"):
            keep_only_the_last(vm)
    assert [path.name for path in (vm.store.directory / vm.uuid).iterdir()] == [last.made]
    vm.back_up({})
    assert keep_only_the_last(vm).stat().st_size < 8 * BLOCK_BYTES
    assert_intact(vm)


def test_a_rewrite_that_is_killed_or_lacks_space_leaves_the_backup_intact(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    def killed_after(above: Path, below: Path, entry: DiskChecksums) -> bool:
        assert compaction.merge_by_rewriting(above, below, entry)
        below.with_name(f"{below.name}.part").write_bytes(b"the draft of another attempt")
        raise Killed

    vm.back_up({0: 1, 1: 1})
    last = vm.back_up({0: 0, **dict.fromkeys(range(60, 80), 2)}, size=2 * SIZE)
    with monkeypatch.context() as patched:
        patched.setattr(space_claims, "reserve_bytes", lambda *_: 1 << 60)
        with pytest.raises(IncompletePrune, match="not enough free space"):
            keep_only_the_last(vm)
    with monkeypatch.context() as patched:
        patched.setattr(prune, "merge_by_rewriting", killed_after)
        with pytest.raises(Killed):
            vm.store.remove([])
    assert_intact(vm)
    with open_tables(keep_only_the_last(vm)) as tables:
        assert (tables.is_compressed, tables.backing_name) == (True, "")
    assert [path.name for path in (vm.store.directory / vm.uuid).iterdir()] == [last.made]
    assert vm.restored_blocks(last) == vm.expected_blocks(last)


@pytest.mark.parametrize(
    ("compression", "value"),
    [(ZSTD, NOISE + 10), (ZSTD, NOISE + 64), (BackupCompression.NONE, NOISE + 10)],
)
def test_the_size_of_a_rewritten_image_is_predicted(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch, compression: BackupCompression, value: int
) -> None:
    """The prediction selects the kind of merge, and is the amount of space to claim."""
    monkeypatch.setattr(compaction, "_SAMPLES_MAX", 8)
    vm.compression = compression
    below = vm.image(vm.back_up(dict.fromkeys(range(40), value)))
    vm.compression = ZSTD
    above = vm.image(vm.back_up({0: 0, 1: 0, 2: value, 40: value}))
    with open_tables(above) as upper, open_tables(below) as lower:
        plan = compaction._plan(upper, lower, 0)
    actual = vm.image(vm.back_up({}, full=True)).stat().st_size
    assert plan.rewritten_bytes == pytest.approx(actual, abs=BLOCK_BYTES)
    # A commit writes two clusters. It reuses or frees three, unless they are compressed.
    is_packed = compression is ZSTD and value < NOISE + 64
    assert plan.committed_bytes == (2 if is_packed else -1) * BLOCK_BYTES


@pytest.mark.parametrize("reason", ["whole clusters", "not in order"])
def test_an_export_with_another_layout_is_refused(tmp_path: Path, reason: str) -> None:
    data = export_qcow2({0: 1, 1: 2}, SIZE)
    first, second = ((1 << 63 | len(data) - x * BLOCK_BYTES).to_bytes(8) for x in (2, 1))
    data = data.replace(first + second, second + first) if reason == "not in order" else data[:-1]

    def write() -> None:
        with compressed_output(tmp_path / "image") as sink:
            for start in range(0, len(data), BLOCK_BYTES):
                sink.write(data[start : start + BLOCK_BYTES])
            sink.truncate(len(data))

    with pytest.raises(DamagedFile, match=reason):
        write()


def test_a_rewrite_combines_images_that_use_different_parts_of_a_large_disk(vm: BackedUpVm) -> None:
    far = (5 << 40) // BLOCK_BYTES  # in the second cluster of the L1 table
    size = (far + 1) * BLOCK_BYTES
    vm.back_up({1: 1, SEGMENT_BLOCKS: 2, far - 1: 3}, size=size)
    vm.back_up({**dict.fromkeys(range(2, 20), 4), far: 5}, size=size)
    assert keep_only_the_last(vm).stat().st_size < 18 * BLOCK_BYTES
    assert_intact(vm)


@pytest.mark.parametrize("fault", ["leak", "stale data"])
def test_a_faulty_rewrite_never_replaces_an_image(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """The fault is in a block that must read as zeros."""
    vm.back_up({0: NOISE + 64})
    last = vm.back_up({0: 0, **dict.fromkeys(range(1, 20), 2)})
    entries = compaction._merged_entries
    monkeypatch.setattr(
        compaction, "_merged_entries", lambda *x: ((n, n and a, b) for n, a, b in entries(*x))
    )
    if fault == "leak":
        monkeypatch.setattr(compaction, "fsync_path", lambda draft: drop_block(draft, 0))
    with pytest.raises(IncompletePrune, match="qemu-img check" if fault == "leak" else "checksums"):
        keep_only_the_last(vm)
    assert vm.restored_blocks(last) == vm.expected_blocks(last)


def test_the_prediction_samples_the_whole_disk_and_allows_for_the_padding_of_each_batch(
    vm: BackedUpVm, monkeypatch: pytest.MonkeyPatch
) -> None:
    vm.compression = BackupCompression.NONE
    below = vm.image(vm.back_up(dict.fromkeys(range(100), 1), size=3 * SIZE))
    above = vm.image(vm.back_up(dict.fromkeys(range(50, 150), NOISE + 64), size=3 * SIZE))
    with open_tables(above) as upper, open_tables(below) as lower:
        exact = compaction._plan(upper, lower, 0)
        monkeypatch.setattr(compaction, "_SAMPLES_MAX", 40)
        sampled = {compaction._plan(upper, lower, 0).rewritten_bytes for _ in range(3)}
    assert exact.rewritten_bytes == exact.layout.metadata_bytes + 50 * 512 + 103 * BLOCK_BYTES
    assert [*sampled] == [pytest.approx(exact.rewritten_bytes, rel=0.2)]


def test_a_sparse_export_is_stored_while_it_is_received(tmp_path: Path) -> None:
    """A download skips every cluster of zeros, even in the tables, and must not fill the memory."""
    blocks, image = Blocks(5 << 40), tmp_path / "backup" / "disk.qcow2"
    blocks.add(0, (THREADS_MAX + 1) * BATCH_CLUSTERS * BLOCK_BYTES)
    layout, zeros = Qcow2Layout(blocks), bytes(BLOCK_BYTES)
    data = [zeros, b"x" * BLOCK_BYTES] * (len(blocks) // 2)
    data[1:10:2] = [Random(0).randbytes(BLOCK_BYTES)] * 5
    image.parent.mkdir()
    with compressed_output(image) as sink:
        for cluster in (*layout.parts(0, layout.metadata_bytes), *data):
            assert isinstance(cluster, bytes)
            sink.seek(BLOCK_BYTES, os.SEEK_CUR) if cluster == zeros else sink.write(cluster)
        assert image.stat().st_size > layout.metadata_bytes
        sink.truncate(layout.size)
    assert_consistent(image, allows_leaks=False)
    with open_tables(image) as tables:
        entries = [entry for _, segment in tables.segments() for entry in segment]
        assert [bool(tables.read_data(x)) for x in entries[: len(data)]] == [
            x != zeros for x in data
        ]


def test_a_chain_that_leaves_the_vms_directory_is_not_rewritten(
    vm: BackedUpVm, tmp_path: Path
) -> None:
    below = vm.image(vm.back_up({0: 1}))
    above = vm.image(vm.back_up(dict.fromkeys(range(1, 20), 2)))
    manifest = read_manifest(above.parent)
    assert manifest is not None
    set_backing_image(below, shutil.copyfile(below, tmp_path / "foreign.qcow2"))
    before = below.read_bytes()
    with pytest.raises(DamagedFile, match="refers to files outside"):
        compaction.merge_by_rewriting(above, below, manifest.disks[above.name])
    assert below.read_bytes() == before
