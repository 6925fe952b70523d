"""The simulated power cuts notice each missing flush, and the shared helpers lack none."""

import subprocess
from functools import partial

import pytest

from shared.process.files import fsync_path, remove_durably, rename_durably, write_atomically
from tests.integration.power.cuts import assert_files_durable
from tests.support.linux.power import PluggedDisk


@pytest.mark.parametrize(
    "script",
    [
        pytest.param("echo new >.draft; mv .draft file; sync .", id="file"),
        pytest.param("echo new >.draft; sync .draft; mv .draft file", id="directory"),
        pytest.param("rm file", id="deletion"),
        pytest.param("chmod 600 file", id="mode"),
    ],
)
def test_a_missing_flush_is_noticed_in_another_process(disk: PluggedDisk, script: str) -> None:
    (disk.mount_point / "file").write_bytes(b"old")
    run = partial(subprocess.run, ["sh", "-ec", script], cwd=disk.mount_point, check=True)

    with pytest.raises(AssertionError, match="a completed operation was lost"):
        assert_files_durable(disk, run)


def test_a_flush_after_the_rename_is_noticed(disk: PluggedDisk) -> None:
    file, draft = disk.mount_point / "file", disk.mount_point / ".draft"
    file.write_bytes(b"old")

    def replace() -> None:
        draft.write_bytes(b"new")
        draft.replace(file)
        fsync_path(file)
        fsync_path(file.parent)

    with pytest.raises(AssertionError, match="damaged file"):
        assert_files_durable(disk, replace)


def test_the_helpers_write_rename_and_remove_durably(disk: PluggedDisk) -> None:
    file, draft = disk.mount_point / "file", disk.mount_point / "drafts/.draft"
    draft.parent.mkdir()

    def rename() -> None:
        draft.write_bytes(b"renamed")
        rename_durably(draft, file)

    assert_files_durable(disk, partial(write_atomically, file, b"new", mode=0o640, owner=(1, 2)))
    assert_files_durable(disk, rename)
    assert_files_durable(disk, partial(remove_durably, file))
