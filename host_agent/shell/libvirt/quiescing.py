"""Freezes a guest's file systems for a snapshot, and thaws them until the guest confirms.

Problem: a freeze cannot be cancelled. The guest agent may complete it long after the request has
timed out, and answers nothing before that. By then, the host agent may have restarted, or the guest
may have migrated. A guest that is never thawed cannot write.

Mechanism: a marker is added to the domain's live metadata before the freeze is requested, and is
removed when the guest has confirmed the thaw. The marker moves with the guest in a migration or a
memory image. Domains are checked for it after each connection to libvirt, and whenever they resume.

Safety: the guest agent executes requests in order, so no earlier freeze follows a confirmed thaw.
A guest that another program has frozen gets no marker, and is therefore never thawed. Freezes and
thaws have separate threads and hold no lock of the hypervisor, so slow guests delay no other work.

A guest stays frozen while its host has no agent. If another program freezes a guest that still has
the mark, vmpool thaws it. A snapshot counts as quiesced only if the guest confirms the freeze and
the thaw, and was frozen during the switch.

See docs/design/api.md#cleanups.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal
from weakref import WeakValueDictionary

import libvirt
import libvirt_qemu
import structlog

from host_agent.core.domains.xml import read_disks
from host_agent.core.guest_agent.freeze_marker import (
    MARKER_KEY,
    MARKER_NAMESPACE,
    MARKER_XML,
    has_freeze_marker,
)
from host_agent.core.guest_agent.responses import is_agent_connected
from host_agent.shell.libvirt.connection import LibvirtConnection
from host_agent.shell.libvirt.guest import UNDECODABLE
from host_agent.shell.libvirt.live_xml import observe_xml
from host_agent.shell.libvirt.process import ignoring
from host_agent.shell.ports.cleanups import RETRY_DELAY_S_MAX, Cleanups
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.ports.notifier import Notifier
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.guest_limits import printable
from shared.protocol.storage import DiskConfig
from shared.xenapi.enums import Quiescence
from shared.xenapi.errors import XenApiError

# The time for a freeze or a thaw, including the guest's hook.
FREEZE_TIMEOUT_S: Final = 60
STATUS_TIMEOUT_S: Final = 10
# A guest is thawed after this time even if its snapshot has not finished.
FROZEN_S_MAX: Final = 60.0
# Covers the requests of one freeze or thaw, each of which may first wait 30 s for libvirt's lock.
_CALL_TIMEOUT_S: Final = 240.0
_SlotKind = Literal["freeze", "thaw", "retry"]
# Each call occupies one of libvirtd's workers, of which there are 20 by default.
# Retries for unresponsive guests must leave threads for the guests whose snapshot has just ended.
_SLOTS_MAX: Final = {"freeze": 4, "thaw": 4, "retry": 2}
# libvirt drops the class of the guest agent's error, and passes on only its text.
_NOT_EXECUTED: Final = "has been disabled"

log = structlog.get_logger(__name__)


class GuestAgentError(OSError):
    """The guest agent has failed or has not responded. The request may still take effect."""


class Quiescer:
    """The file system freezes of one libvirt host's guests. All methods run on the event loop.

    Args:
        call: calls a function with the `LibvirtConnection`, in a `partition` of the threads.
        srs_of: returns the SRs of a VM. A freeze waits for them, so each set has its own slots.
    """

    def __init__(
        self,
        call: Callable[..., Awaitable[Any]],
        cleanups: Cleanups,
        srs_of: Callable[[str], Hashable],
    ) -> None:
        self._call = partial(call, timeout_s=_CALL_TIMEOUT_S)
        self._cleanups, self._srs_of = cleanups, srs_of
        self._slots = WeakValueDictionary[Hashable, asyncio.Semaphore]()
        # A VM's lock is held from a freeze to its first thaw, and during each retry of the thaw.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._unchecked: dict[str | None, None] = {}
        self._check_requested = Notifier()

    async def run_frozen(
        self,
        vm_uuid: str,
        incarnation: int,
        *,
        overlays: tuple[DiskConfig, ...],
        switch: Callable[[], Awaitable[object]],
    ) -> Quiescence:
        """Call `switch`, which switches the guest to `overlays`, with frozen file systems if possible."""
        async with self._lock(vm_uuid):
            result = await self._freeze(vm_uuid, incarnation, overlays)
            switched = asyncio.Event()
            thaw = asyncio.create_task(self._thaw_after(switched, vm_uuid))
            try:
                await switch()
            finally:
                switched.set()
                has_stayed_frozen = await thaw
        if result is Quiescence.QUIESCED and not has_stayed_frozen:
            return Quiescence.FAILED
        return result

    def on_lifecycle(self, vm_uuid: str, event: int) -> None:
        """Process a virDomainEventType. A migration and a restore both end with "resumed"."""
        if event == libvirt.VIR_DOMAIN_EVENT_RESUMED:
            self.request_check(vm_uuid)

    def request_check(self, vm_uuid: str | None = None) -> None:
        """Make `run` check a VM's domain for the marker, or by default all domains."""
        self._unchecked[vm_uuid] = None
        self._check_requested.notify()

    async def run(self) -> None:
        """Thaw the guests that an earlier agent or another host has frozen, until cancelled."""
        while True:
            while not self._unchecked:
                await self._check_requested.wait()
            wanted, _ = self._unchecked.popitem()
            try:
                marked = await self._call_in_slot(
                    "thaw", wanted or "", partial(_on_marked, vm_uuid=wanted, action=_uuid_of)
                )
            except OSError as error:
                log.warning("thaw.check_postponed", why=str(error))
                self.request_check(wanted)
                await asyncio.sleep(RETRY_DELAY_S_MAX)
            else:
                for vm_uuid in marked:
                    self._retry_thaw(vm_uuid)

    async def _freeze(
        self, vm_uuid: str, incarnation: int, overlays: tuple[DiskConfig, ...]
    ) -> Quiescence:
        freeze = partial(_freeze, overlays=overlays)
        try:
            return Quiescence(
                await self._call_in_slot(
                    "freeze", vm_uuid, lambda x: x.on_process(vm_uuid, incarnation, freeze)
                )
            )
        except (OSError, XenApiError) as error:
            log.warning("snapshot.not_quiesced", vm=vm_uuid, why=str(error))
            return Quiescence.FAILED

    async def _thaw_after(self, switched: asyncio.Event, vm_uuid: str) -> bool:
        """Thaw after the switch or FROZEN_S_MAX; return whether the freeze outlasted the switch."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FROZEN_S_MAX):
                await switched.wait()
        is_in_time = switched.is_set()
        with self._cleanups.attempt(Cleanup(kind=CleanupKind.THAW, vm_uuid=vm_uuid)):
            return await self._thaw(vm_uuid) and is_in_time
        self._retry_thaw(vm_uuid)
        return False

    def _retry_thaw(self, vm_uuid: str) -> None:
        async def thaw() -> None:
            async with self._lock(vm_uuid), self._slots_of("retry", vm_uuid):
                await self._thaw(vm_uuid)

        self._cleanups.retry(Cleanup(kind=CleanupKind.THAW, vm_uuid=vm_uuid), thaw)

    async def _thaw(self, vm_uuid: str) -> bool:
        thaw = partial(_on_marked, vm_uuid=vm_uuid, action=_thaw)
        return any(await self._call_in_slot("thaw", vm_uuid, thaw))

    async def _call_in_slot(self, kind: _SlotKind, vm_uuid: str, call: Callable[[Any], Any]) -> Any:
        async with self._slots_of(kind, vm_uuid):
            return await self._call(call, partition=(kind, self._srs_of(vm_uuid)))

    def _slots_of(self, kind: _SlotKind, vm_uuid: str) -> asyncio.Semaphore:
        key = kind, self._srs_of(vm_uuid)
        return self._slots.setdefault(key, asyncio.Semaphore(_SLOTS_MAX[kind]))

    def _lock(self, vm_uuid: str) -> asyncio.Lock:
        return self._locks.setdefault(vm_uuid, asyncio.Lock())


def _freeze(domain: Any, overlays: tuple[DiskConfig, ...]) -> Quiescence:
    """Mark the domain and freeze its file systems, or return why that does not apply.

    Raises:
        GuestAgentError: the freeze has failed or timed out, or an earlier freeze is active.
    """
    xml = domain.XMLDesc(0)
    if overlays and {disk.source for disk in overlays} <= {disk.source for disk in read_disks(xml)}:
        return Quiescence.UNKNOWN  # A previous agent took this snapshot.
    if not is_agent_connected(xml) or domain.state()[0] != libvirt.VIR_DOMAIN_RUNNING:
        return Quiescence.UNAVAILABLE
    if _execute(domain, "status") != "thawed":
        raise GuestAgentError("the file systems are already frozen")
    _set_marker(domain, MARKER_XML)
    try:
        count = _execute(domain, "freeze")
    except GuestAgentError as error:
        if _NOT_EXECUTED in str(error):  # For example, another program's freeze came first.
            _set_marker(domain, None)
        raise
    return Quiescence.QUIESCED if count else Quiescence.UNAVAILABLE


def _thaw(domain: Any) -> bool:
    """Thaw the file systems and remove the marker. Return whether they were frozen until now.

    The thaw is also requested after a failed freeze, so that the guest's hook releases its locks.

    Raises:
        GuestAgentError: the guest has not confirmed the thaw.
    """
    was_frozen = _execute(domain, "status") == "frozen"
    try:
        _execute(domain, "thaw")
    except GuestAgentError:
        # Windows responds with an error if it has ended the freeze early. After a timeout, the
        # status still shows whether the thaw has succeeded.
        was_frozen = False
    if _execute(domain, "status") != "thawed":
        raise GuestAgentError("the guest agent reports that the file systems are still frozen")
    _set_marker(domain, None)
    return was_frozen


def _execute(domain: Any, verb: str) -> object:
    """Return the result of the guest agent's command `guest-fsfreeze-VERB`.

    libvirt's own functions share one timeout for each domain, which concurrent queries change.
    """
    timeout_s = STATUS_TIMEOUT_S if verb == "status" else FREEZE_TIMEOUT_S
    request = json.dumps({"execute": f"guest-fsfreeze-{verb}"})
    try:
        response = libvirt_qemu.qemuAgentCommand(domain, request, timeout_s, 0)
        return json.loads(response)["return"]
    except libvirt.libvirtError as error:
        raise GuestAgentError(printable(str(error))) from error
    except (*UNDECODABLE, ValueError, TypeError, KeyError, RecursionError) as error:
        raise GuestAgentError("the guest agent's response is invalid") from error


def _set_marker(domain: Any, xml: str | None) -> None:
    kind, live = libvirt.VIR_DOMAIN_METADATA_ELEMENT, libvirt.VIR_DOMAIN_AFFECT_LIVE
    domain.setMetadata(kind, xml, MARKER_KEY, MARKER_NAMESPACE, live)


def _uuid_of(domain: Any) -> str:
    return str(domain.UUIDString())


def _on_marked(
    link: LibvirtConnection, *, vm_uuid: str | None, action: Callable[[Any], object]
) -> list[object]:
    """Return the results of `action` for the active domains with the marker: one VM's, or all.

    QEMU is not queried, so a guest that hangs does not block the search.

    Raises:
        OSError: libvirt or the guest agent has failed.
    """
    results, active = [], libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE
    try:
        for domain in link.on_libvirt(lambda connection: connection.listAllDomains(active)):
            with ignoring(libvirt.VIR_ERR_NO_DOMAIN):
                if vm_uuid in {None, _uuid_of(domain)} and has_freeze_marker(observe_xml(domain)):
                    results.append(action(domain))
    except libvirt.libvirtError as error:
        raise (OSError if link.is_alive() else HypervisorUnavailable)(str(error)) from error
    return results
