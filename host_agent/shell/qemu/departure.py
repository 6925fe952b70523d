"""Sees that a migrating guest has left this host, sooner than libvirt says so.

Rule: that its process has ended is not enough, as it may have crashed or been killed (I16). libvirt must have decided
before that the guest is the destination's. It notes that in the domain's status file, by which a libvirtd that starts anew
would end the process, too. Whatever is not understood here counts as no.
"""

import asyncio
import os
import re
from typing import Final

from host_agent.shell.qemu.pid_files import pid_link, run_folder

# If the destination has not answered that it has the guest, the phase is confirm3_cancelled.
_CONFIRMED: Final = re.compile(rb"<job [^>]*\basync='migration out'[^>]* phase='confirm3'")


async def has_left(uri: str, vm_uuid: str) -> bool:
    """Wait until a guest's process has ended, and return whether libvirt has ended it because the guest has migrated."""
    try:
        pid_file = pid_link(run_folder(uri), vm_uuid).resolve()
        await _ended(int(pid_file.read_text()))
        return bool(_CONFIRMED.search(pid_file.with_suffix(".xml").read_bytes()))
    except (OSError, ValueError):
        return False


async def _ended(pid: int) -> None:
    loop, has_ended, process = asyncio.get_running_loop(), asyncio.Event(), os.pidfd_open(pid)
    try:
        loop.add_reader(process, has_ended.set)
        await has_ended.wait()
    finally:
        loop.remove_reader(process)
        os.close(process)
