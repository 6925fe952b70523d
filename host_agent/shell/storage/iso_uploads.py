"""Uploads ISO images to ISO libraries, and deletes them.

An upload gets its final name only when it is complete, and never replaces another file. Until then
it is a hidden draft, whose name differs between pools that share the directory.
"""

import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from host_agent.shell.storage.isos import ensure_library_directory, observe_directory, observe_iso
from shared.images.control import CommandControl
from shared.images.options import ImageOptions
from shared.images.qemu_img import file_options
from shared.images.space_claims import SpaceRequest, claim_space
from shared.images.space_guard import guard_space
from shared.limits.names import is_iso_name, validate
from shared.process.files import fsync_path, rename_durably
from shared.process.threads import in_sr_thread
from shared.protocol.storage import DiskSpec, StorageConfig, StorageObservation
from shared.storage.disk_images import RAW
from shared.storage.drivers.directory import LOCATION
from shared.xenapi.errors import LocationNotUnique, SrBackendFailure
from shared.xenapi.refs import derive

# Always create a new file: never open an existing one, or follow a symlink.
_CREATE_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
# The hypervisor may run as a different user than the agent.
_MODE: Final = 0o644


async def create(spec: DiskSpec) -> StorageObservation:
    """Create the draft for an upload of `spec.size` bytes, and return the library's sizes.

    The draft is a sparse file, and replaces an earlier draft. The free space is checked, but stays
    unclaimed until `guard_upload`.

    Raises:
        LocationNotUnique: A file with that name exists.
        SrFull, SrBackendFailure: The draft cannot be written.
    """
    return await _run_write(spec.storage, partial(_create, spec))


async def empty(spec: DiskSpec) -> ImageOptions:
    """Replace an upload's draft with an empty one, and return the options to write it."""
    return file_options(await _run_write(spec.storage, partial(_create_draft, spec)), RAW)


@asynccontextmanager
async def guard_upload(spec: DiskSpec, control: CommandControl) -> AsyncIterator[CommandControl]:
    """Claim an upload's space, and yield a control that is cancelled if the space runs out.

    Raises:
        SrFull: The upload does not fit.
    """
    request = await _run_write(spec.storage, partial(_space_request, spec))
    async with guard_space(request, control) as guarded:
        yield guarded


async def commit(spec: DiskSpec) -> StorageObservation:
    """Rename a complete upload to its final name, and return the file's observation.

    Raises:
        LocationNotUnique: Another file has taken that name in the meantime.
    """
    return await _run_write(spec.storage, partial(_commit, spec))


async def delete(
    storage: StorageConfig, location: str, *, is_incomplete: bool
) -> StorageObservation:
    """Delete an ISO image and its draft, or only the draft if `is_incomplete`.

    Missing files are ignored. The result has the library's sizes.
    """
    change = partial(_delete, storage, location, is_incomplete=is_incomplete)
    return await _run_write(storage, change)


async def _run_write[T](storage: StorageConfig, change: Callable[[], T]) -> T:
    """Run `change` in a thread, and convert an OSError to SrBackendFailure."""

    def write() -> T:
        with _translate_os_errors(storage):
            return change()

    return await in_sr_thread(storage.location, write)


@contextmanager
def _translate_os_errors(storage: StorageConfig) -> Iterator[None]:
    """Convert an OSError to an SrBackendFailure that names the library's configured location.

    Users know that location, not the mount point. A typical cause is a read-only export.
    """
    try:
        yield
    except OSError as error:
        library = storage.device_config.get(LOCATION, "")
        text = f"{library} cannot be written to: {error.strerror}"
        raise SrBackendFailure(str(error.errno or ""), "", text) from error


def _create(spec: DiskSpec) -> StorageObservation:
    path = _iso_path(spec.storage, spec.name)
    if os.path.lexists(path):
        raise LocationNotUnique(spec.storage.sr_uuid, spec.name)
    with claim_space(_space_request(spec)):  # Refuse early; the upload makes its own claim.
        library = observe_directory(path.parent)
    _create_draft(spec)
    return library


def _space_request(spec: DiskSpec) -> SpaceRequest:
    draft, reserve = _draft_path(spec.storage, spec.name), spec.storage.space_reserve
    return SpaceRequest(directory=draft.parent, needed=spec.size, paths=(draft,), reserve=reserve)


def _create_draft(spec: DiskSpec) -> Path:
    draft = _draft_path(spec.storage, spec.name)
    draft.unlink(missing_ok=True)
    descriptor = os.open(draft, _CREATE_FLAGS, _MODE)
    try:
        os.fchmod(descriptor, _MODE)
        os.ftruncate(descriptor, spec.size)
    finally:
        os.close(descriptor)
    return draft


def _commit(spec: DiskSpec) -> StorageObservation:
    path, draft = _iso_path(spec.storage, spec.name), _draft_path(spec.storage, spec.name)
    try:
        # Reserve the name with an empty file, which is then safe to replace. A hard link would also
        # work, but not all shares support hard links.
        os.close(os.open(path, _CREATE_FLAGS, _MODE))
    except FileExistsError:
        raise LocationNotUnique(spec.storage.sr_uuid, spec.name) from None
    try:
        rename_durably(draft, path)
    except OSError:
        path.unlink()
        raise
    return observe_directory(path.parent, observe_iso(path))


def _delete(storage: StorageConfig, location: str, *, is_incomplete: bool) -> StorageObservation:
    path = _iso_path(storage, location)
    _draft_path(storage, location).unlink(missing_ok=True)
    if not is_incomplete:
        path.unlink(missing_ok=True)
    fsync_path(path.parent)
    return observe_directory(path.parent)


def _iso_path(storage: StorageConfig, name: str) -> Path:
    return ensure_library_directory(storage) / validate(name, is_iso_name, "location")


def _draft_path(storage: StorageConfig, name: str) -> Path:
    return _iso_path(storage, name).with_name(f".{derive(storage.sr_uuid, name)}.part")
