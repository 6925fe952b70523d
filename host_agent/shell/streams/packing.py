"""A helper process that packs a VM as an XVA archive, and writes it to standard output.

It runs as `python -m host_agent.shell.streams.packing`. The agent starts one process for each
client, and splices the output to the connection. Packing inside the agent would hold the GIL, and
delay the event loop and all commands to guests.

During an update, the agent can be older than this process (docs/design/installation.md#updates).
The names of the pickled classes and of their attributes are therefore a transmitted format.
"""

import os
import pickle
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from host_agent.shell.streams.stream import ExportStream, Stream
from shared.images.formats.raw import RawLayout
from shared.process.programs import die_with_parent
from shared.xenapi.compression import create_compressor
from shared.xenapi.errors import XenApiError
from shared.xenapi.xva import END, INDEX, PIECE_BYTES, piece_framing, piece_numbers, tar_file

_PROGRESS_BYTES: Final = 8
# This gives a third of the CPU share of any other session, so that exports still make progress when
# guests use all CPUs.
_SESSION_NICENESS: Final = 5


@dataclass(frozen=True, slots=True)
class PackingJob:
    """The input of the packing process, which the agent sends to it as a pickle.

    Attributes:
        index: The VM's description (ova.xml), or empty to pack only disks.
        disks: The export of each disk, by its directory name in the archive.
        compression: The compression that the client has requested, or "".
        is_chunked: Whether to use HTTP's chunked transfer encoding.
        progress: The descriptor of a file in which the process stores the number of packed bytes.
    """

    index: bytes
    disks: dict[str, ExportStream]
    compression: str
    is_chunked: bool
    progress: int

    def write(self, output: BinaryIO) -> None:
        """Write the archive to `output`, except for its trailer.

        The number of packed bytes is stored in the `progress` file after each piece.

        The archive has the index, if there is one, and then each disk in pieces, without its holes.
        The output is compressed and chunked as the job specifies.

        Raises:
            OSError: A disk cannot be read, or the reader has closed the output.
        """
        packer = create_compressor(self.compression) if self.compression else None

        def write(*parts: bytes | memoryview) -> None:
            self._write(output, parts if packer is None else [packer.compress(x) for x in parts])

        if self.index:
            write(tar_file(INDEX, self.index))
        before = 0
        for directory, export in self.disks.items():
            layout = export.layout
            assert isinstance(layout, RawLayout), "an XVA has raw disks"
            last = (layout.size - 1) // PIECE_BYTES
            offsets = (x * PIECE_BYTES for x in piece_numbers(layout.size, layout.hole))
            for offset, data in export.pieces(Stream(), offsets):
                number = offset // PIECE_BYTES
                framing = piece_framing(directory, number, data, is_last=number == last)
                if framing is not None:
                    write(framing[0], data, framing[1])
                done = before + offset + len(data)
                os.pwrite(self.progress, done.to_bytes(_PROGRESS_BYTES, "big"), 0)
            before += layout.size
        if packer is not None:
            self._write(output, [packer.flush()])
        output.flush()

    def trailer(self) -> bytes:
        """Return the archive's trailer, followed by the last HTTP chunk if `is_chunked`.

        With `compression`, the trailer is a separate compressed stream.
        """
        end = END
        if self.compression:
            packer = create_compressor(self.compression)
            end = packer.compress(END) + packer.flush()
        return b"%x\r\n%b\r\n0\r\n\r\n" % (len(end), end) if self.is_chunked else end

    @property
    def packed_bytes(self) -> int:
        """The number of bytes of the disks that have been packed so far, including holes."""
        return int.from_bytes(os.pread(self.progress, _PROGRESS_BYTES, 0), "big")

    def _write(self, output: BinaryIO, parts: Sequence[bytes | memoryview]) -> None:
        length = sum(map(len, parts))
        if length and self.is_chunked:
            parts = [b"%x\r\n" % length, *parts, b"\r\n"]
        for part in parts:
            output.write(part)


def _lower_priority() -> None:
    """Restrict this process to half of the CPUs, and lower its priority on those.

    Packing uses all the CPU time that it gets. Without the restriction, a process that wakes up
    briefly, as the agent does for each step of a command, could have to wait on every CPU. The
    process also becomes the leader of a new session.
    """
    cpus = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cpus[len(cpus) // 2 :])
    # The kernel divides CPU time among sessions first (autogroups), and only then among the
    # processes of each session by their niceness.
    os.setsid()
    with suppress(OSError):  # The kernel may not support autogroups.
        Path("/proc/self/autogroup").write_text(str(_SESSION_NICENESS))


if __name__ == "__main__":
    die_with_parent()
    _lower_priority()
    job: PackingJob = pickle.load(sys.stdin.buffer)  # noqa: S301 - the agent wrote it
    try:
        job.write(sys.stdout.buffer)
    except (OSError, XenApiError) as error:
        sys.exit(str(error))
