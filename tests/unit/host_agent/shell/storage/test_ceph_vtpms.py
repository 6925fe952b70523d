"""The TPM state in an RBD image survives a late write of the VM's former host."""

from typing import cast

from host_agent.core.firmware.vtpm_slots import VOLUME_SIZE, latest_record, next_write
from host_agent.shell.storage.ceph_vtpms import write_both_slots
from shared.images.nbd import NbdImage


class MemoryImage:
    """An open image in memory."""

    def __init__(self) -> None:
        self.content = bytearray(VOLUME_SIZE)

    async def read(self, offset: int, length: int) -> bytes:
        return bytes(self.content[offset : offset + length])

    async def write(self, offset: int, data: bytes) -> None:
        self.content[offset : offset + len(data)] = data

    async def flush(self) -> None:
        pass


async def test_a_late_write_of_an_earlier_generation_loses_nothing() -> None:
    image = cast("NbdImage", MemoryImage())
    await write_both_slots(image, 2, b"one")
    in_flight = next_write(await image.read(0, VOLUME_SIZE), 2, b"stale")
    await write_both_slots(image, 4, b"current")
    await image.write(*in_flight)
    await write_both_slots(image, 2, b"stale")
    record = latest_record(await image.read(0, VOLUME_SIZE))
    assert record is not None
    assert (record.generation, record.contents) == (4, b"current")
