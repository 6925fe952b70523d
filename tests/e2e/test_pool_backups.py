"""A pool stores encrypted backups of its state, once root has created the recovery key."""

import shutil
import tarfile
from functools import partial
from pathlib import Path

import pytest

from shared.backup.recovery_key import RecoveryKey
from tests.support.cli import create_vm, json_output, vmpool
from tests.support.pool import running_pool, until
from vmpool.backup.targets.pool_state import PoolBackups
from vmpool.backup.targets.target import resolve_target

pytestmark = pytest.mark.skipif(
    not (shutil.which("restic") and shutil.which("qemu-nbd")), reason="needs restic and qemu-nbd"
)


def test_the_state_is_stored_without_a_command_and_with_each_run(
    backup_target: str, tmp_path: Path
) -> None:
    with running_pool(tmp_path, hosts=1) as pool:
        create_vm(pool, "web", "--disk", "1MiB")
        vmpool(pool, "vm-param-set", "uuid=web", "platform:viridian=true")
        assert "VssOption" in vmpool(pool, "backup", "schedule", "--to", backup_target).stderr
        assert "VssOption" not in vmpool(pool, "backup", "schedule", "--keep-daily", "9").stderr
        assert "pool recovery-key" in vmpool(pool, "pool", "backup", code=1).stderr

        key = RecoveryKey(secret=vmpool(pool, "pool", "recovery-key").stdout.strip())
        assert json_output(pool, "pool", "recovery-key") == {"key": key.secret, "id": key.id}
        with pool.session() as xenapi:
            read = partial(xenapi.pool.get_state_backups, *xenapi.pool.get_all())
            stored = until(read, what="the pool's state is backed up")
        assert stored[""]["key_id"] == key.id
        vmpool(pool, "backup", "run")
        assert [
            x["name"] for x in json_output(pool, "backup", "list", "--from", backup_target)
        ] == ["web"]

        backups = PoolBackups(resolve_target(backup_target).name, key)
        assert len(backups.backups()) == 2
        with backups.open(backups.select("")) as file, tarfile.open(fileobj=file) as archive:
            assert {"log.sqlite", "plan.json"} <= {Path(x).name for x in archive.getnames()}
        if not backup_target.startswith("s3:"):
            shutil.rmtree(backups.repository)
            vmpool(pool, "backup", "scrub")
            snapshots = Path(backups.repository, "snapshots")
            with pool.session() as xenapi:
                stored = xenapi.pool.get_state_backups(*xenapi.pool.get_all())
            assert not stored or snapshots.exists(), "the lost backups are forgotten or replaced"
        assert json_output(pool, "pool", "recovery-key", "--new")["key"] != key.secret
    assert not [*pool.data.glob("**/.pool-backup-*/*")]
    files = (x for x in tmp_path.rglob("*") if x.is_file() and x.name != "plan.json")
    assert not [x for x in files if key.secret.encode() in x.read_bytes()]
