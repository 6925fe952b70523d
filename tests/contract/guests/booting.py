"""Test guests that boot under an embedded QEMU: the lab guest, or Linux.

Tests observe these guests through their console output.
"""

import asyncio
import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

import pytest

from deploy.lab.guest import GuestUnavailable, build_guest
from deploy.lab.hosts import default_cache
from host_agent.core.domains.xml import domain_name
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from shared.protocol.messages import DomainConfig
from tests.contract.hypervisors import config, embedded_root_folder
from tests.support.lab.guests import FAST_TICKS
from tests.support.linux.image import COMMAND_LINE, LinuxUnavailable, build_linux

MIB: Final = 1 << 20
# Guests are emulated, on processors that others use, too; a boot and one more wait must fit into a
# test's time.
SAID_S_MAX: Final = 300.0
SHOWN_MAX: Final = 4000  # characters
_TICKS: Final = r"tick 2 cpus=1 "

T = TypeVar("T")


@dataclass(frozen=True)
class Guest:
    """A booted guest and what it says."""

    hypervisor: LibvirtHypervisor
    config: DomainConfig
    console: Path

    async def says(self, pattern: str, *, after: int = 0) -> int:
        """Wait until the console has this after so many characters; return where it ends."""

        async def found() -> re.Match[str] | None:
            return re.compile(pattern).search(self.text, after)

        return (await self.until(found, f"it says {pattern}")).end()

    async def until(self, ask: Callable[[], Awaitable[T | None]], what: str) -> T:
        """Return the first answer; where there is none in time, fail with what the guest has said."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SAID_S_MAX):
                while True:
                    if (answer := await ask()) is not None:
                        return answer
                    await asyncio.sleep(0.05)
        raise AssertionError(
            f"waited {SAID_S_MAX:.0f} s in vain until {what}; the guest:\n{self.text[-SHOWN_MAX:]}"
        )

    @property
    def text(self) -> str:
        return self.console.read_text(errors="replace") if self.console.exists() else ""

    @property
    def said(self) -> int:
        return len(self.text)

    @property
    def last_tick(self) -> int:
        return int(re.findall(r"^tick (\d+) .*\n", self.text, re.MULTILINE)[-1])


@contextlib.asynccontextmanager
async def booted(
    *, has_vnc: bool = False, arguments: str = "", **changes: Any
) -> AsyncIterator[Guest]:
    """The lab's guest, whose ticks are quick."""
    try:
        kernel = build_guest(default_cache())
    except GuestUnavailable as error:
        pytest.skip(str(error))
    boot = {"kernel": str(kernel), "kernel_args": f"{FAST_TICKS} {arguments}"}
    async with running_guest(boot | changes, has_vnc=has_vnc) as guest:
        yield guest


@contextlib.asynccontextmanager
async def booted_linux(
    *, arguments: str = "", first: str = _TICKS, **changes: Any
) -> AsyncIterator[Guest]:
    """Linux, for what takes its drivers, once it says `first`; this costs seconds of a processor's time."""
    try:
        image = build_linux(default_cache())
    except LinuxUnavailable as error:
        pytest.skip(str(error))
    boot = {
        "kernel": str(image.kernel),
        "ramdisk": str(image.initrd),
        "kernel_args": f"{COMMAND_LINE} {arguments}",
        "memory_static_max": 256 * MIB,
        "memory_target": 256 * MIB,
    }
    async with running_guest(boot | changes, has_vnc=False, first=first) as guest:
        yield guest


@contextlib.asynccontextmanager
async def running_guest(
    changes: dict[str, Any], *, has_vnc: bool, first: str = _TICKS
) -> AsyncIterator[Guest]:
    if os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None:
        pytest.skip("an embedded QEMU driver needs root and qemu-system-x86_64")
    with tempfile.TemporaryDirectory() as folder:
        hypervisor = LibvirtHypervisor(
            LibvirtSettings(
                uri=f"qemu:///embed?root={embedded_root_folder()}",
                accelerator="tcg",
                console_directory=folder,
                suspend_directory=f"{folder}/images",
                vtpm_directory=folder,
                has_vnc=has_vnc,
            )
        )
        await hypervisor.open()
        wanted = config(**{"vcpus_max": 2, **changes})
        guest = Guest(hypervisor, wanted, Path(folder) / f"{domain_name(wanted.vm_uuid)}.log")
        try:
            await hypervisor.start(wanted, paused=False)
            await guest.says(first)
            yield guest
        finally:
            for seen in await hypervisor.inventory():
                await hypervisor.destroy(seen.vm_uuid, seen.incarnation)
            await hypervisor.close()


# mov ax,cs; mov ds,ax; call next; next: pop si; add si,text-next; mov dx,0x3f8;
# loop: lodsb; test al,al; jz stop; out dx,al; jmp loop; stop: hlt; jmp stop
SAY_AND_STOP: Final = bytes.fromhex("8cc88ed8e800005e83c612baf803ac84c07403eeebf8f4ebfd")


def boot_sector(text: str) -> bytes:
    """A machine's first program: it says `text`."""
    said = SAY_AND_STOP + f"booted from {text}\r\n\0".encode()
    return said.ljust(510, b"\0") + b"\x55\xaa"
