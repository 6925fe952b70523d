"""The interface of a backup target, which is either a directory or an S3 bucket."""

import os
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final, Protocol, TypeVar
from urllib.parse import quote

from vmpool.backup.errors import InvalidSetting
from vmpool.backup.store.damage import Damage
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import DirectoryWriter, Store
from vmpool.backup.store.listing import Item, Listing
from vmpool.backup.store.ownership import Owner, Takeover
from vmpool.backup.targets.s3_requests import S3_SERVER
from vmpool.backup.targets.s3_store import S3Store
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress

T = TypeVar("T")

S3: Final = "s3://"
# The format of an S3 repository name in restic.
REPOSITORY: Final = re.compile(r"s3:(https?://)?[^/]+/(?P<path>.+)")


class BackupTarget(Protocol):
    """A location that stores backups.

    Attributes:
        name: The target's path or restic repository name.
        directory: A local directory for temporary files.
    """

    name: str
    directory: Path

    @property
    def identity(self) -> str:
        """The identifier in the names of this target's working snapshots."""
        ...

    @property
    def takeover(self) -> Takeover:
        """The last takeover. Call `listing` first, because a target may use its cached listing."""
        ...

    def assert_available(self) -> None:
        """Check that this machine has the local directory that the target needs."""
        ...

    def initialize(self) -> None:
        """Create an empty backup store at the target, unless one exists."""
        ...

    def assert_usable(self, *, must_exist: bool, allow_read_only: bool) -> None:
        """Check that the target is a backup store, or can become one unless it `must_exist`.

        `allow_read_only` accepts an existing store that cannot be written.
        """
        ...

    def backup_lock(self, vms: Collection[str] = ("*",)) -> AbstractContextManager[None]:
        """Return a context that holds the lock for adding backups, or raises TargetBusy.

        The leftovers of interrupted backups of `vms`, which are UUIDs or "*", are deleted.
        """
        ...

    def boot_test_lock(self) -> AbstractContextManager[None]:
        """Return a context that holds the lock for boot tests, or raises TargetBusy."""
        ...

    def read_lock(self, vm: str = "") -> AbstractContextManager[None]:
        """Return a context for reading, which protects the VM with this UUID from prunes.

        `with_local_backup` protects the VM of its backup itself.
        """
        ...

    def browse_lock(self) -> AbstractContextManager[Callable[[], bool]]:
        """Like `read_lock`, for a helper VM. It yields a function that detects a waiting prune."""
        ...

    def listing(self, vm: str = "*") -> Listing:
        """Return the backups of all VMs, or of one VM by UUID, including unreadable ones."""
        ...

    def damage(self, vm: str) -> list[Damage]:
        """Return the known damage of a VM's backups, without reading disk data.

        Call `listing` first, because a target may use its cached listing.
        """
        ...

    def discard_cache(self, vm: str) -> None:
        """Make the next reads of a VM's backups come from the storage, as on a new machine."""
        ...

    def pin(self, item: Item, *, is_pinned: bool) -> None:
        """Pin a backup, which protects it from deletion, or unpin it."""
        ...

    def mark_vm_deleted(self, item: Item, *, is_deleted: bool) -> None:
        """Record whether the VM was deleted after this backup."""
        ...

    def backups(self, vm: str = "*") -> list[Backup]:
        """Return the readable backups of all VMs, or of one, with each VM's oldest first."""
        ...

    def location_of(self, backup: Backup) -> str:
        """Return the location of a backup for display."""
        ...

    def bytes_used(self, backup: Backup) -> int:
        """Return the size of a backup's own images in bytes."""
        ...

    def create_writer(self, client: PoolClient, progress: Progress) -> DirectoryWriter:
        """Return a writer that adds one backup of one VM to this target."""
        ...

    def with_local_backup(
        self, backup: Backup, use: Callable[[Store, Backup], T], *, force: bool = False
    ) -> T:
        """Make a backup readable through a local store, call `use` with both, and return its result.

        `use` receives the full description, which a listing may lack. It must read the disks with
        `Store.checked_disk`, because the images may be remote. `force` accepts a damaged backup.
        """
        ...

    def take_over(self, owner: Owner) -> None:
        """Make `owner` the owner of all existing backups."""
        ...

    def remove(
        self, backups: Sequence[Backup | Item], owner: Owner | None = None, *, vm: str = "*"
    ) -> None:
        """Delete backups, and the leftovers of interrupted processes.

        With `owner`, the backups of other owners are neither deleted nor relied on. With `vm`, the
        leftovers of other VMs may remain.

        Raises:
            TargetBusy: Another process has locked the target.
            IncompletePrune: Some backups could not be deleted.
        """
        ...


def resolve_target(name: str) -> BackupTarget:
    """Return the target for a directory path, s3://BUCKET/PATH or s3:https://SERVER/BUCKET/PATH.

    For s3://, the server comes from AWS_ENDPOINT_URL_S3 or AWS_ENDPOINT_URL, and is Amazon S3 by
    default.

    Raises:
        InvalidSetting: An S3 name has no valid bucket and path.
    """
    if name.startswith(S3):
        server = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL")
        name = f"s3:{(server or S3_SERVER).rstrip('/')}/{name.removeprefix(S3).strip('/')}"
    elif not name.startswith("s3:"):
        return Store(Path(name))
    found = REPOSITORY.fullmatch(name := name.removesuffix("/"))
    if name.startswith("s3:http") and re.search("[?#]", name):
        raise InvalidSetting("an S3 target must end before ? or #, because restic ignores the rest")
    if found is None or not {"", ".", ".."}.isdisjoint(found["path"].split("/")):
        raise InvalidSetting(f"{name} is not a valid S3 target. Use the form {S3}BUCKET/PATH")
    # Slashes are escaped, because a nested staging directory would be mistaken for backups.
    return S3Store(name, staging_root() / quote(found["path"], safe=""))


def staging_root() -> Path:
    """Return the local directory for the temporary files of S3 targets."""
    if os.geteuid() == 0:
        return Path("/var/lib/vmpool/backups")
    return Path.home() / ".local" / "share" / "vmpool" / "backups"
