"""With S3 object lock, pruning still works, and the pool's keys cannot destroy backups."""

import json
import shutil
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import pytest

from tests.integration.backup.s3_backups import DAYS, VM, VmOnS3
from tests.support.pool import until
from tests.support.s3 import KEY, s3_server
from vmpool.backup.store.description import Backup
from vmpool.backup.targets.restic import run_restic
from vmpool.backup.targets.s3_store import S3Store
from vmpool.client.errors import OperationError

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(
        not all(map(shutil.which, ("restic", "minio", "mc"))),
        reason="there is no S3 server with object lock: minio and its client mc",
    ),
]

# As docs/how-to/back-up-vms.md wants them for the pool.
MAY: Final = {
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": ["s3:ListBucket", "s3:GetBucketLocation"],
            "Resource": ["arn:aws:s3:::backups"],
        },
        {
            "Effect": "Allow",
            "Action": ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"],
            "Resource": ["arn:aws:s3:::backups/*"],
        },
        {
            "Effect": "Deny",
            "Action": [
                "s3:DeleteObjectVersion",
                "s3:PutObjectRetention",
                "s3:BypassGovernanceRetention",
            ],
            "Resource": ["arn:aws:s3:::backups/*"],
        },
    ],
}


def mc(*words: str) -> int:
    """Run MinIO's client, and return its exit code."""
    return subprocess.run(("mc", "--quiet", *words), check=False, timeout=60).returncode


def a_locked_bucket(url: str, policy: Path) -> None:
    """Make a bucket as the guide says, with a key for the pool, which a thief has, too."""
    policy.write_text(json.dumps(MAY))
    for words in (
        ("alias", "set", "owner", url, KEY, KEY),
        ("mb", "--with-lock", "owner/backups"),
        ("retention", "set", "--default", "COMPLIANCE", "14d", "owner/backups"),
        ("admin", "user", "add", "owner", "the-pool", "the-pool"),
        ("admin", "policy", "create", "owner", "pool", str(policy)),
        ("admin", "policy", "attach", "owner", "pool", "--user", "the-pool"),
        ("alias", "set", "thief", url, "the-pool", "the-pool"),
    ):
        assert mc(*words) == 0, words


def test_the_pools_keys_cannot_destroy_a_backup_in_a_locked_bucket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RESTIC_PASSWORD", "secret")
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))

    def be(user: str) -> None:
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", user)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", user)

    with s3_server(tmp_path) as url:
        a_locked_bucket(url, tmp_path / "pool.json")
        be("the-pool")
        bucket = S3Store(f"s3:{url}/backups/vms", tmp_path / "here")
        bucket.initialize()
        vm = VmOnS3(
            bucket.prepare_own_repository(Backup(vm=VM, name="db1", made=DAYS[0], record={}))
        )
        old, new, newest = (vm.back_up({block: 1}) for block in range(3))
        bucket.remove([old, newest])
        assert [backup.made for backup in bucket.backups()] == [new.made]

        moment = datetime.now(UTC) + timedelta(seconds=1)
        until(
            lambda: datetime.now(UTC) > moment + timedelta(seconds=1),
            what="the chosen moment has passed",
        )
        assert mc("rm", "--recursive", "--force", "--versions", "thief/backups") != 0
        mc("rm", "--recursive", "--force", "thief/backups")
        with pytest.raises(OperationError):
            run_restic(bucket.name, "snapshots")

        be(KEY)
        assert mc("mb", "owner/rescued") == 0
        as_of = f"{moment:%Y-%m-%dT%H:%M:%SZ}"
        assert mc("cp", "--recursive", "--rewind", as_of, "owner/backups/", "owner/rescued/") == 0
        rescued = S3Store(f"s3:{url}/rescued/vms", tmp_path / "elsewhere")
        run_restic(rescued.name, "unlock", "--remove-all")
        rescued.assert_available()
        (left,) = rescued.backups()
        assert replace(vm, bucket=rescued.repository_of(left)).restored_blocks(
            left
        ) == vm.expected_blocks(new)
