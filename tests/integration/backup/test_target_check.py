"""The check of a directory before it becomes the target of a backup schedule."""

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
