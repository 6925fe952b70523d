"""The VTPM store: a directory with the TPM state of VMs, from which hosts start them.

Problem: a VM needs its latest TPM state on whichever host it starts. A host that has lost the VM
without knowing it must not overwrite that state.

Mechanism: each copy is one file in swtpm's format, named `<VM UUID>.<generation>`. A host that
begins to run the VM's TPM takes a higher generation than all existing ones.

Safety: only the copy with the highest generation is read, so the writes of a stale host have no
effect. The state unlocks the guest's encrypted disks. It is therefore sent only to a master that
requests it, and never in a report.

The state of a VM on a shared LUN is in a volume of that SR instead, with the same generations. The
methods select it by their argument `sr_uuid`.
"""

import errno
import re
import threading
import time
from pathlib import Path
from typing import Final, Protocol
from uuid import UUID

import structlog

from host_agent.shell.images.chains import SR_MARKER, open_image
from host_agent.shell.qemu.pid_files import embedded_root
from shared.process.files import write_atomically
from shared.process.threads import in_sr_thread
from shared.protocol.vtpm import CopyVtpm, ReadVtpm, VtpmRequest, VtpmResponse
from shared.xenapi.errors import XenApiError

# swtpm's state file has about 10 KiB.
BYTES_MAX: Final = 1 << 20
# After the store has moved, other hosts may keep using the old directory for this long.
RELOCATION_GRACE_PERIOD_S: Final = 300.0
_FILE_NAME: Final = re.compile(r"(?P<vm>[0-9a-f-]{36})\.(?P<generation>\d+)", re.ASCII)

log = structlog.get_logger(__name__)


class VtpmVolumes(Protocol):
    """The copies of TPM state in SRs on shared LUNs. The methods block, and raise OSError."""

    def latest(self, sr_uuid: str, vm_uuid: str) -> tuple[int, bytes]:
        """Return the VM's highest generation and its TPM state, or (0, b"") if there is none."""
        ...

    def write(self, sr_uuid: str, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        """Atomically store a generation and its state.

        This host keeps the volume until `release`, or until a call fails.
        """
        ...

    def release(self, vm_uuid: str) -> None:
        """Let other hosts write to the VM's volume."""
        ...

    def remove(self, sr_uuid: str, vm_uuid: str) -> None:
        """Delete the VM's volume, if it exists."""
        ...


class VtpmStore:
    """The stored TPM state of all VMs, with one file per VM and generation.

    Args:
        directory: the store's directory, or "" if this host has none. It is created only inside an
            SR's directory, because another parent may be an unmounted mount point.
        location_file: records the directory in use. If the directory has changed, the copies in the
            previous one are taken over.

    Attributes:
        volumes: the copies on shared LUNs, or None if this host cannot use such SRs.
    """

    volumes: VtpmVolumes | None = None

    def __init__(self, directory: str, location_file: str = "") -> None:
        self._directory = Path(directory) if directory else None
        self._location_file = Path(location_file) if location_file else None
        self.is_ready = self._directory is None
        self._previous: Path | None = None
        self._previous_until = 0.0
        self._prepare_lock = threading.Lock()

    def latest(self, vm_uuid: str, sr_uuid: str = "") -> tuple[int, bytes]:
        """Return the VM's highest generation and its TPM state, or (0, b"") if there is none.

        Raises:
            OSError: the state cannot be read.
        """
        if sr_uuid:
            return self._volumes().latest(sr_uuid, vm_uuid)
        copies = self._copies(vm_uuid)
        generation = max(copies, default=0)
        if not generation:
            return 0, b""
        try:
            with open_image(copies[generation]) as file:
                return generation, file.read(BYTES_MAX)
        except XenApiError as error:
            raise OSError(str(error)) from error

    def write(self, vm_uuid: str, generation: int, contents: bytes, sr_uuid: str = "") -> None:
        """Atomically write the TPM state of a generation, and delete all older generations.

        Call `release` when this host has finished writing the VM's state.

        Raises:
            OSError: the state cannot be written.
        """
        if sr_uuid:
            self._volumes().write(sr_uuid, vm_uuid, (generation, contents))
            return
        existing = self._copies(vm_uuid)
        write_private_file(self._copy_path(vm_uuid, generation), contents)
        for other, copy in existing.items():
            if other < generation:
                copy.unlink(missing_ok=True)

    def release(self, vm_uuid: str) -> None:
        """Deactivate the VM's volume, if `write` has activated one."""
        if self.volumes is not None:
            self.volumes.release(vm_uuid)

    def copy(self, copy: CopyVtpm) -> None:
        """Copy the TPM state of the source VM, if it has any, to the target VM.

        The copy replaces the target's state as a new generation, unless the two are already equal.
        """
        generation, contents = self.latest(copy.target, copy.target_sr)
        if (state := self.latest(copy.source, copy.source_sr)[1]) and state != contents:
            self.write(copy.target, generation + 1, state, copy.target_sr)
            self.release(copy.target)

    def remove(self, vm_uuid: str, sr_uuid: str = "") -> None:
        """Delete all copies of the VM's TPM state."""
        if sr_uuid:
            self._volumes().remove(sr_uuid, vm_uuid)
            return
        for copy in self._copies(vm_uuid).values():
            copy.unlink(missing_ok=True)

    async def handle_request(self, request: VtpmRequest) -> VtpmResponse:
        """Return a VM's TPM state to a master, after replacing it if this is a write request.

        A write creates a new generation. The contents are b"" if the VM has no state. An I/O error,
        or the lack of a store on this host, is returned as `error`.
        """
        return await in_sr_thread(
            request.sr_uuid or str(self._directory), self._handle_request, request
        )

    def _handle_request(self, request: VtpmRequest) -> VtpmResponse:
        vm_uuid, sr_uuid = request.vm_uuid, request.sr_uuid
        if self._directory is None and not sr_uuid:
            return VtpmResponse(error="this host has no directory for VTPM state")
        try:
            if not isinstance(request, ReadVtpm):
                self.write(vm_uuid, self.latest(vm_uuid, sr_uuid)[0] + 1, request.contents, sr_uuid)
                self.release(vm_uuid)
            return VtpmResponse(contents=self.latest(vm_uuid, sr_uuid)[1])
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
            if not (directory.parent / SR_MARKER).exists():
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
            if previous != directory and previous.exists():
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
        self.is_ready = True

    def _volumes(self) -> VtpmVolumes:
        if self.volumes is None:
            raise OSError("this host cannot use SRs on shared LUNs")
        return self.volumes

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
        # Another host may still write to the previous directory, so the newer file wins.
        for generation, copy in _copies(self._previous, uuid).items():
            if (
                generation not in found
                or copy.stat().st_mtime_ns > found[generation].stat().st_mtime_ns
            ):
                found[generation] = copy
        return found

    def _copy_path(self, vm_uuid: str, generation: int) -> Path:
        assert self._directory is not None, "a host without a VTPM directory runs no TPMs"
        return self._directory / f"{UUID(vm_uuid)}.{generation}"


def _copies(directory: Path, vm_uuid: str) -> dict[int, Path]:
    """Return the files with the VM's TPM state in `directory`, by generation."""
    found = ((_FILE_NAME.fullmatch(path.name), path) for path in directory.iterdir())
    return {
        int(match["generation"]): path for match, path in found if match and match["vm"] == vm_uuid
    }


def write_private_file(path: Path, contents: bytes) -> None:
    """Write a file atomically and durably, with mode 0600.

    This is safe even if other users can write to the file's directory.
    """
    write_atomically(path, contents, mode=0o600)


def swtpm_directory(uri: str) -> Path:
    """Return the local directory in which libvirt stores its guests' TPM state."""
    root = embedded_root(uri)
    return (Path("/var/lib/libvirt") if root is None else root / "lib") / "swtpm"
