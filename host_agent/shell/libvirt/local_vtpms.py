"""Synchronizes the TPM state of this host's guests with the VTPM store.

Problem: libvirt runs one swtpm per guest, which stores its state in a local directory. The VM must
be able to start on another host with that state.

Mechanism: before a start, the state is loaded from the VTPM store (qemu/vtpm_store.py). While the
guest runs, each change is copied to the store as soon as swtpm has written it. The guest does not
wait for that copy. A final copy is made before the guest's stop is reported, and the local state is
then deleted. A migration transfers the state together with the guest's memory. While the state
moves to another SR with the guest's disks, each copy is written to both locations, so that the pool
can choose either one after a failure (docs/design/guests.md#tpm-state).

Safety: every start and every arrival on a host begins a new generation, and only the copy of the
highest generation is valid. A host that finds a higher generation in the store discards its own
state, so it cannot overwrite newer state.

If the pool's shared `storage_directory` changes, each agent transfers the copies, leaves the old
ones, and watches them while other hosts may write there.
"""

import asyncio
import errno
import hashlib
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar
from uuid import UUID

import anyio
import msgspec
import structlog
from msgspec.structs import replace

from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.qemu.pid_files import embedded_root
from host_agent.shell.qemu.rename_watch import RenameWatch
from host_agent.shell.qemu.vtpm_store import (
    GENERATIONS_PER_INCARNATION,
    REPLACEMENT_OFFSET,
    VtpmStore,
    read_small_file,
    swtpm_directory,
    write_private_file,
)
from shared.process.files import fsync_path
from shared.process.threads import PartitionedThreads
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.guest_limits import RateLimit
from shared.protocol.storage import StorageConfig
from shared.protocol.vtpm import ReadVtpm

SYNC_INTERVAL_S: Final = 1.0
# The copies of one VM. The enrollment of a key takes several changes in quick succession.
COPY_RATE: Final = RateLimit(burst=20, interval_s=1.0)
# How long the report of a guest's stop or arrival waits for a copy if storage does not respond.
FINAL_COPY_TIMEOUT_S: Final = 10.0
# The names that libvirt and swtpm use inside the VM's directory.
_STATE_DIRECTORY: Final = "tpm2"
_STATE_FILE: Final = "tpm2-00.permall"
# A file in the VM's directory, which exists while the guest is on this host. See `_Marker`.
_MARKER_FILE: Final = "vmpool-turn"
# Commented lines match too, because they show the distribution's default.
_OWNER: Final = re.compile(r'^\s*(#?)\s*swtpm_(user|group)\s*=\s*"([^"]+)"', re.MULTILINE)
_OWNER_DEFAULT: Final = "tss"

T = TypeVar("T")

log = structlog.get_logger(__name__)

# A user and a group, by name or number.
Owner = tuple[str | int, str | int]


class _Marker(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of a marker file.

    Attributes:
        generation: the generation of the copies, or 0 if none is assigned yet.
        storage: the SR that holds the copies, or None for the VTPM directory.
        target: the SR to which the copies are moving, if any.
    """

    incarnation: int
    generation: int
    storage: StorageConfig | None = None
    target: StorageConfig | None = None


class LocalVtpms:
    """The TPM state in libvirt's local directory, and its copies in the VTPM store.

    The synchronous methods that access the store block. Call them through `run_in_thread`.

    Args:
        directory: libvirt's swtpm directory.
        owner: returns the user and group that must own swtpm's files.
        is_shared: all hosts use the same VTPM directory.
    """

    def __init__(
        self,
        directory: Path,
        store: VtpmStore,
        owner: Callable[[], Owner],
        *,
        is_shared: bool = False,
        cleanups: Cleanups | None = None,
    ) -> None:
        self._directory = directory
        self._is_shared = is_shared
        self.store = store
        self._owner = owner
        # The digest of the last copied state, by VM.
        self._copied_versions: dict[str, bytes] = {}
        self._cleanups = cleanups or Cleanups()
        self._store_problem = ""
        # The VMs whose last attempt has failed or has not finished.
        self._unsaved: set[str] = set()
        self._stopped: set[str] = set()
        # One thread per VM, because a copy hangs while storage does not respond.
        self._threads = PartitionedThreads(1, "vtpms")

    async def run(self) -> None:
        """Copy each change of TPM state to the store, until cancelled.

        Every SYNC_INTERVAL_S, the loop also looks for new guests and for changes that inotify has
        not reported, prepares the store until it is ready, and retries what has failed, such as the
        final copy and deletion for a stopped guest. A copy that keeps failing raises an alert.
        """
        watch = RenameWatch(lambda vm: self._state_path(vm).parent, self._save_if_idle, COPY_RATE)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch.run)
            while True:
                if not self.store.is_ready and not self._threads.is_busy(""):
                    with anyio.move_on_after(SYNC_INTERVAL_S):
                        await self._prepare_store()
                tracked, changed = await asyncio.to_thread(self._scan)
                for vm_uuid in tracked:
                    watch.add(vm_uuid)
                for vm_uuid in self._unsaved.union(changed):
                    watch.request(vm_uuid)
                await anyio.sleep(SYNC_INTERVAL_S)

    async def _save_if_idle(self, vm_uuid: str) -> None:
        """Call `_save`, or leave that to the next scan if the VM's thread is busy.

        The removal of a stopped guest's state must not wait behind a step that starts a new guest.
        """
        if not self._threads.is_busy(vm_uuid):
            await self._save(vm_uuid)

    def is_tracked(self, vm_uuid: str) -> bool:
        """Return whether this host still tracks local TPM state for the VM."""
        return self._marker_path(vm_uuid).exists()

    async def on_guest_stopped(self, vm_uuid: str) -> None:
        """Make the final copy for a guest that has stopped or left, and delete its local state.

        The call waits for at most FINAL_COPY_TIMEOUT_S. `run` retries a copy that has failed.
        """
        if not (self._directory / vm_uuid).exists():
            return
        self._stopped.add(vm_uuid)
        await self._save_promptly(vm_uuid)

    async def on_guest_migrated(
        self, vm_uuid: str, incarnation: int, storage: StorageConfig | None
    ) -> None:
        """Call `on_guest_arrived`, and make the first copy if the store is local to this host.

        The source deletes its local store's copy as soon as the arrival is reported.
        """
        await self.run_in_thread(self.on_guest_arrived, vm_uuid, incarnation, storage)
        if storage is None and not self._is_shared and self.is_tracked(vm_uuid):
            await self._save_promptly(vm_uuid)

    async def _save_promptly(self, vm_uuid: str) -> None:
        try:
            async with asyncio.timeout(FINAL_COPY_TIMEOUT_S):
                await self._save(vm_uuid)
        except TimeoutError:
            log.warning("vtpm.copy_timed_out", vm=vm_uuid)

    async def _save(self, vm_uuid: str) -> None:
        """Make one attempt to copy a VM's state, and delete it locally if its guest has stopped."""
        step = self.copy_and_remove if vm_uuid in self._stopped else self.copy
        self._unsaved.add(vm_uuid)
        with self._cleanups.attempt(Cleanup(kind=CleanupKind.SAVE_VTPM, vm_uuid=vm_uuid)):
            await self.run_in_thread(step, vm_uuid)
            self._unsaved.discard(vm_uuid)

    async def _prepare_store(self) -> None:
        try:
            await self._threads.run("", self.store.prepare)
        except OSError as error:
            if str(error) != self._store_problem:
                log.warning("vtpm.store_not_ready", why=str(error))
            self._store_problem = str(error)

    async def run_in_thread(self, step: Callable[..., T], vm_uuid: str, *arguments: Any) -> T:
        """Run `step(vm_uuid, *arguments)` in a thread, after the VM's earlier steps."""
        return await self._threads.run(vm_uuid, step, vm_uuid, *arguments)

    def prepare_start(
        self,
        vm_uuid: str,
        incarnation: int,
        storage: StorageConfig | None = None,
        *,
        has_state: bool = False,
        incarnation_min: int = 0,
    ) -> None:
        """Copy the VM's latest TPM state from the store to swtpm's directory, before a start.

        Leftover local state is first copied to the store and deleted. The state is also stored
        under a new generation number that derives from `incarnation`. It therefore supersedes late
        copies from earlier incarnations.

        Raises:
            OSError: the state cannot be read or written, or the VM has since started elsewhere.
                With `has_state`, so is state that is missing, or from before `incarnation_min`.
        """
        self.copy_and_remove(vm_uuid)
        generation = incarnation * GENERATIONS_PER_INCARNATION
        latest, contents = self.store.current(
            ReadVtpm(
                vm_uuid=vm_uuid,
                storage=storage,
                has_state=has_state,
                incarnation_min=incarnation_min,
            )
        )
        if latest > generation:
            raise FileExistsError(
                errno.EEXIST, "the TPM state belongs to a later start of the VM", vm_uuid
            )
        # libvirt creates a new TPM only if it finds no state.
        if contents:
            self._write(self._state_path(vm_uuid), contents)
        self.store.write(vm_uuid, generation, contents, storage)
        self._begin_generation(vm_uuid, _Marker(incarnation, generation, storage))

    def store_foreign_state(
        self, vm_uuid: str, incarnation: int, storage: StorageConfig | None, *, is_running: bool
    ) -> None:
        """Copy the TPM state of a domain that is about to be adopted to the store.

        The state is not tracked yet, so it stays in place if the adoption fails. If the domain has
        no local state, an earlier attempt may have moved it to the store, where it remains valid.

        Raises:
            OSError: the state cannot be copied, or the domain is running and has none.
        """
        if self.is_tracked(vm_uuid):
            # The domain had a VM before. A newer generation would make `copy` delete its state.
            return
        file = self._state_path(vm_uuid)
        is_local = is_running or file.exists()
        contents = _read_durably(file) if is_local else self.store.latest(vm_uuid, storage)[1]
        self.store.write(vm_uuid, incarnation * GENERATIONS_PER_INCARNATION, contents, storage)

    def discard_foreign_state(self, vm_uuid: str, storage: StorageConfig | None) -> None:
        """Undo `store_foreign_state` after a failed adoption, if the domain has its own state.

        Raises:
            OSError: the copy cannot be deleted.
        """
        if self._state_path(vm_uuid).exists() and not self.is_tracked(vm_uuid):
            self.store.remove(vm_uuid, storage)

    def store_arrived(self, vm_uuid: str, incarnation: int, storage: StorageConfig | None) -> None:
        """Call `on_guest_arrived` for a guest that has not resumed yet, and store its state.

        Raises:
            OSError: the state is not in the store afterwards.
        """
        self.on_guest_arrived(vm_uuid, incarnation, storage)
        self.copy(vm_uuid)
        read = ReadVtpm(vm_uuid=vm_uuid, storage=storage, incarnation_min=incarnation)
        if not self.store.current(read)[1]:
            raise OSError("swtpm has not written the state of the migrated guest")

    def on_guest_arrived(
        self, vm_uuid: str, incarnation: int, storage: StorageConfig | None = None
    ) -> None:
        """Start copying the TPM state of a migrated, resumed or adopted guest, if it has a TPM."""
        if self._state_path(vm_uuid).parent.exists():
            self._begin_generation(vm_uuid, _Marker(incarnation, 0, storage))

    def copy(self, vm_uuid: str) -> None:
        """Copy a guest's TPM state to the store, if it is tracked and has changed.

        If the store has a newer generation, the local state is deleted instead. The first copy
        after the guest's arrival begins a new generation.

        Raises:
            OSError: the state cannot be copied.
        """
        file, marker = self._state_path(vm_uuid), self._read_marker(vm_uuid)
        if marker is None or not file.exists():
            return
        if self._is_copied(vm_uuid):
            return
        incarnation, generation, storage = marker.incarnation, marker.generation, marker.storage
        latest, _ = self.store.latest(vm_uuid, storage)
        if latest > (
            generation or incarnation * GENERATIONS_PER_INCARNATION + REPLACEMENT_OFFSET - 1
        ):
            # The VM has since run on another host, or its state was replaced.
            self._remove(vm_uuid)
            return
        if not generation:
            generation = max(latest + 1, incarnation * GENERATIONS_PER_INCARNATION)
            self._write_marker(vm_uuid, replace(marker, generation=generation))
        contents = _read_durably(file)
        # A power failure can leave an empty file, because swtpm does not flush its state.
        if contents:
            self.store.write(vm_uuid, generation, contents, storage)
            if marker.target and self.store.latest(vm_uuid, marker.target)[0] <= generation:
                self.store.write(vm_uuid, generation, contents, marker.target)
        self._copied_versions[vm_uuid] = _version_of(contents)

    def begin_move(self, vm_uuid: str, target: StorageConfig) -> None:
        """Copy a guest's TPM state to the SR `target` too, now and after each change.

        This ends when the guest arrives on a host or stops, or with `discard_copy`.

        Raises:
            OSError: the state cannot be copied.
        """
        self.copy(vm_uuid)
        if (marker := self._read_marker(vm_uuid)) is None:
            raise OSError("this host has no TPM state of the VM")
        if self.store.latest(vm_uuid, target)[0] > marker.generation:
            raise OSError(f"the SR {target.sr_uuid} has later TPM state of the VM")
        self._begin_generation(vm_uuid, replace(marker, target=target))
        self.copy(vm_uuid)

    def discard_copy(self, vm_uuid: str, storage: StorageConfig | None) -> None:
        """Delete the copies in the location that the state has left, or has failed to reach.

        Raises:
            OSError: a copy cannot be deleted.
        """
        if storage is None and self._is_shared:
            return  # The directory has become shared since the move, and may hold the valid state.
        marker = self._read_marker(vm_uuid)
        if marker is not None and marker.target is not None:
            kept = [x for x in (marker.storage, marker.target) if _uuid(x) != _uuid(storage)]
            self._write_marker(vm_uuid, replace(marker, storage=kept[0], target=None))
        elif marker is not None and _uuid(marker.storage) == _uuid(storage):
            # The guest has left, and a late final copy must not recreate the state.
            self._remove(vm_uuid)
        self.store.remove(vm_uuid, storage)

    def copy_and_remove(self, vm_uuid: str) -> None:
        """Copy any local TPM state of a VM that no longer runs here to the store, and delete it.

        Raises:
            OSError: the state cannot be copied. It is not deleted.
        """
        self.copy(vm_uuid)
        self._remove(vm_uuid)

    def _scan(self) -> tuple[list[str], list[str]]:
        """Return the tracked VMs, and those of them whose state may differ from its last copy.

        One pass over local files spares the event loop a thread call for each idle TPM.
        """
        tracked = [marker.parent.name for marker in self._directory.glob(f"*/{_MARKER_FILE}")]
        return tracked, [vm_uuid for vm_uuid in tracked if not self._is_copied(vm_uuid)]

    def _is_copied(self, vm_uuid: str) -> bool:
        try:
            contents = read_small_file(self._state_path(vm_uuid))
        except OSError:
            return False  # The copy reports the error.
        return _version_of(contents) == self._copied_versions.get(vm_uuid)

    def _remove(self, vm_uuid: str) -> None:
        with suppress(FileNotFoundError):
            shutil.rmtree(self._directory / str(UUID(vm_uuid)))
        self._copied_versions.pop(vm_uuid, None)
        self._stopped.discard(vm_uuid)
        self.store.release(vm_uuid)

    def _begin_generation(self, vm_uuid: str, marker: _Marker) -> None:
        self._copied_versions.pop(vm_uuid, None)
        self._stopped.discard(vm_uuid)
        self._write_marker(vm_uuid, marker)

    def _write_marker(self, vm_uuid: str, marker: _Marker) -> None:
        path = self._marker_path(vm_uuid)
        path.parent.mkdir(mode=0o711, parents=True, exist_ok=True)
        write_private_file(path, msgspec.json.encode(marker))

    def _read_marker(self, vm_uuid: str) -> _Marker | None:
        try:
            return msgspec.json.decode(self._marker_path(vm_uuid).read_bytes(), type=_Marker)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError as error:
            raise OSError(f"{self._marker_path(vm_uuid)} is damaged: {error}") from error

    def _state_path(self, vm_uuid: str) -> Path:
        # Parse the UUID, which comes from the master, so that the path cannot leave the directory.
        return self._directory / str(UUID(vm_uuid)) / _STATE_DIRECTORY / _STATE_FILE

    def _marker_path(self, vm_uuid: str) -> Path:
        return self._directory / str(UUID(vm_uuid)) / _MARKER_FILE

    def _write(self, state_file: Path, contents: bytes) -> None:
        state_file.parent.parent.mkdir(mode=0o711, parents=True, exist_ok=True)
        state_file.parent.mkdir(mode=0o700)
        write_private_file(state_file, contents)
        try:
            for path in (state_file.parent, state_file):
                shutil.chown(path, *self._owner())
        except LookupError as error:
            raise OSError(
                f"swtpm_user or swtpm_group in libvirt's qemu.conf does not exist: {error}"
            ) from error

    def discard(self, vm_uuid: str, storage: StorageConfig | None = None) -> None:
        """Delete the VM's TPM state, both locally and in the store.

        Raises:
            OSError: a copy cannot be deleted.
        """
        self._remove(vm_uuid)
        self.store.remove(vm_uuid, storage)


def _version_of(contents: bytes) -> bytes:
    # The file's status is no substitute: swtpm can reuse an inode within one tick of the clock.
    return hashlib.sha256(contents).digest()


def _uuid(storage: StorageConfig | None) -> str:
    return storage.sr_uuid if storage else ""


def _read_durably(file: Path) -> bytes:
    """Return a state file's content, after flushing it.

    Otherwise a power failure could leave older state here than in the store, which this host would
    then copy over the newer state. A compromised swtpm could replace the file with a link, which is
    therefore not followed.
    """
    contents = read_small_file(file)
    fsync_path(file)
    fsync_path(file.parent)
    return contents


def create_local_vtpms(settings: LibvirtSettings, cleanups: Cleanups) -> LocalVtpms:
    """Create the `LocalVtpms` for the libvirt instance in `settings`."""
    uri = settings.uri
    return LocalVtpms(
        swtpm_directory(uri),
        VtpmStore(settings.vtpm_directory, settings.vtpm_location_file),
        lambda: swtpm_owner(uri),
        is_shared=settings.shares_vtpms,
        cleanups=cleanups,
    )


def swtpm_owner(uri: str) -> Owner:
    """Return the user and group under which this host's libvirt runs swtpm.

    They are read from qemu.conf, where a commented line shows the distribution's default. The
    fallback is "tss".
    """
    root = embedded_root(uri)
    settings = (Path("/etc/libvirt") if root is None else root / "etc") / "qemu.conf"
    lines = _OWNER.findall(settings.read_text() if settings.exists() else "")
    found = {kind: name for _, kind, name in sorted(lines, key=lambda line: not line[0])}
    user, group = (_parse_owner(found.get(kind, _OWNER_DEFAULT)) for kind in ("user", "group"))
    return user, group


def _parse_owner(name: str) -> str | int:
    # In libvirt's configuration, a leading plus sign marks a numeric ID.
    return int(name) if name.startswith("+") else name
