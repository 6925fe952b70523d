"""Space claims for writes to a backup store or to an S3 staging directory.

Such a directory may share its file system with an SR or with the pool's event log.

See docs/design/storage.md#free-space.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from shared.images.space_claims import SpaceClaim, SpaceRequest, claim_space
from shared.xenapi.errors import SrFull
from vmpool.backup.errors import BackupError
from vmpool.client.errors import wrap_os_error
from vmpool.client.output.sizes import format_size
from vmpool.client.progress import TransferCallback


class NoSpace(BackupError):
    """A write would use the space reserve of a directory. No backup is damaged."""

    def __init__(self, directory: Path, shortage: SrFull) -> None:
        needed, available = (format_size(int(x)) for x in shortage.parameters)
        super().__init__(
            f"not enough space in {directory} ({shortage.code}): {needed} needed, {available}"
            " available above the reserve. Delete old backups, or enlarge the file system"
        )


def is_out_of_space(error: BaseException | None) -> bool:
    """Return whether an error, or one of its causes, means that a file system or quota is full."""
    while error is not None and not isinstance(error, NoSpace):
        if isinstance(error, OSError) and error.errno in {errno.ENOSPC, errno.EDQUOT}:
            return True
        error = error.__cause__
    return error is not None


@contextmanager
def claim_directory(root: Path, *paths: Path, needed: int = 0) -> Iterator[SpaceClaim]:
    """Reserve `needed` bytes of the free space in `root` for a job that writes to `paths`.

    The yielded claim is released on exit.

    Raises:
        NoSpace: The job does not fit, or a later check of the claim has failed.
    """
    try:
        with claim_space(SpaceRequest(directory=root, needed=needed, paths=paths)) as claim:
            yield claim
    except SrFull as shortage:
        raise NoSpace(root, shortage) from shortage


@contextmanager
def guard_download(
    root: Path, draft: Path, *, on_transfer: TransferCallback, may_shrink: Callable[[], bool]
) -> Iterator[TransferCallback]:
    """Yield a progress callback that claims space for a download, and monitors the claim.

    Args:
        root: The directory that contains the claims.
        draft: The file that the download writes.
        on_transfer: The callback to wrap.
        may_shrink: Returns whether the file may be much smaller than the download, which is then
            attempted even if its length does not fit. This applies to compressed images, and to the
            export of a thick volume, whose unused blocks take no space in the store.

    Raises:
        NoSpace: The download does not fit, or was stopped to protect the reserve.
    """
    with claim_directory(root, draft) as claim:
        is_first = True

        def check(received: int, length: int) -> None:
            nonlocal is_first
            with wrap_os_error(f"cannot check the free space in {root}"):
                try:
                    claim.expect(length if is_first else 0)
                except SrFull:
                    if not may_shrink():
                        raise
                is_first = False
                if received != length:
                    claim.check()
            on_transfer(received, length)

        yield check
