"""The expected content of a VM's disk.

Two writers change a disk. The test writes random data while the VM is halted, and records it.
The guest (deploy/lab/guest.c) writes a counter to sector 0 and to the first sector of one other
64 KiB block at each tick. The counter in sector 0 therefore determines all other counters of
that boot, so a lost guest write is detected without observing the guest.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from uuid import UUID, uuid4

from shared.images.formats.blocks import Blocks
from shared.images.formats.vhd import VhdLayout

SECTOR: Final = 512
BLOCK: Final = 64 << 10
# The counters in this first part of a disk are checked. The test writes only after it.
GUEST_AREA: Final = 2 << 20
GUEST_ARGUMENTS: Final = "vmpool.mark=tick vmpool.spread=1 vmpool.tick_ms=100"
# At tick T the guest writes to block T * STRIDE % SPREAD.
_STRIDE: Final = 7
_SPREAD: Final = 1024
_COUNTER: Final = re.compile(rb"tick (\d+)\n\0+")


@dataclass(frozen=True, slots=True)
class ExpectedDisk:
    """The bytes that the test has written. The first sector of each block belongs to the guest."""

    data: bytes

    def after_write(self, offset: int, data: bytes) -> ExpectedDisk:
        """Return the disk after a write."""
        return ExpectedDisk(self.data[:offset] + data + self.data[offset + len(data) :])

    def delta(self, offsets: Iterable[int]) -> bytes:
        """Return a differencing VHD that contains the blocks at these offsets."""
        blocks = Blocks(len(self.data))
        for offset in offsets:
            blocks.add(offset, BLOCK)
        layout = VhdLayout(blocks, own=str(uuid4()), parent=str(UUID(int=0)), is_compact=True)
        return b"".join(
            part
            if isinstance(part, bytes)
            else self.data[part[0] :][: part.length].ljust(part.length, b"\0")
            for part in layout.parts(0, layout.size)
        )

    def after_resize(self, size: int) -> ExpectedDisk:
        """Return the disk after it has grown to `size` bytes."""
        return ExpectedDisk(self.data.ljust(size, b"\0"))

    def difference(self, content: bytes) -> str:
        """Describe the first difference between `content` and this disk; "" if there is none."""
        if len(content) != len(self.data):
            return f"the size is {len(content)} instead of {len(self.data)}"
        for start in range(0, len(content), BLOCK):
            if content[start + SECTOR : start + BLOCK] != self.data[start + SECTOR : start + BLOCK]:
                return f"block {start // BLOCK} differs"
        return _lost_guest_write(content)


def _lost_guest_write(content: bytes) -> str:
    counters = []
    for start in range(0, len(content), BLOCK):
        sector = content[start : start + SECTOR]
        match = _COUNTER.fullmatch(sector)
        if not match and any(sector):
            return f"block {start // BLOCK} does not start with a counter"
        counters.append(int(match[1]) if match else 0)
    last = counters[0]
    # The second write of the last tick may not have happened yet.
    for tick in range(max(1, last - _SPREAD + 1), last):
        block = tick * _STRIDE % _SPREAD
        if 0 < block < GUEST_AREA // BLOCK and counters[block] != tick:
            return f"block {block} has counter {counters[block]} instead of {tick}"
    return ""
