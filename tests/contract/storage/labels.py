"""The part of the storage contract about generations and marks, which holds for every driver."""

from host_agent.shell.ports.storage import Storage
from shared.protocol.sr_marks import MarkKind, image_mark
from shared.protocol.storage import StorageConfig
from tests.contract.storage.srs import names_in, new_name


def a_stamp(number: int) -> str:
    """Return a stamp with the greatest length that a pool issues."""
    return f"{number:016}.1800000000.{1 << 60}.{1 << 40}.0123abcd.{'f' * 32}"


async def check_labels(storage: Storage, sr: StorageConfig) -> None:
    """Check an SR that has neither a generation nor marks."""
    disks, first, second = await names_in(storage, sr), a_stamp(9), a_stamp(10)
    assert await storage.read_generation(sr) == ""
    assert await storage.replace_generation(sr, "", first) == first
    assert await storage.replace_generation(sr, first, second) == second
    for late in (("", first), (first, a_stamp(8))):
        assert await storage.replace_generation(sr, *late) == second
    mark = image_mark(MarkKind.IMPORT, new_name())
    for is_set in (True, True, False, False):
        await storage.set_mark(sr, mark, is_set=is_set)
        assert await storage.read_marks(sr) == [mark] * is_set
    assert await storage.read_generation(sr) == second
    assert await names_in(storage, sr) == disks
