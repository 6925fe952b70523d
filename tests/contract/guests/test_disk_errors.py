"""QEMU pauses a guest whose storage is full, and the agent resumes it when space is available.

A guest that has lost its locks is killed instead. test_nfs_locks.py shows that with a real NFS
server.
"""

import asyncio
import errno
import os
import struct
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.qemu import lost_locks
from shared.protocol.messages import DomainChange, DomainState
from shared.protocol.storage import DiskConfig
from tests.contract.conftest import SMALL_FILESYSTEM_BYTES
from tests.contract.hypervisors import config, running_hypervisor

pytestmark = pytest.mark.libvirt

MIB: Final = 1 << 20
CHANGE_S_MAX: Final = 90.0
# xor ax,ax; mov ds,ax; again: mov si,0x7c20; mov ax,0x4300; mov dl,0x80; int 0x13; add dword
# [0x7c28],64; jmp again
WRITE_ON: Final = bytes.fromhex("31c08ed8be207cb80043b280cd13668306287c40ebee")
# What is written: 64 sectors from 1000:0000, to sector 64 first.
PACKET: Final = struct.pack("<BBHHHQ", 16, 0, 64, 0, 0x1000, 64)


def disk_that_writes(path: Path) -> None:
    """A disk without blocks but the first, whose guest writes on and on."""
    path.write_bytes((WRITE_ON.ljust(0x20, b"\0") + PACKET).ljust(510, b"\0") + b"\x55\xaa")
    os.truncate(path, 24 * MIB)


async def test_a_guest_with_a_full_disk_pauses_and_resumes_when_there_is_space(small: Path) -> None:
    disk_that_writes(small / "disk")
    filler = small / "filler"
    filler.write_bytes(b"\1" * (SMALL_FILESYSTEM_BYTES - 4 * MIB))
    wanted = config(disks=(DiskConfig(device="vda", source=str(small / "disk")),))

    async with running_hypervisor("qemu") as hypervisor, asyncio.timeout(CHANGE_S_MAX):
        await hypervisor.start(wanted, paused=False)
        events = hypervisor.events()
        stopped = await anext(events)
        assert stopped.change is DomainChange.PAUSED
        assert stopped.observation.disk_error == "vda: no space left"

        (stalled,) = await hypervisor.stalled_guests()
        assert (stalled.vm_uuid, stalled.full_disks) == (wanted.vm_uuid, ())

        filler.unlink()
        await hypervisor.retry_io(wanted.vm_uuid, 1)
        goes_on = await anext(events)
        assert goes_on.change is DomainChange.RESUMED
        assert goes_on.observation.state is DomainState.RUNNING
        assert goes_on.observation.disk_error == ""

        # A guest that a user has paused is not resumed.
        await hypervisor.pause(wanted.vm_uuid, 1)
        await hypervisor.retry_io(wanted.vm_uuid, 1)
        seen = await hypervisor.observe(wanted.vm_uuid)
        assert seen is not None
        assert (seen.state, seen.disk_error) == (DomainState.PAUSED, "")


async def test_a_stopped_guest_that_has_lost_its_locks_is_killed_and_reported_as_fenced(
    small: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_errno(descriptor: int) -> int:
        """Fail like an NFS client: only on the descriptors that held locks."""
        return errno.EIO if "OFDLCK" in Path(f"/proc/self/fdinfo/{descriptor}").read_text() else 0

    monkeypatch.setattr(lost_locks, "_read_errno", read_errno)
    disk_that_writes(small / "disk")
    (small / "filler").write_bytes(b"\1" * (SMALL_FILESYSTEM_BYTES - 4 * MIB))
    wanted = config(disks=(DiskConfig(device="vda", source=str(small / "disk")),))

    async with running_hypervisor("qemu") as hypervisor, asyncio.timeout(CHANGE_S_MAX):
        await hypervisor.start(wanted, paused=False)
        events = hypervisor.events()
        assert (await anext(events)).change is DomainChange.PAUSED
        await hypervisor.retry_io(wanted.vm_uuid, 1)
        killed = await anext(events)
        assert (killed.change, killed.observation.domid) == (DomainChange.FENCED, -1)
        assert killed.observation.disk_error
