"""The watchdog's state file is always complete, and reuses its blocks."""

import errno
import fcntl
import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from host_agent.shell.lease import watchdog_state
from host_agent.shell.lease.watchdog_state import STATE_BYTES_MIN, replace_state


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
