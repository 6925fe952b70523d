"""The watchdog's state file is always complete, reuses its blocks, and is in /run if installed."""

import errno
import fcntl
import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from host_agent.__main__ import INSTALLED_DATA_DIR
from host_agent.shell.lease import watchdog_state
from host_agent.shell.lease.watchdog import STATE_FILE
from host_agent.shell.lease.watchdog_state import INSTALLED_FILE, STATE_BYTES_MIN, replace_state
from tests.unit.host_agent.shell.lease.manual_watchdog import failing


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The state file of an installed agent, on a machine whose /run is `tmp_path / "run"`."""
    (path := tmp_path / "agent" / STATE_FILE).parent.mkdir()
    monkeypatch.setattr(watchdog_state, "INSTALLED_FILE", path)
    monkeypatch.setattr(watchdog_state, "RUNTIME_DIRECTORY", tmp_path / "run/vmpool")
    return path


@pytest.mark.parametrize("can_exchange", [True, False])
def test_nothing_remains_of_a_longer_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, can_exchange: bool
) -> None:
    if not can_exchange:
        monkeypatch.setattr(watchdog_state, "LIBC", SimpleNamespace(renameat2=lambda *_: -1))
    for length in (3 * STATE_BYTES_MIN, 5, 1, 0):
        replace_state(tmp_path / "state.json", json.dumps("x" * length).encode())
        assert json.loads((tmp_path / "state.json").read_bytes()) == "x" * length


def test_later_states_need_no_new_file_or_block(tmp_path: Path) -> None:
    def files() -> set[tuple[int, int]]:
        return {(x.stat().st_ino, x.stat().st_size) for x in tmp_path.iterdir()}

    replace_state(tmp_path / "state.json", b"1")
    before = files()
    for content in (b"2", b"3" * 1_000, b"4"):
        replace_state(tmp_path / "state.json", content)
        assert files() == before


def test_a_write_that_is_cut_short_keeps_the_previous_state_and_holds_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_state(tmp_path / "state.json", b"[1]")
    write = os.write

    def write_a_part(file: int, data: bytes) -> int:
        with (tmp_path / "state.lock").open() as lock, pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if not data.startswith(b"["):
            raise OSError(errno.EIO, "failed")
        return write(file, data[:2])

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_a_part)
        with pytest.raises(OSError, match="failed"):
            replace_state(tmp_path / "state.json", b"[22]")
    assert json.loads((tmp_path / "state.json").read_bytes()) == [1]


def test_the_installed_file_is_that_of_the_installed_agent() -> None:
    assert INSTALLED_FILE == INSTALLED_DATA_DIR / STATE_FILE


def test_an_installed_agents_disk_is_not_written_again_even_after_a_reboot(
    installed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_state(installed, b"1")
    shutil.rmtree(tmp_path / "run")
    assert not installed.exists()
    installed.with_suffix(".new").mkdir()  # No draft can be written on the disk.
    monkeypatch.setattr(os, "symlink", failing(OSError(errno.ENOSPC, "full")))
    for number in (2, 3, 4):
        replace_state(installed, b"%d" % number)
        assert json.loads(installed.read_bytes()) == number


def test_hosts_with_equal_paths_can_share_run(installed: Path, tmp_path: Path) -> None:
    replace_state(installed, b"1")
    other = installed.parent.rename(tmp_path / "other") / STATE_FILE
    installed.parent.mkdir()
    replace_state(installed, b"2")
    assert [json.loads(x.read_bytes()) for x in (other, installed)] == [1, 2]


@pytest.mark.usefixtures("installed")
def test_another_agent_leaves_nothing_in_run(tmp_path: Path) -> None:
    replace_state(tmp_path / STATE_FILE, b"1")
    assert not (tmp_path / "run").exists()


def test_the_last_state_is_read_after_each_update_from_0_3_0_and_each_rollback(
    installed: Path,
) -> None:
    for number in (1, 2):
        installed.with_suffix(".new").write_bytes(b"0")  # This is how 0.3.0 saves its state.
        installed.with_suffix(".new").rename(installed)
        assert json.loads(installed.read_bytes()) == 0
        installed.with_suffix(".link").touch()  # A killed watchdog has left this.
        replace_state(installed, b"%d" % number)
        assert (json.loads(installed.read_bytes()), installed.is_symlink()) == (number, True)


def test_the_state_is_on_the_disk_for_as_long_as_run_refuses_it(installed: Path) -> None:
    replace_state(installed, b"1")
    (draft := installed.readlink().with_suffix(".new")).unlink()
    draft.mkdir()
    for number in (2, 3, 4):
        replace_state(installed, b"%d" % number)
        assert (json.loads(installed.read_bytes()), installed.is_symlink()) == (number, False)
    draft.rmdir()
    replace_state(installed, b"5")
    assert (json.loads(installed.read_bytes()), installed.is_symlink()) == (5, True)


def test_the_state_is_on_the_disk_if_the_link_cannot_be_created(
    installed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_arguments: object) -> None:
        with installed.with_suffix(".lock").open() as lock, pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        raise OSError(errno.ENOSPC, "full")

    installed.write_bytes(b"1")
    installed.with_suffix(".lock").touch()
    monkeypatch.setattr(os, "symlink", refuse)
    replace_state(installed, b"2")
    assert json.loads(installed.read_bytes()) == 2
