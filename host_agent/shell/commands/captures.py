"""Captures the disks of a running guest that their storage snapshots itself.

Problem: Ceph snapshots one image at a time, and outside of QEMU. All disks of a guest must still be
from the same instant, including those that switch to overlays or are copied by the hypervisor.

Mechanism: a guest with more than one such disk is held, that is, briefly paused. Its completed
writes are then on the storage, and it starts no others until all disks have been captured.

Safety: the captures of an interrupted attempt are never combined with later ones. A resumed command
discards them, unless a complete disk proves that the attempt had captured everything.

A hold lasts about a second, at most 30 s, or until a checkpoint's memory is saved. An interrupted
snapshot whose guest has already switched overlays fails, and leaves nothing. A checkpoint's memory
image needs an SR with files.

See docs/design/storage.md#ceph.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import anyio

from host_agent.shell.ports.storage import Storage
from shared.protocol.storage import DiskSpec
from shared.xenapi.errors import SrBackendFailure

# The longest time for which a guest is held while its storage does not respond.
CAPTURE_TIMEOUT_S: Final = 30.0
# Each capture is a process.
_CONCURRENT_CAPTURES_MAX: Final = 16


async def capture_all(storage: Storage, specs: Sequence[DiskSpec]) -> None:
    """Capture the sources of the disks in `specs` that need it. The caller rolls back a failure."""
    specs = [spec for spec in specs if spec.needs_capture]
    with anyio.move_on_after(CAPTURE_TIMEOUT_S):
        for start in range(0, len(specs), _CONCURRENT_CAPTURES_MAX):
            batch = map(storage.capture, specs[start : start + _CONCURRENT_CAPTURES_MAX])
            for result in await asyncio.gather(*batch, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
        return
    raise SrBackendFailure(
        "", "", f"the storage has not taken the snapshot within {CAPTURE_TIMEOUT_S:.0f} s"
    )
