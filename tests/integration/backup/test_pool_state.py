"""Access to a store is not enough to read or forge its pool backups."""

import os
import shutil
from pathlib import Path
from tempfile import TemporaryFile

import pytest

from shared.backup.recovery_key import RecoveryKey
from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.errors import BackupError, BackupNotFound
from vmpool.backup.targets.pool_state import PoolBackups

pytestmark = pytest.mark.skipif(shutil.which("restic") is None, reason="there is no restic")
CONTENT = os.urandom(100_000)


@pytest.fixture
def backups(tmp_path: Path) -> PoolBackups:
    """An empty repository whose key is quick to derive."""
    created = PoolBackups(str(tmp_path / "store"), RecoveryKey(secret=PASSWORD))
    create_repository(Path(created.repository))
    return created


def add(backups: PoolBackups, owner: str = "pool", content: bytes = CONTENT) -> None:
    with TemporaryFile() as file:
        file.write(content)
        backups.add(file, owner=owner, master="n1")


def read_latest(backups: PoolBackups) -> bytes:
    with backups.open(backups.select("")) as file:
        return file.read()


def test_only_the_key_reads_a_backup(
    backups: PoolBackups, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESTIC_PASSWORD_COMMAND", "echo the password of the store")
    add(backups)
    assert read_latest(backups) == CONTENT
    assert os.environ["RESTIC_PASSWORD_COMMAND"]
    assert not any(CONTENT[:32] in x.read_bytes() for x in tmp_path.rglob("*") if x.is_file())
    with pytest.raises(BackupNotFound, match="no pool backup for this recovery key"):
        read_latest(PoolBackups(backups.store, RecoveryKey().successor()))


@pytest.mark.parametrize("part", ["data", "snapshots", "index", "keys"])
def test_an_altered_backup_is_refused(backups: PoolBackups, part: str) -> None:
    add(backups, content=b"older")
    earlier = {*Path(backups.repository).glob("snapshots/*")}
    add(backups)
    files = [x for x in Path(backups.repository, part).rglob("*") if x.is_file()]
    for file in {*files} - earlier:
        content = bytearray(file.read_bytes())
        content[len(content) // 2] ^= 1
        file.chmod(0o600)
        file.write_bytes(content)
    with pytest.raises(BackupError):
        read_latest(backups)


def test_a_repository_with_another_key_is_neither_read_nor_written(tmp_path: Path) -> None:
    backups = PoolBackups(str(tmp_path), RecoveryKey().successor())
    create_repository(Path(backups.repository))
    for use in (add, read_latest):
        with pytest.raises(BackupError, match="password"):
            use(backups)
    assert not [*Path(backups.repository).glob("data/*/*")]


def test_retention_is_bounded_and_spares_other_pools(backups: PoolBackups) -> None:
    for owner in ("other", "pool") * 6:
        add(backups, owner)
    backups.prune("pool")
    owners = [each.tags[0] for each in backups.backups()]
    # restic may also keep the oldest, or the last of the previous day.
    assert (owners.count("other"), owners.count("pool") in {3, 4, 5}) == (6, True)
    with pytest.raises(BackupError, match="several pools"):
        backups.select("")
