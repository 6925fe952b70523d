"""Files are written atomically, with their permissions, and only at the intended path."""

import errno
import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from shared.process.files import fsync_directory, write_atomically


def test_the_mode_is_independent_of_the_umask_and_the_previous_file(tmp_path: Path) -> None:
    path, before = tmp_path / "file", os.umask(0o077)
    try:
        for mode in (0o644, 0o600):
            write_atomically(path, b"content", mode=mode)
            assert path.stat().st_mode & 0o777 == mode
    finally:
        os.umask(before)
    assert [(each.name, each.read_bytes()) for each in tmp_path.iterdir()] == [("file", b"content")]


def test_a_symlink_at_the_temporary_path_is_not_followed(tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.write_bytes(b"of others")
    (tmp_path / ".file.new").symlink_to(other)

    write_atomically(tmp_path / "file", b"content")

    assert (other.read_bytes(), (tmp_path / "file").read_bytes()) == (b"of others", b"content")


def test_the_content_is_flushed_before_it_replaces_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    flushed: list[tuple[int, bool]] = []
    monkeypatch.setattr(
        os, "fsync", lambda fd: flushed.append((os.fstat(fd).st_size, path.exists()))
    )

    write_atomically(path, b"content")

    assert flushed[0] == (len(b"content"), False)


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EACCES, errno.EIO])
def test_only_an_unsupported_flush_of_a_directory_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def fail(_descriptor: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fail)

    with pytest.raises(OSError, match="Input/output") if code == errno.EIO else nullcontext():
        fsync_directory(tmp_path)
