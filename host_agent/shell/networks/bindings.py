"""Reads the VIF locks that libvirt enforces, from its status files. This needs no libvirtd."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import ParseError

from host_agent.core.networks.address_locks import AddressLock, parse_binding
from host_agent.core.networks.desired_state import parse_guest

BINDING_DIRECTORY: Final = Path("/run/libvirt/nwfilter-binding")
DOMAIN_DIRECTORY: Final = Path("/run/libvirt/qemu")
POLL_INTERVAL_S: Final = 0.25


class Bindings:
    """The locks of a host's tap devices.

    To change a lock, libvirt deletes its binding and its rules, and only then builds new ones. The
    old lock therefore counts for as long as the domain's definition has it.
    """

    def __init__(self) -> None:
        self._locks: dict[str, AddressLock] = {}
        self._has_unbound = False

    def read(self) -> dict[str, AddressLock]:
        """Return the lock of each tap device, by its name. An unreadable lock passes no IPv6."""
        bound, unbound = {}, {}
        for path in BINDING_DIRECTORY.glob("*.xml"):
            with suppress(OSError, ValueError, ParseError):
                bound[path.stem] = parse_binding(path.read_text("utf-8"))
        for tap in self._locks.keys() - bound.keys():
            with suppress(OSError, ValueError, ParseError):
                status = DOMAIN_DIRECTORY / f"{self._locks[tap].domain}.xml"
                guest = parse_guest(status.read_text("utf-8"))
                nics = (x for x in (guest.nics if guest else ()) if x.tap == tap and x.binding)
                unbound.update({nic.tap: parse_binding(nic.binding) for nic in nics})
        self._has_unbound = any(unbound.values())
        self._locks = {tap: lock for tap, lock in (bound | unbound).items() if lock}
        return self._locks

    async def watch(self, notify: Callable[[], None]) -> None:
        """Call `notify` when the result of `read` may have changed, until cancelled.

        libvirt writes its files after its rules, so the kernel's notifications come too early.
        """
        known = list[int]()
        while True:
            directories = [BINDING_DIRECTORY, *[DOMAIN_DIRECTORY] * self._has_unbound]
            with suppress(OSError):  # libvirt has not created the directory yet.
                if (changes := [x.stat().st_mtime_ns for x in directories]) != known:
                    known = changes
                    notify()
            await asyncio.sleep(POLL_INTERVAL_S)
