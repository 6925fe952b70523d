"""The VTPM store: the copies of the TPM state of VMs, from which hosts start them.

Problem: a VM needs its latest TPM state on whichever host it starts. A host that has lost the VM
without knowing it must not overwrite that state.

Mechanism: each copy is one file in swtpm's format, named `<VM UUID>.<generation>`. A host that
begins to run the VM's TPM takes a higher generation than all existing ones.

Safety: only the copy with the highest generation is read, so the writes of a stale host have no
effect. The state unlocks the guest's encrypted disks. It is therefore sent only to a master that
requests it, and never in a report. Every start leaves a copy, if only an empty one. If a TPM that
has had state has no copy at all, its state is therefore lost, and is not replaced with a new TPM.
The pool records the incarnation of the last start, so a copy from before it is not used either.

The argument `storage` selects the shared SR that holds a VM's copies, or with None the host's VTPM
directory (docs/design/guests.md#tpm-state). An SR without files has a volume for each VM, with the
same generations.

A guest can overwrite its disk on a full file system, but a copy needs a new file. A directory with
copies therefore has a ballast file, whose space a copy takes if there is no other.
"""

import errno
import os
import re
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol
from uuid import UUID

import structlog

from host_agent.shell.qemu.pid_files import embedded_root
from shared.images.chains import SR_MARKER, open_image
from shared.images.control import NO_SPACE_ERRORS
from shared.limits.names import is_directory_path
from shared.process.files import fsync_path, open_private, remove_durably, write_atomically
from shared.process.threads import in_sr_thread
from shared.protocol.storage import CopyVtpm, StorageConfig
from shared.protocol.vtpm import ReadVtpm, VtpmRequest, VtpmResponse
from shared.storage.sr_types import SR_TYPES, SrDriver
from shared.xenapi.errors import XenApiError

# swtpm's state file has about 10 KiB.
BYTES_MAX: Final = 1 << 20
# An incarnation uses one generation for its start, and one for each host to which it migrates.
GENERATIONS_PER_INCARNATION: Final = 1 << 16
# Its generations from this offset on are for reverts and restores after the guest has stopped.
REPLACEMENT_OFFSET: Final = GENERATIONS_PER_INCARNATION // 2
# After the store has moved, other hosts may keep using the old directory for this long.
RELOCATION_GRACE_PERIOD_S: Final = 300.0
# The subdirectory of an SR with the copies. It differs from the name of the VTPM directory, which
# may be in the same SR.
# Key of stored data: do not reword.
SR_SUBDIRECTORY: Final = "tpm"
_BALLAST_FILE: Final = ".ballast"
_FILE_NAME: Final = re.compile(r"(?P<vm>[0-9a-f-]{36})\.(?P<generation>\d+)", re.ASCII)

log = structlog.get_logger(__name__)


class VtpmStateMissingError(OSError):
    """A TPM that has had state has no copy in its location."""

    def __init__(self, storage: StorageConfig | None) -> None:
        location = f"the SR {storage.sr_uuid}" if storage else "this host's VTPM directory"
        super().__init__(
            f"the state is missing in {location}; after a failed migration, try again when its "
            "source host is live; otherwise restore the state from a snapshot or a backup, or call "
            "VTPM.destroy and VTPM.create for a new TPM, which cannot unlock encrypted disks"
        )


class VtpmStateOutdatedError(OSError):
    """The only copy of a TPM's state is from before the VM's last boot."""

    def __init__(self, vm_uuid: str) -> None:
        super().__init__(
            "the stored state is older than the VM's last boot; bring the current storage back, "
            "revert to a snapshot, or accept that newer keys are lost with "
            f"`vmpool vm-accept-older-tpm vm={vm_uuid}`"
        )


class VtpmVolumes(Protocol):
    """The copies of TPM state in one type of SR. The methods block, and raise OSError."""

    def latest(self, storage: StorageConfig, vm_uuid: str) -> tuple[int, bytes]:
        """Return the VM's highest generation and its TPM state, or (0, b"") if there is none."""
        ...

    def write(self, storage: StorageConfig, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        """Atomically store a generation and its state.

        This host may keep the volume until `release`, or until a call fails.
        """
        ...

    def release(self, vm_uuid: str) -> None:
        """Let other hosts write to the VM's volumes."""
        ...

    def remove(self, storage: StorageConfig, vm_uuid: str) -> None:
        """Delete the VM's copies, if there are any."""
        ...


class DirectoryVtpms:
    """Implements `VtpmVolumes` for SRs in directories, with files in SR_SUBDIRECTORY.

    Only the agents open these files, and never change their owner. Root squash has no effect.
    """

    def latest(self, storage: StorageConfig, vm_uuid: str) -> tuple[int, bytes]:
        """Return the VM's highest generation and its TPM state, or (0, b"") if there is none."""
        return _read_latest(self._copies(storage, vm_uuid))

    def write(self, storage: StorageConfig, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        """Atomically store a generation and its state, and delete all older generations."""
        existing, directory = self._copies(storage, vm_uuid), _subdirectory(storage)
        if not existing:
            directory.mkdir(mode=0o700, exist_ok=True)
            fsync_path(directory.parent)
        _write_copy(directory, vm_uuid, copy, existing)

    def release(self, vm_uuid: str) -> None:
        """Do nothing, because files are not claimed."""

    def remove(self, storage: StorageConfig, vm_uuid: str) -> None:
        """Delete the VM's files."""
        _remove_copies(self._copies(storage, vm_uuid))

    def _copies(self, storage: StorageConfig, vm_uuid: str) -> dict[int, Path]:
        """Return the VM's files by generation. An SR that is not mounted raises OSError."""
        directory = _subdirectory(storage)
        marker = directory.with_name(SR_MARKER)
        if not marker.exists() or read_small_file(marker).strip() != storage.sr_uuid.encode():
            raise OSError(f"the SR {storage.sr_uuid} is not mounted at {storage.location}")
        if directory.is_symlink():
            raise OSError(f"{directory} is a link, not a directory")
        try:
            return _copies(directory, str(UUID(vm_uuid)))
        except FileNotFoundError:
            if not marker.exists():
                raise
            return {}


class VtpmStore:
    """The stored TPM state of all VMs, in shared SRs and in the host's VTPM directory.

    Args:
        directory: the VTPM directory, or "" if this host has none. It is created only inside an
            SR's directory or beside `location_file`, because another parent may be an unmounted
            mount point.
        location_file: records the directory in use. If the directory has changed, the copies in the
            previous one are taken over, unless its SR was relocated.
        is_simulated: guests store no state, so that a missing copy is no error.

    Attributes:
        volumes: the implementation for each type of SR that this host can use.
    """

    def __init__(
        self, directory: str, location_file: str = "", *, is_simulated: bool = False
    ) -> None:
        self._is_simulated = is_simulated
        self._directory = Path(directory) if directory else None
        self._location_file = Path(location_file) if location_file else None
        self.is_ready = self._directory is None
        self.volumes: dict[SrDriver, VtpmVolumes] = {SrDriver.DIRECTORY: DirectoryVtpms()}
        self._previous: Path | None = None
        self._previous_until = 0.0
        self._prepare_lock = threading.Lock()

    def latest(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, has_state: bool = False
    ) -> tuple[int, bytes]:
        """Return the VM's highest generation and its TPM state, or (0, b"") if there is none.

        Raises:
            OSError: the state cannot be read, or `has_state` is set and there is no copy.
        """
        if storage is None:
            generation, contents = _read_latest(self._copies(vm_uuid))
        else:
            generation, contents = self._volumes(storage).latest(storage, vm_uuid)
        if has_state and not generation and not self._is_simulated:
            raise VtpmStateMissingError(storage)
        return generation, contents

    def current(self, read: ReadVtpm) -> tuple[int, bytes]:
        """Return the result of `latest`, without state that is older than the VM's last boot.

        Raises:
            OSError: as `latest`, or the TPM has had state, and its copy is outdated.
        """
        generation, contents = self.latest(read.vm_uuid, read.storage, has_state=read.has_state)
        if self._is_simulated or generation >= read.incarnation_min * GENERATIONS_PER_INCARNATION:
            return generation, contents
        if read.has_state:
            raise VtpmStateOutdatedError(read.vm_uuid)
        return generation, b""

    def write(
        self, vm_uuid: str, generation: int, contents: bytes, storage: StorageConfig | None = None
    ) -> None:
        """Atomically write the TPM state of a generation, and delete all older generations.

        Call `release` when this host has finished writing the VM's state.

        Raises:
            OSError: the state cannot be written.
        """
        if storage is not None:
            self._volumes(storage).write(storage, vm_uuid, (generation, contents))
            return
        assert self._directory is not None, "a host without a VTPM directory runs no TPMs"
        _write_copy(self._directory, vm_uuid, (generation, contents), self._copies(vm_uuid))

    def release(self, vm_uuid: str) -> None:
        """Deactivate the VM's volumes, if `write` has activated any."""
        for volumes in self.volumes.values():
            volumes.release(vm_uuid)

    def copy(self, copy: CopyVtpm) -> None:
        """Copy the TPM state of the source VM, if it has any, to the target VM.

        The copy replaces the target's state, unless it is empty.
        State that moves to another SR gets the generation after its own instead, so that a late or
        repeated move cannot supersede a later start.

        Raises:
            OSError: the state cannot be copied, or a move finds later state in its target.
        """
        generation, contents = self.latest(copy.target, copy.target_storage)
        source_generation, state = self.current(
            ReadVtpm(
                vm_uuid=copy.source,
                storage=copy.source_storage,
                has_state=copy.has_state,
                incarnation_min=copy.incarnation_min,
            )
        )
        if copy.source == copy.target:
            if generation > source_generation + 1 or (contents and not state):
                raise OSError("the destination SR has later TPM state of the VM")
            generation = source_generation + 1
        elif contents and not state:
            return
        else:
            generation = _replacement_generation(generation, copy.incarnation)
        if source_generation:
            self.write(copy.target, generation, state, copy.target_storage)
            self.release(copy.target)

    def remove(self, vm_uuid: str, storage: StorageConfig | None = None) -> None:
        """Delete the VM's copies in one location. Those in an SR that is not plugged remain."""
        if storage is None:
            _remove_copies(self._copies(vm_uuid))
        elif storage.type:
            self._volumes(storage).remove(storage, vm_uuid)
        else:
            log.warning("vtpm.left_in_sr", vm=vm_uuid, sr=storage.sr_uuid)

    async def handle_request(self, request: VtpmRequest) -> VtpmResponse:
        """Return a VM's TPM state to a master, after replacing it if this is a write request.

        The contents are b"" if the VM has no state yet. Missing state, an I/O error, or the lack of
        a store on this host is returned as `error`.
        """
        partition = request.storage.sr_uuid if request.storage else str(self._directory)
        return await in_sr_thread(partition, self._handle_request, request)

    def _handle_request(self, request: VtpmRequest) -> VtpmResponse:
        vm_uuid, storage = request.vm_uuid, request.storage
        if self._directory is None and storage is None:
            return VtpmResponse(error="this host has no directory for VTPM state")
        try:
            if isinstance(request, ReadVtpm):
                return VtpmResponse(contents=self.current(request)[1])
            latest, _ = self.latest(vm_uuid, storage)
            generation = _replacement_generation(latest, request.incarnation)
            self.write(vm_uuid, generation, request.contents, storage)
            self.release(vm_uuid)
            return VtpmResponse(contents=self.latest(vm_uuid, storage)[1])
        except OSError as error:
            log.warning("vtpm.unavailable", vm=request.vm_uuid, why=str(error))
            return VtpmResponse(error=str(error))

    def prepare(self) -> None:
        """Create the directory if needed, and take over newer copies from the previous one.

        The directory is recorded in the location file. A previous directory is still read for
        RELOCATION_GRACE_PERIOD_S. Nothing is done after one success, or if this host has no store.

        Raises:
            OSError: the directory is missing and its parent is not a mounted SR, or a file cannot
                be copied.
        """
        with self._prepare_lock:
            if self._directory is not None and not self.is_ready:
                self._prepare(self._directory)

    def _prepare(self, directory: Path) -> None:
        if not directory.exists():
            is_own = self._location_file and self._location_file.parent == directory.parent
            if not (is_own or (directory.parent / SR_MARKER).exists()):
                raise FileNotFoundError(
                    errno.ENOENT,
                    "the directory is missing, or its storage is not mounted",
                    str(directory),
                )
            directory.mkdir(mode=0o700, exist_ok=True)
        if self._location_file is not None:
            previous = (
                Path(self._location_file.read_text()) if self._location_file.exists() else directory
            )
            marker, last_sr = directory.with_name(SR_MARKER), self._location_file.with_suffix(".sr")
            sr_uuid = read_small_file(marker) if marker.exists() else b""
            # The former location of the same SR is outdated, and may never respond.
            is_same_sr = sr_uuid and last_sr.exists() and last_sr.read_bytes() == sr_uuid
            is_relocated = is_same_sr and previous.parent != directory.parent
            if previous != directory and not is_relocated and previous.exists():
                self._previous, self._previous_until = (
                    previous,
                    time.monotonic() + RELOCATION_GRACE_PERIOD_S,
                )
                for copy in previous.iterdir():
                    match = _FILE_NAME.fullmatch(copy.name)
                    if match and int(match["generation"]) > max(
                        _copies(directory, match["vm"]), default=0
                    ):
                        write_private_file(directory / copy.name, copy.read_bytes())
            write_private_file(self._location_file, str(directory).encode())
            write_private_file(last_sr, sr_uuid)
        self.is_ready = True

    def _volumes(self, storage: StorageConfig) -> VtpmVolumes:
        if storage.type not in SR_TYPES or storage.kind.driver not in self.volumes:
            raise OSError(f"the SR {storage.sr_uuid} is not plugged on this host")
        return self.volumes[storage.kind.driver]

    def _copies(self, vm_uuid: str) -> dict[int, Path]:
        """Return the VM's files by generation, including the previous directory's for a while.

        This calls `prepare` first, which may raise OSError. If both directories have a generation,
        the newer file is returned.
        """
        # Parse the UUID, which comes from the master, so that no path can leave the directory.
        uuid = str(UUID(vm_uuid))
        self.prepare()
        found = {} if self._directory is None else _copies(self._directory, uuid)
        if self._previous is None or time.monotonic() > self._previous_until:
            return found
        if not self._previous.exists():  # Its share has been unmounted.
            return found
        # Another host may still write to the previous directory, so the newer file wins.
        for generation, copy in _copies(self._previous, uuid).items():
            if (
                generation not in found
                or copy.stat().st_mtime_ns > found[generation].stat().st_mtime_ns
            ):
                found[generation] = copy
        return found


def _replacement_generation(latest: int, incarnation: int) -> int:
    """Return the generation for state that replaces the state of a halted VM.

    It exceeds every generation that a host of the VM's last `incarnation` may still write. Further
    replacements reuse it, because a replica can receive any number of them without a start.

    Raises:
        OSError: the VM has since started again.
    """
    first = incarnation * GENERATIONS_PER_INCARNATION
    if latest >= first + GENERATIONS_PER_INCARNATION:
        raise OSError("the TPM state belongs to a later start of the VM")
    return max(latest, first + REPLACEMENT_OFFSET)


def remove_all_copies(sr_directory: Path) -> None:
    """Delete the copies that remain in an SR that is being destroyed. Other files stay."""
    directory = sr_directory / SR_SUBDIRECTORY
    if directory.is_symlink() or not directory.is_dir():
        return
    for path in directory.iterdir():
        # An interrupted write leaves a temporary file.
        if _FILE_NAME.fullmatch(path.name.removeprefix(".").removesuffix(".new")):
            path.unlink(missing_ok=True)
    with suppress(OSError):  # The directory stays if it has other files.
        (directory / _BALLAST_FILE).unlink(missing_ok=True)
        directory.rmdir()


def _subdirectory(storage: StorageConfig) -> Path:
    if not is_directory_path(storage.location):
        raise OSError(f"the location of the SR {storage.sr_uuid} is not a valid directory")
    return Path(storage.location, SR_SUBDIRECTORY)


def _read_latest(copies: dict[int, Path]) -> tuple[int, bytes]:
    generation = max(copies, default=0)
    return generation, read_small_file(copies[generation]) if generation else b""


def read_small_file(path: Path) -> bytes:
    """Read at most BYTES_MAX of a regular file. A link or a device raises OSError."""
    try:
        with open_image(path) as file:
            return file.read(BYTES_MAX)
    except XenApiError as error:
        raise OSError(str(error)) from error


def _write_copy(
    directory: Path, vm_uuid: str, copy: tuple[int, bytes], existing: dict[int, Path]
) -> None:
    """Durably write a generation and its state, and then delete the older files in `existing`."""
    generation, contents = copy
    file, ballast = directory / f"{UUID(vm_uuid)}.{generation}", directory / _BALLAST_FILE
    try:
        write_private_file(file, contents)
    except OSError as error:
        if error.errno not in NO_SPACE_ERRORS:
            raise
        ballast.unlink(missing_ok=True)
        write_private_file(file, contents)
    for other, path in existing.items():
        if other < generation:
            path.unlink(missing_ok=True)
    _fill_ballast(ballast)


def _fill_ballast(ballast: Path) -> None:
    """Give the ballast file BYTES_MAX, or as much of that as is free."""
    with suppress(OSError):
        if ballast.exists() and ballast.stat().st_size >= BYTES_MAX:
            return
        ballast.unlink(missing_ok=True)
        with open(ballast, "xb", opener=open_private) as file:
            # NFS cannot preallocate, and a file system may compress zeros.
            file.write(os.urandom(BYTES_MAX))
        fsync_path(ballast)


def _remove_copies(copies: dict[int, Path]) -> None:
    """Delete a VM's files, and the ballast file of a directory that has no copies left."""
    for copy in copies.values():
        remove_durably(copy)
    for directory in {copy.parent for copy in copies.values()}:
        with suppress(OSError):
            if not any(map(_FILE_NAME.fullmatch, os.listdir(directory))):
                (directory / _BALLAST_FILE).unlink()


def _copies(directory: Path, vm_uuid: str) -> dict[int, Path]:
    """Return the files with the VM's TPM state in `directory`, by generation."""
    # The directory can have thousands of files, and is listed for every copy.
    names = (name for name in os.listdir(directory) if name.startswith(vm_uuid))
    matches = filter(None, map(_FILE_NAME.fullmatch, names))
    return {int(match["generation"]): directory / match.string for match in matches}


def write_private_file(path: Path, contents: bytes) -> None:
    """Write a file atomically and durably, with mode 0600.

    This is safe even if other users can write to the file's directory.
    """
    write_atomically(path, contents, mode=0o600)


def swtpm_directory(uri: str) -> Path:
    """Return the local directory in which libvirt stores its guests' TPM state."""
    root = embedded_root(uri)
    return (Path("/var/lib/libvirt") if root is None else root / "lib") / "swtpm"
