"""Runs guest_converter.py in the sandbox, and returns the overlays that it has written.

A conversion runs the guest's own programs, so everything that leaves the sandbox is untrusted. The
overlays are limited in size, and QEMU never opens them outside. They are files without a name, so a
crash leaves none behind.

See docs/design/backups.md#single-files.
"""

import asyncio
import json
import os
import shutil
import struct
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, Any, Final

from shared.images.formats.qcow2_delta import read_qcow2_delta
from shared.process.control_characters import sanitize_line
from vmpool.backup.file_restore.file_reader import SECCOMP
from vmpool.backup.file_restore.sandbox import (
    SandboxLimits,
    appliance_files,
    find_bubblewrap,
    sandbox_command,
)
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.input_file import temporary_directory
from vmpool.client.progress import Meter
from vmpool.importing import guest_converter
from vmpool.importing.snapshot_reader import SnapshotReader

# Without KVM, the SELinux labels of a large guest take hours.
CONVERSION_TIMEOUT_S: Final = 6 * 3_600.0
EXIT_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.2
# For the data in all overlays. Their tables, which record trimmed space, are counted separately.
DATA_BYTES_MAX: Final = 8 << 30
_DISK_BYTES_PER_TABLE_BYTE: Final = 4_096
FREE_BYTES_MIN: Final = 512 << 20
OUTPUT_BYTES_MAX: Final = 1 << 20
_MESSAGE_CHARACTERS_MAX: Final = 600
# virt-v2v gives its helper VM 2.5 GiB, and demands 1 GiB of free temporary space.
_LIMITS: Final = SandboxLimits(memory_bytes=6 << 30, scratch_bytes=2 << 30)
# virt-v2v fails without this list, which Debian links to from /usr/share/misc.
_USB_IDS: Final = Path("/var/lib/usbutils/usb.ids")
SCRIPT: Final = Path(guest_converter.__file__)
_PACKAGES: Final = {
    "bwrap": "bubblewrap",
    "virt-v2v-in-place": "virt-v2v",
    "nbdkit": "nbdkit",
    "qemu-nbd": "qemu-utils",
}
_FREE_SPACE: Final = "Start the guest with platform:disk_type=sata, and delete some of its files."
_UNKNOWN_SYSTEM: Final = "Install the virtio drivers inside the guest instead."
# The advice for each error of virt-v2v, by a part of its text.
_ADVICE: Final = {
    "Hibernation": "Start Windows, run `powercfg /h off`, and shut it down.",
    "for conversion on filesystem": _FREE_SPACE,
    "No space left": _FREE_SPACE,
    "unable to convert": _UNKNOWN_SYSTEM,
    "could not detect the source guest": _UNKNOWN_SYSTEM,
    "libguestfs error": _UNKNOWN_SYSTEM,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceDisk:
    """A snapshot's disk of `size` bytes. `base` is the content ID that its overlay names, or ""."""

    export: Mapping[str, Any] = field(repr=False)
    size: int
    base: str


@dataclass(slots=True)
class ConvertedGuest:
    """The qcow2 delta of each disk, and the sandbox's messages by their type."""

    overlays: list[IO[bytes]]
    messages: dict[str, list[str]] = field(default_factory=dict)

    def has_reported(self, kind: str, text: str) -> bool:
        """Return whether a message of this type contains `text`."""
        return any(text in message for message in self.messages.get(kind, ()))

    @property
    def device_types(self) -> dict[str, str]:
        """The entries of VM.platform for the devices that the guest now supports.

        virt-v2v-in-place states these only in its messages.
        """
        has_disk = self.has_reported("info", "This guest has virtio drivers")
        has_nic = has_disk and not self.has_reported("warning", "no virtio network driver")
        return {
            "disk_type": "virtio" if has_disk else "sata",
            "nic_type": "virtio" if has_nic else "e1000",
        }


def check_tools() -> None:
    """Raise an `OperationError` unless this machine has the programs for a conversion."""
    path = "/usr/bin:/usr/sbin"
    missing = [x for program, x in _PACKAGES.items() if not shutil.which(program, path=path)]
    if not any(Path("/usr/lib").glob("python3*/*-packages/guestfs.py")):
        missing.append("python3-guestfs")
    if missing:
        raise OperationError(
            f"a conversion needs more packages on this machine: run `apt install {' '.join(missing)}`"
        )
    find_bubblewrap()
    appliance_files()


@contextmanager
def converted_overlays(
    disks: Sequence[SourceDisk], request: Mapping[str, Any], *, drivers: Path | None, meter: Meter
) -> Iterator[ConvertedGuest]:
    """Convert the guest on overlays of its disks, which exist during the block.

    `request` has the keys `nics` and `static_ips` for guest_converter.py.

    Raises:
        OperationError: The guest cannot be converted, or the conversion has exceeded a limit.
    """
    files = appliance_files() | {"/guest_converter.py": SCRIPT}
    files |= {guest_converter.DRIVERS: drivers.absolute()} if drivers else {}
    files |= {str(_USB_IDS): _USB_IDS} if _USB_IDS.exists() else {}
    directory = temporary_directory()
    with ExitStack() as stack:
        with wrap_os_error(f"the overlays cannot be created in {directory} (TMPDIR)"):
            guest = ConvertedGuest(
                [stack.enter_context(TemporaryFile(dir=directory)) for _ in disks]
            )
            asyncio.run(_Sandbox(disks, guest, meter).run(request, files))
        for disk, overlay in zip(disks, guest.overlays, strict=True):
            _check_overlay(overlay, disk)
        yield guest


def _check_overlay(overlay: IO[bytes], disk: SourceDisk) -> None:
    """Refuse an overlay that would evade the host's check of its base, or forge a content ID."""
    with suppress(struct.error, ValueError):
        delta = read_qcow2_delta(lambda offset, length: os.pread(overlay.fileno(), length, offset))
        if (delta.own, delta.parent, delta.size) == ("", disk.base, disk.size):
            return
    raise OperationError("the conversion has produced an invalid overlay: do not trust this guest")


class _Sandbox:
    """One run of guest_converter.py, which fills `guest`."""

    def __init__(self, disks: Sequence[SourceDisk], guest: ConvertedGuest, meter: Meter) -> None:
        self._disks, self._guest, self._meter = disks, guest, meter
        self._readers = [SnapshotReader(disk.export) for disk in disks]
        self._fds = [overlay.fileno() for overlay in guest.overlays]
        self._bytes_max = DATA_BYTES_MAX + sum(x.size for x in disks) // _DISK_BYTES_PER_TABLE_BYTE
        self._deadline = time.monotonic() + CONVERSION_TIMEOUT_S

    async def run(self, request: Mapping[str, Any], files: dict[str, Path]) -> None:
        async with AsyncExitStack() as stack:
            private, disks = stack.enter_context(TemporaryDirectory(prefix="vmpool-convert-")), []
            for fd, reader, disk in zip(self._fds, self._readers, self._disks, strict=True):
                files[f"/disks/{fd}"] = socket = Path(private, str(fd))
                await stack.enter_async_context(reader.listening(socket))
                for target in (socket, fd):  # No other user can reach either.
                    os.chmod(target, 0o666)  # noqa: S103
                disks.append({"fd": fd, "socket": f"/disks/{fd}", "base": disk.base})
            argument = json.dumps({**request, "disks": disks, "seccomp": SECCOMP})
            # A write beyond the limit succeeds, so that `_check_limits` notices it.
            limit = ("prlimit", f"--fsize={self._bytes_max + FREE_BYTES_MIN}", "--")
            script = (*limit, "/usr/bin/python3", "-I", "/guest_converter.py", argument)
            await self._execute(sandbox_command(script, files, _LIMITS))

    async def _execute(self, argv: list[str]) -> None:
        process = await asyncio.create_subprocess_exec(
            *argv,
            stdin=DEVNULL,
            stdout=PIPE,
            stderr=STDOUT,
            pass_fds=self._fds,
            start_new_session=True,
        )
        assert process.stdout is not None
        try:
            # bubblewrap also has the pipe, so it ends with the sandbox.
            await self._read_output(process.stdout)
        except BaseException:
            with suppress(ProcessLookupError):
                process.kill()
            raise
        finally:
            async with asyncio.timeout(EXIT_TIMEOUT_S):
                await process.communicate()
        self._check_limits()
        messages = self._guest.messages
        if process.returncode or guest_converter.CONVERTED not in messages:
            reason = (messages.get("error") or messages.get("") or ["the sandbox was killed"])[-1]
            advice = next((x for text, x in _ADVICE.items() if text in reason), "")
            raise OperationError(f"{reason.rstrip('.')}. {advice}".strip())

    async def _read_output(self, output: asyncio.StreamReader) -> None:
        rest, total = b"", 0
        while not output.at_eof():
            self._check_limits()
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    data = await output.read(OUTPUT_BYTES_MAX)
                if (total := total + len(data)) > OUTPUT_BYTES_MAX:
                    raise OperationError("the conversion prints too much: do not trust this guest")
                *lines, rest = (rest + data).split(b"\n")
                for line in filter(None, lines):
                    self._record(line.decode(errors="replace"))

    def _record(self, line: str) -> None:
        """Store a message. A line that is not JSON gets the type ""."""
        try:
            parsed = json.loads(line)
            kind, text = str(parsed["type"]), str(parsed["message"])
        except ValueError, LookupError, TypeError, RecursionError:
            kind, text = "", line
        text = " ".join(text.encode(errors="replace").decode().split())
        text = sanitize_line(text[:_MESSAGE_CHARACTERS_MAX])
        self._guest.messages.setdefault(kind, []).append(text)
        if kind == "message":
            self._meter(0.0, text)

    def _check_limits(self) -> None:
        for reader in self._readers:
            reader.check()
        if shutil.disk_usage(directory := temporary_directory()).free < FREE_BYTES_MIN:
            raise OperationError(f"{directory} is nearly full: set TMPDIR to another directory")
        used = sum(max(x.st_size, 512 * x.st_blocks) for x in map(os.fstat, self._fds))
        if used > self._bytes_max or time.monotonic() > self._deadline:
            raise OperationError(
                f"the conversion exceeds its limits of {DATA_BYTES_MAX >> 30} GiB and "
                f"{CONVERSION_TIMEOUT_S / 3_600:.0f} hours: install the virtio drivers inside the guest"
            )
