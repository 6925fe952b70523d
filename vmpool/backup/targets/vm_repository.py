"""The restic repository of one VM, which lies below the shared repository of a store on S3.

Its password is the shared repository's encryption key (restic.py). A change of the store's password
therefore applies to all VMs at once.

Safety:
- The master key and the ID follow from that password and the VM's UUID. Creating the repository
  again, even concurrently, therefore keeps all its data readable.
- A takeover applies if either repository has it.
"""

import fcntl
import hashlib
import json
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache
from typing import Final, override

from vmpool.backup.errors import BackupError, TargetBusy
from vmpool.backup.store.listing import Listing
from vmpool.backup.store.ownership import Takeover
from vmpool.backup.targets.bucket import Bucket, Staging
from vmpool.backup.targets.repository_files import repository_files
from vmpool.backup.targets.restic import (
    VM_REPOSITORIES,
    NoRepository,
    run_restic,
    vm_password,
)
from vmpool.backup.targets.s3_requests import REQUEST_ERRORS, put_object

# The directory in the staging directory with the locks and observations of each VM's repository.
_LOCAL_FILES: Final = ".repositories"
# Format of backups: do not reword.
_KEY_SEED: Final = "vmpool repository {vm} {password}"


class CreationFailed(BackupError):
    """The server has not accepted the first objects of a VM's repository."""


class VmRepository(Bucket):
    """The repository of the VM with the UUID `vm`, in the store whose repository is `shared`."""

    def __init__(self, shared: Bucket, vm: str) -> None:
        super().__init__(f"{shared.name}/{VM_REPOSITORIES}/{vm}", shared.directory)
        self.vm, self._shared = vm, shared
        self.local_directory = shared.directory / _LOCAL_FILES / vm
        self._local = Staging(self.local_directory)

    @override
    def initialize(self) -> None:
        """Create the repository, unless it exists.

        Raises:
            CreationFailed: It does not exist, and cannot be created.
            BackupError: It cannot be opened.
        """
        try:
            run_restic(self.name, "cat", "config", "--no-lock")
        except NoRepository:
            password = vm_password(self._shared.name)
            seed = _KEY_SEED.format(vm=self.vm, password=password)
            derived = hashlib.shake_256(seed.encode()).digest(96)
            config = _config_of(self._shared.name) | {"id": derived[64:].hex()}
            try:
                for path, content in repository_files(password, derived[:64], config).items():
                    put_object(f"{self.name}/{path}", content)
            except REQUEST_ERRORS as error:
                raise CreationFailed(
                    f"{self.name} cannot be created: {error}. Check that AWS_ACCESS_KEY_ID and"
                    " AWS_SECRET_ACCESS_KEY are set, and may write there"
                ) from error

    @override
    def listing(self, vm: str = "*", *, waits: bool = True) -> Listing:
        """Return the VM's backups. An unreadable snapshot is a problem of this VM only."""
        found = super().listing(self.vm, waits=waits)
        if found.strays:  # A prune may have deleted a snapshot during the listing.
            found = super().listing(self.vm, waits=waits)
        return Listing(found.items, tuple(replace(x, vm=self.vm) for x in found.strays))

    @override
    def _inherited_takeover(self) -> Takeover:
        return self._shared.takeover

    @override
    def _reserved_names(self) -> Collection[tuple[str, str]]:
        return {(self.vm, made) for made in self._shared.names_of(self.vm)}

    @override
    @contextmanager
    def _prune_lock(self) -> Iterator[None]:
        """Exclude this machine's readers of the VM. Helper VMs are stopped only if it has any."""
        with ExitStack() as stack:
            try:
                stack.enter_context(self._local.snapshots_lock(fcntl.LOCK_EX))
            except TargetBusy:
                self.stop_helper_vms()
                stack.enter_context(self._local.snapshots_lock(fcntl.LOCK_EX))
            yield

    @override
    def _clean_up_staging(self) -> None:
        """Leave the staging directory, which all VMs use, to the shared repository's prunes."""


@cache
def _config_of(repository: str) -> dict[str, object]:
    """Return a repository's format version, ID and secret chunking parameter."""
    return dict(json.loads(run_restic(repository, "cat", "config", "--no-lock")))
