"""Recovers guests that QEMU has paused because of a disk error.

reports/disk_error_watch.py decides when such a guest is resumed. A guest that a user has paused
stays paused. A guest whose NFS locks were revoked can never continue. The agent kills it and
reports it as fenced, so that the pool restarts it.

A guest that the agent pauses to protect the system disk counts as paused by a disk error too.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import libvirt
import structlog

from host_agent.core.domains.migration_xml import pool_disks
from host_agent.core.domains.xml import read_disks
from host_agent.shell.libvirt.domain_changes import DomainChangeTracker
from host_agent.shell.libvirt.jobs import monitor_wait_s
from host_agent.shell.libvirt.live_xml import observe_xml
from host_agent.shell.libvirt.merge_jobs import read_disk_stats
from host_agent.shell.ports.hypervisor import HypervisorUnavailable, StalledGuest
from host_agent.shell.qemu.lost_locks import LostLockProbe
from host_agent.shell.qemu.pid_files import (
    PauseMark,
    clear_pause_marks,
    has_pause_mark,
    set_pause_mark,
)
from host_agent.shell.qemu.system_disk import SystemDiskGuard, SystemDisks, writable_image_blocks
from shared.hardware.host_conditions import Failure
from shared.protocol.messages import DomainObservation, DomainState
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import OperationNotAllowed, XenApiError

# If the disk still fails, QEMU pauses the guest again within this time. The guest is not reported
# as running before that.
_RESUME_CHECK_DELAY_S: Final = 1.0
# The recovery of other guests waits at most this long for a guest whose storage has stalled.
_DESCRIBE_TIMEOUT_S: Final = 10.0
_PAUSED_BY_IO_ERROR: Final = (libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_IOERROR)
_PLAIN_PAUSE_REASONS: Final = (libvirt.VIR_DOMAIN_PAUSED_USER, libvirt.VIR_DOMAIN_PAUSED_UNKNOWN)
_SYSTEM_DISK_FULL: Final = "the host's system disk is full"
_ERROR_TEXTS: Final = {libvirt.VIR_DOMAIN_DISK_ERROR_NO_SPACE: "no space left"}

log = structlog.get_logger(__name__)


def is_paused_for(uri: str, domain: Any, mark: PauseMark, status: tuple[int, int]) -> bool:
    """Return whether the agent has paused the domain with `mark`, given its state and reason."""
    is_paused = status[0] == libvirt.VIR_DOMAIN_PAUSED and status[1] in _PLAIN_PAUSE_REASONS
    return is_paused and has_pause_mark(uri, domain.UUIDString(), mark)


def disk_error(uri: str, domain: Any, state: int, reason: int) -> str:
    """Describe the disk errors that have paused the domain, or return "" if there are none.

    `state` and `reason` are libvirt's codes. An example of a result is "vda: no space left".
    """
    if (state, reason) != _PAUSED_BY_IO_ERROR:
        is_marked = is_paused_for(uri, domain, PauseMark.NO_SPACE, (state, reason))
        return _SYSTEM_DISK_FULL if is_marked else ""
    errors: dict[str, int] = {}
    if not monitor_wait_s(domain):  # The query would wait behind a call that hangs.
        with contextlib.suppress(libvirt.libvirtError):
            errors = domain.diskErrors()
    texts = (
        f"{name}: {_ERROR_TEXTS.get(error, 'I/O error')}" for name, error in sorted(errors.items())
    )
    return ", ".join(texts) or "I/O error"


class DiskErrorRecovery:
    """Resumes guests that a disk error has paused, or kills them if their NFS locks are lost.

    Args:
        call: runs a function for a VM with the `LibvirtConnection` in a thread.
        lock_of: returns the lock that serializes the calls for a VM.
    """

    def __init__(
        self,
        uri: str,
        tracker: DomainChangeTracker,
        *,
        call: Callable[[str, Callable[[Any], Any]], Awaitable[Any]],
        lock_of: Callable[[str], asyncio.Lock],
        system_disks: SystemDisks,
        has_frozen_guests: Callable[[], bool],
    ) -> None:
        self._uri, self._has_frozen_guests = uri, has_frozen_guests
        self._probe = LostLockProbe(uri)
        self._tracker = tracker
        self._call = call
        self._lock_of = lock_of
        images = partial(writable_image_blocks, uri, tracker.disk_sources)
        self.guard = SystemDiskGuard(system_disks, images=images, pause=self._pause_for_space)
        self._system_disks = system_disks

    async def guard_system_disk(self) -> None:
        """Run the guard until cancelled. It continues the shortage for which guests are paused."""
        if any(seen.disk_error == _SYSTEM_DISK_FULL for seen in self._tracker.stalled()):
            self._system_disks.inherit(Failure.FULL)
        await self.guard.run()

    async def _pause_for_space(self, vm_uuid: str) -> None:
        """Pause a running guest. The resulting event reports that. The guard repeats a failure."""
        seen = self._tracker.last_reported(vm_uuid)
        if seen is None or seen.state is not DomainState.RUNNING or seen.is_asleep:
            return
        if self._has_frozen_guests():
            return  # A call for a frozen QEMU would block its domain in libvirt.
        pause = partial(pause_and_mark, self._uri)
        # A guest can write while another call holds the VM's lock, so the lock is not awaited.
        with contextlib.suppress(XenApiError, HypervisorUnavailable, OSError):
            await self._call(vm_uuid, lambda x: x.on_domain(vm_uuid, seen.incarnation, pause))

    def assert_may_resume(self, vm_uuid: str) -> None:
        """Raise OperationNotAllowed if a disk error has paused a guest on the full system disk."""
        seen = self._tracker.last_reported(vm_uuid)
        if seen is not None and seen.disk_error and vm_uuid in self.guard.blocked:
            raise OperationNotAllowed(
                f"{_SYSTEM_DISK_FULL}, and the VM has a disk there. Free some space, and the VM "
                "resumes automatically"
            )

    async def stalled_guests(self) -> tuple[StalledGuest, ...]:
        """Return the guests that were last reported as paused by a disk error."""
        return tuple(await asyncio.gather(*map(self._describe, self._tracker.stalled())))

    async def _describe(self, seen: DomainObservation) -> StalledGuest:
        vm_uuid, incarnation, full = seen.vm_uuid, seen.incarnation, tuple[DiskConfig, ...]()
        with contextlib.suppress(XenApiError, OSError):
            async with asyncio.timeout(_DESCRIBE_TIMEOUT_S):
                full = await self._call(
                    vm_uuid, lambda x: x.on_domain(vm_uuid, incarnation, _full_disks)
                )
        return StalledGuest(vm_uuid=vm_uuid, incarnation=incarnation, full_disks=full)

    async def retry_io(self, vm_uuid: str, incarnation: int) -> None:
        """Resume a guest that a disk error has paused, or kill it if its NFS locks are lost."""
        for seen in self._tracker.stalled():
            if (seen.vm_uuid, seen.incarnation) == (vm_uuid, incarnation):
                await self._recover(seen)

    async def _recover(self, seen: DomainObservation) -> None:
        vm_uuid = seen.vm_uuid
        async with self._lock_of(vm_uuid):
            if pid := await self._probe.process_with_lost_locks(vm_uuid):
                log.warning("domain.locks_lost", vm=vm_uuid, disk_error=seen.disk_error)
                self._tracker.mark_locks_lost(seen)
                # QEMU could not flush its images in an orderly exit either.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                return
            with contextlib.suppress(XenApiError):
                self.assert_may_resume(vm_uuid)
                resume = partial(_resume, self._uri)
                await self._call(
                    vm_uuid, lambda link: link.on_domain(vm_uuid, seen.incarnation, resume)
                )
                await asyncio.sleep(_RESUME_CHECK_DELAY_S)


def _full_disks(domain: Any) -> tuple[DiskConfig, ...]:
    """Return the domain's disks on which QEMU has tried to write beyond the end of the volume.

    The kind of the error cannot decide that. QEMU keeps reporting a disk's first error after the
    guest has resumed, and a full thin-provisioned array causes the same error as a full volume.
    """
    xml = observe_xml(domain)
    in_use = {(disk.device, disk.source) for disk in read_disks(xml)}
    volumes = [
        x for x in pool_disks(xml) if x.storage is not None and (x.device, x.source) in in_use
    ]
    if not volumes:
        return ()  # QEMU's monitor may be waiting for an NFS server that is down.
    ends = {device: stats.write_end for device, stats in read_disk_stats(domain).items()}
    return tuple(x for x in volumes if ends.get(x.device, 0) > _volume_size(x.source))


def _volume_size(path: str) -> int:
    with open(path, "rb", buffering=0) as volume:
        return volume.seek(0, os.SEEK_END)


def pause_and_mark(uri: str, domain: Any) -> None:
    """Pause a running domain, so that `disk_error` names the full system disk as the cause."""
    if domain.state()[0] == libvirt.VIR_DOMAIN_RUNNING:
        set_pause_mark(uri, domain.UUIDString(), PauseMark.NO_SPACE)
        domain.suspend()


def _resume(uri: str, domain: Any) -> None:
    # A user may have paused the guest in the meantime.
    if disk_error(uri, domain, *domain.state()):
        domain.resume()
        clear_pause_marks(uri, domain.UUIDString())
