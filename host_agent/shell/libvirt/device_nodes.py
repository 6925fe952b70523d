"""Lets a running guest open a volume that has the device number of one of its former volumes.

Problem: libvirt gives each guest a private /dev, and never removes a disk's node from it. It counts
the users of a node in an extended attribute, and does not always decrease that count, for example
for a read-only disk that was mirrored. The device mapper reuses device numbers. libvirt then
refuses the next volume with that number as "already in use", until the guest stops.

Mechanism: the agent removes these attributes before it gives a volume to a running guest.

Safety: only the guest's private node changes, which no other guest uses. Its owner and its
permissions stay the same.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from host_agent.shell.qemu.pid_files import SYSTEM_RUN_DIRECTORY, pid_link
from shared.limits.names import is_device

_ATTRIBUTE_PREFIX: Final = "trusted.libvirt.security."


def reset_device_nodes(domain: Any, sources: Iterable[str]) -> None:
    """Remove libvirt's use counts from the guest's private nodes of these disk sources."""
    for device in (os.path.realpath(x) for x in sources if is_device(x)):
        # Usually the guest has no such node. libvirt reports a count that could not be removed.
        with suppress(OSError):
            pid = pid_link(SYSTEM_RUN_DIRECTORY, domain.UUIDString()).read_text().strip()
            node = f"/proc/{pid}/root{device}"
            if not os.path.samefile(node, device):
                _remove_attributes(node)


def _remove_attributes(node: str) -> None:
    for name in os.listxattr(node, follow_symlinks=False):
        if name.startswith(_ATTRIBUTE_PREFIX):
            os.removexattr(node, name, follow_symlinks=False)
