"""Locks count as lost only if reading fails through the locked descriptor, and succeeds through a
new one.
"""

import asyncio
import ctypes
import errno
import fcntl
import os
import struct
import threading
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from host_agent.shell.qemu import lost_locks
from shared.process.descriptors import pidfd_open

EIO = errno.EIO
SYS_PIDFD_GETFD = 438


@pytest.mark.parametrize(
    ("names", "results", "is_lost"),
    [
        pytest.param("a.qcow2", (EIO, 0, EIO), True, id="revoked"),
        pytest.param("a.qcow2", (0,), False, id="healthy or full"),
        pytest.param("a.qcow2", (EIO, EIO), False, id="failing storage"),
        pytest.param("a.qcow2", (EIO, 0, 0), False, id="storage recovers during the probe"),
        pytest.param("a.qcow2", (errno.ESTALE,), False, id="deleted"),
        pytest.param("a.qcow2 b.qcow2", (0, EIO, 0, EIO), True, id="only the second is revoked"),
        pytest.param("a.iso", (EIO, 0, EIO), False, id="ISO image"),
    ],
)
def test_only_an_error_that_is_specific_to_the_locked_descriptor_means_lost_locks(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    names: str,
    results: tuple[int, ...],
    is_lost: bool,
) -> None:
    reads = iter(results)

    def read(file: int | str) -> int:
        assert any(os.path.samestat(os.stat(file), (tmp_path / x).stat()) for x in names.split())
        return next(reads)

    def syscall(number: int, pidfd: int, descriptor: int, flags: int) -> int:
        assert (number, flags) == (SYS_PIDFD_GETFD, 0)
        assert f"Pid:\t{os.getpid()}\n" in Path(f"/proc/self/fdinfo/{pidfd}").read_text()
        return os.dup(descriptor)

    monkeypatch.setattr(lost_locks, "_read_errno", read)
    monkeypatch.setattr(lost_locks, "_is_readable", lambda path: read(path) == 0)
    # Containers may forbid pidfd_getfd.
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(syscall=syscall))
    lock = struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, 100, 1, 0)
    with ExitStack() as files:
        for name in names.split():
            image = files.enter_context((tmp_path / name).open("w+b"))
            fcntl.fcntl(image, fcntl.F_OFD_SETLK, lock)
        assert lost_locks.has_lost_locks(os.getpid()) is is_lost


def test_a_first_block_is_read_without_the_cache_and_without_moving_the_offset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags, real_open = list[int](), os.open

    def open_cached(path: str, requested: int) -> int:
        flags.append(requested)
        return real_open(path, os.O_RDONLY)

    monkeypatch.setattr(os, "open", open_cached)
    (image := tmp_path / "a.qcow2").write_bytes(b"data")
    assert [lost_locks._is_readable(str(x)) for x in (image, tmp_path / "gone")] == [True, False]
    assert flags == [os.O_RDONLY | os.O_DIRECT] * 2
    with image.open("rb") as readable, image.open("ab") as unreadable:
        assert (lost_locks._read_errno(readable.fileno()), readable.tell()) == (0, 0)
        assert lost_locks._read_errno(unreadable.fileno()) == errno.EBADF


def test_a_descriptor_that_cannot_be_duplicated_is_an_error_and_leaks_no_pidfd(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pidfd = pidfd_open(os.getpid())
    monkeypatch.setattr(lost_locks, "pidfd_open", {os.getpid(): pidfd}.get)
    with pytest.raises(OSError, match="pidfd_getfd") as raised:
        lost_locks.duplicate_descriptor(os.getpid(), 1 << 30)
    assert (bool(raised.value.errno), Path(f"/proc/self/fdinfo/{pidfd}").exists()) == (True, False)


async def test_a_guest_is_named_only_by_a_probe_that_has_found_lost_locks_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    guests, may_end = {"lost": 1, "healthy": 2, "exited": 3, "hangs": 4}, threading.Event()

    def has_lost_locks(pid: int) -> bool:
        if pid == guests["exited"]:
            raise ProcessLookupError
        return pid == guests["lost"] or (pid == guests["hangs"] and may_end.wait(300.0))

    monkeypatch.setattr(lost_locks, "find_guests", {"uri": guests}.get)
    monkeypatch.setattr(lost_locks, "has_lost_locks", has_lost_locks)
    probe = lost_locks.LostLockProbe("uri").process_with_lost_locks
    try:
        for timeout_s, names in ((0.01, ["hangs"]), (600.0, ["healthy", "exited", "other"])):
            monkeypatch.setattr(lost_locks, "PROBE_TIMEOUT_S", timeout_s)
            assert [await probe(name) for name in names] == [None] * len(names)
        assert await probe("lost") == 1
        guests["hangs"] = guests["lost"]  # A second probe would now find lost locks.
        assert await asyncio.wait_for(probe("hangs"), 5.0) is None
    finally:
        may_end.set()
