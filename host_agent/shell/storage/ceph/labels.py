"""Stores an SR's generation (I62) and its marks as keys in the metadata of its marker image.

The highest stamp counts, and a writer removes only the stamps that it has read before. A delayed
write therefore cannot undo a later one.
"""

import errno
import json

from host_agent.shell.ports.storage import STAMP_PREFIX, with_prefix
from host_agent.shell.storage.ceph.commands import Rbd, ignoring
from shared.protocol.sr_generations import latest_stamp


async def read_labels(rbd: Rbd, marker: str, prefix: str) -> list[str]:
    """Return the keys with this prefix, without it."""
    output = await rbd.run("image-meta", "list", marker, "--format=json")
    # For an image without metadata, some versions print nothing.
    return with_prefix(json.loads(output.strip() or "{}"), prefix)


async def set_label(rbd: Rbd, marker: str, key: str, *, is_set: bool) -> None:
    """Add or remove a key."""
    if is_set:
        await rbd.run("image-meta", "set", marker, key, "1")
        return
    with ignoring(errno.ENOENT):
        await rbd.run("image-meta", "remove", marker, key)


async def replace_stamp(rbd: Rbd, marker: str, old: str, new: str) -> str:
    """Replace the stamp `old` if the SR still has it, and return the SR's stamp."""
    stamps = await read_labels(rbd, marker, STAMP_PREFIX)
    if latest_stamp(stamps) != old:
        return latest_stamp(stamps)
    await set_label(rbd, marker, STAMP_PREFIX + new, is_set=True)
    for stamp in stamps:
        await set_label(rbd, marker, STAMP_PREFIX + stamp, is_set=False)
    return new
