"""Any damage to any object of an S3 target: no restore returns wrong data, and a prune loses no
restore point that was intact.

The repository is a directory, because restic stores the same objects in every back end.
"""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shared.settings.definitions import SCRUB_RATE
from tests.integration.backup.file_faults import Fault, faults, inflict
from tests.integration.backup.s3_backups import VmOnS3, store_of
from tests.support.backup_store import backup_of
from tests.support.repetitions import shortened
from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.jobs.scrub import scrub_each
from vmpool.backup.store.description import Backup
from vmpool.backup.targets import restic
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.client.errors import ClientError

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(
        not (shutil.which("restic") and shutil.which("qemu-nbd")),
        reason="needs restic and qemu-nbd",
    ),
]


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Iterator[VmOnS3]:
    """A VM with a chain of three backups. restic uses no cache, which would hide damage."""
    directory = tmp_path_factory.mktemp("bucket")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RESTIC_PASSWORD", PASSWORD)
        patch.setattr(restic, "_has_space_for_cache", lambda _cache: False)
        create_repository(directory / "repository")
        vm = VmOnS3(Bucket(str(directory / "repository"), directory / "staging"))
        for writes in ({0: 1, 1: 1, 2: 1}, {0: 0, 2: 2, 3: 2}, {1: 3, 5: 3}):
            vm.back_up(writes)
        yield vm


def copy_of(vm: VmOnS3, directory: Path) -> VmOnS3:
    repository = shutil.copytree(vm.bucket.name, directory / "repository", symlinks=True)
    for file in repository.rglob("*"):
        if not file.is_symlink():
            file.chmod(0o700)
    return replace(vm, bucket=Bucket(str(repository), directory / "staging"), history=[*vm.history])


def restores(vm: VmOnS3, backup: Backup) -> bool:
    """Return whether a restore succeeds, and assert that it then has the right settings and data."""
    try:
        blocks = vm.restored_blocks(backup_of(store_of(vm.bucket), vm.uuid, backup.made))
    except ClientError:
        return False
    assert blocks == vm.expected_blocks(backup)
    return True


def is_reported(vm: VmOnS3, lost: list[Backup]) -> bool:
    """Return whether a scrub fails, or names each of the `lost` backups that is still listed."""
    try:
        results = [*scrub_each(store_of(vm.bucket), [vm.uuid], RateLimit(SCRUB_RATE))]
        listed = {backup.made for backup in vm.bucket.backups()}
    except ClientError:
        return True
    affected = {made for x in results for damage in x.damage for made in damage.affected}
    return any(x.error for x in results) or all(
        x.made in affected for x in lost if x.made in listed
    )


@pytest.mark.timeout(3 * 3_600)
@settings(max_examples=shortened(40))
@given(
    # An object cannot be a link.
    inflicted=st.lists(faults.filter(lambda x: x.kind != "link"), min_size=1, max_size=2),
    pruned=st.sets(st.integers(0, 2), min_size=1, max_size=2),
)
def test_no_restore_succeeds_with_wrong_data(
    original: VmOnS3, inflicted: list[Fault], pruned: set[int]
) -> None:
    with TemporaryDirectory() as directory:
        vm, backups = copy_of(original, Path(directory, "a")), [x for x, _ in original.history]
        # The names are random, so the order of creation makes an example reproducible.
        objects = (x for x in Path(vm.bucket.name).rglob("*") if x.is_file())
        files = sorted(objects, key=lambda file: file.stat().st_mtime_ns)
        for fault in inflicted:
            inflict(fault, files, [file for file in files if file.exists()])

        # Each step below may record damage, so the prune gets a copy that knows of none.
        copy = copy_of(vm, Path(directory, "b"))
        good = [backup for backup in backups if restores(vm, backup)]
        assert is_reported(vm, [backup for backup in backups if backup not in good])
        with suppress(ClientError):
            vm.wrong_blocks_after_force(backup_of(store_of(vm.bucket), vm.uuid))
        with suppress(ClientError):
            new = vm.back_up({6: 4})
            assert restores(vm, new) or is_reported(vm, [new])

        with suppress(ClientError):
            copy.bucket.remove([backups[index] for index in sorted(pruned)])
        assert all(restores(copy, x) for x in good if backups.index(x) not in pruned)
