"""Holds a guest: pauses it for the capture of its disks, without reporting that.

Problem: the agent may die, or libvirt may hang, while the guest is paused. The pool and the next
agent would take that for a user's pause, and the guest would never continue.

Mechanism: the guest's process is marked before the pause, and the mark is removed after the resume.
A paused guest with the mark is reported as running. A new agent resumes all such guests, and a
failed resume is retried as a cleanup.

Safety: only a guest that was running gets the mark, which never leaves this host. Every other pause,
resume or migration first waits for the hold and ends it, so a retry cannot undo one of them (I1).

See docs/design/storage.md#ceph.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import libvirt

from host_agent.shell.libvirt.disk_errors import is_paused_for
from host_agent.shell.libvirt.jobs import MIGRATION_OUT, OPERATION, current_job
from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.qemu.pid_files import (
    PauseMark,
    clear_pause_marks,
    has_pause_mark,
    set_pause_mark,
)
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.messages import DomainObservation
from shared.xenapi.errors import OperationNotAllowed, VmBadPowerState


class Holds:
    """The holds of one libvirt host's guests.

    Args:
        call: runs a function for a VM with the `LibvirtConnection` in a thread.
    """

    def __init__(
        self,
        uri: str,
        cleanups: Cleanups,
        *,
        call: Callable[[str, Callable[[Any], Any]], Awaitable[Any]],
        has_frozen_guests: Callable[[], bool],
    ) -> None:
        self._uri, self._cleanups, self._call = uri, cleanups, call
        self._has_frozen_guests = has_frozen_guests
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        # The incarnation of each guest that may have the mark.
        self._marked: dict[str, int] = {}

    @asynccontextmanager
    async def hold(self, vm_uuid: str, incarnation: int) -> AsyncIterator[None]:
        """Hold a guest as the `Hypervisor` port specifies."""
        async with self.excluded(vm_uuid):
            self._marked[vm_uuid] = incarnation
            try:
                await self._call(vm_uuid, lambda link: link.ensure_awake(vm_uuid, incarnation))
                await self._on_process(vm_uuid, partial(_pause, self._uri))
                yield
                await self._on_process(vm_uuid, _assert_not_running)
            finally:
                with self._cleanups.attempt(Cleanup(kind=CleanupKind.RESUME, vm_uuid=vm_uuid)):
                    await self._release(vm_uuid)
                if vm_uuid in self._marked:
                    self._retry_release(vm_uuid)

    @asynccontextmanager
    async def excluded(self, vm_uuid: str) -> AsyncIterator[None]:
        """Run a block during which the guest is not held. An abandoned hold is ended first."""
        async with self._locks.setdefault(vm_uuid, asyncio.Lock()):
            await self._release(vm_uuid)
            yield

    def is_held(self, vm_uuid: str) -> bool:
        """Return whether the guest has a hold that has not ended."""
        return vm_uuid in self._marked

    async def recover(self, domains: Iterable[DomainObservation]) -> None:
        """Begin to resume those of the domains that an earlier agent has held."""

        def find_marked() -> list[DomainObservation]:
            return [x for x in domains if has_pause_mark(self._uri, x.vm_uuid, PauseMark.HELD)]

        for seen in await asyncio.to_thread(find_marked):
            self._marked[seen.vm_uuid] = seen.incarnation
            self._retry_release(seen.vm_uuid)

    def _retry_release(self, vm_uuid: str) -> None:
        async def release() -> None:
            async with self.excluded(vm_uuid):
                return

        self._cleanups.retry(Cleanup(kind=CleanupKind.RESUME, vm_uuid=vm_uuid), release)

    async def _release(self, vm_uuid: str) -> None:
        if vm_uuid not in self._marked:
            return
        if self._has_frozen_guests():  # A call for a frozen QEMU would block its domain in libvirt.
            raise HypervisorUnavailable("the host has frozen its guests")
        with suppress(VmBadPowerState):
            await self._on_process(vm_uuid, partial(_resume, self._uri))
        del self._marked[vm_uuid]

    async def _on_process(self, vm_uuid: str, action: Callable[[Any], None]) -> None:
        incarnation = self._marked[vm_uuid]
        await self._call(vm_uuid, lambda link: link.on_process(vm_uuid, incarnation, action))


def _pause(uri: str, domain: Any) -> None:
    """Mark and pause a running domain. QEMU completes and flushes its writes before it responds."""
    if current_job(domain).get(OPERATION) == MIGRATION_OUT:
        raise OperationNotAllowed("the guest is migrating; take the snapshot afterwards")
    if domain.state()[0] == libvirt.VIR_DOMAIN_RUNNING:
        set_pause_mark(uri, domain.UUIDString(), PauseMark.HELD)
        domain.suspend()


def _assert_not_running(domain: Any) -> None:
    if domain.state()[0] == libvirt.VIR_DOMAIN_RUNNING:
        raise OperationNotAllowed("another program has resumed the guest during its snapshot")


def _resume(uri: str, domain: Any) -> None:
    """Resume a held domain, and remove its mark.

    A marked domain that runs may have a pause that still waits for libvirt's job lock, even if the
    caller of that pause has died. Another pause waits for the same lock, so the resume follows both.
    """
    is_marked = partial(has_pause_mark, uri, domain.UUIDString(), PauseMark.HELD)
    if is_marked() and domain.state()[0] == libvirt.VIR_DOMAIN_RUNNING:
        domain.suspend()
    if is_paused_for(uri, domain, PauseMark.HELD, domain.state()):
        domain.resume()
    if is_marked():
        clear_pause_marks(uri, domain.UUIDString())
