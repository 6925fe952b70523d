"""The check of a directory before it becomes the target of a backup schedule."""

import os
from pathlib import Path

import pytest

from vmpool.backup.errors import BackupError
from vmpool.backup.store.directory import Store


def check(store: Store, *, must_exist: bool = False) -> None:
    store.assert_usable(must_exist=must_exist, allow_read_only=False)


def test_a_usable_directory_is_left_unchanged(tmp_path: Path) -> None:
    check(Store(tmp_path))
    check(Store(tmp_path / "named", home=tmp_path))
    assert [*tmp_path.iterdir()] == []


def test_each_kind_of_unusable_directory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BackupError, match="does not exist"):
        check(Store(tmp_path / "typo"))
    with pytest.raises(BackupError, match="Check that it is mounted"):
        check(Store(tmp_path), must_exist=True)
    with pytest.raises(BackupError, match="cannot write"):
        check(Store(Path("/proc/named"), home=Path("/proc")))
    (tmp_path / "letter.txt").touch()
    with pytest.raises(BackupError, match="contains other files"):
        check(Store(tmp_path))
    with pytest.raises(BackupError, match="Not a directory"):
        check(Store(tmp_path / "letter.txt", home=tmp_path))


def test_only_a_new_store_needs_space_and_only_an_existing_one_may_be_read_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (store := Store(tmp_path / "store", home=tmp_path)).initialize()
    flushed: list[tuple[Path, bool]] = []

    def fsync(file: int) -> None:
        flushed.append(
            (Path(f"/proc/self/fd/{file}").readlink().parent, os.fstat(file).st_size > 0)
        )

    monkeypatch.setattr(os, "fsync", fsync)
    store.assert_usable(must_exist=True, allow_read_only=True)
    check(store, must_exist=True)
    # A directory that contains only other stores can become a store.
    Store(tmp_path).assert_usable(must_exist=False, allow_read_only=True)
    check(Store(tmp_path / "new", home=tmp_path))
    assert flushed == [(store.directory, False), (tmp_path, True), (tmp_path, True)]
