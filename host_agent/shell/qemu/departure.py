"""Detects the hand-over of a migrating guest earlier than libvirt reports it.

Problem: the guest is paused until the source reports that it has left, but libvirt polls the QEMU
process only every 0.2 s.

Mechanism: the agent waits for the process to exit, and then reads libvirt's status file of the
domain.

Safety: the exit alone proves nothing, because the process may have crashed or been killed (I16).
The status file must show that libvirt had already committed the guest to the destination. A
restarted libvirtd would kill the process on the same evidence. Any error or unknown content counts
as "not handed over".

See docs/design/migration.md#the-hand-over.
"""

import asyncio
import os
import re
from typing import Final

from host_agent.shell.qemu.pid_files import pid_link, run_directory
from shared.process.descriptors import pidfd_open

# If the destination has not confirmed the migration, the phase is confirm3_cancelled instead.
_CONFIRMED: Final = re.compile(rb"<job [^>]*\basync='migration out'[^>]* phase='confirm3'")


async def wait_for_hand_over(uri: str, vm_uuid: str) -> bool:
    """Wait for a guest's process to exit, and return whether a confirmed migration ended it.

    The result is also False if the process or libvirt's files for it cannot be found or read.
    """
    try:
        pid_file = pid_link(run_directory(uri), vm_uuid).resolve()
        await _wait_for_exit(int(pid_file.read_text()))
        return bool(_CONFIRMED.search(pid_file.with_suffix(".xml").read_bytes()))
    except OSError, ValueError:
        return False


async def _wait_for_exit(pid: int) -> None:
    loop, has_ended, process = asyncio.get_running_loop(), asyncio.Event(), pidfd_open(pid)
    try:
        loop.add_reader(process, has_ended.set)
        await has_ended.wait()
    finally:
        loop.remove_reader(process)
        os.close(process)
