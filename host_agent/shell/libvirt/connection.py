"""A blocking wrapper around libvirt that uses the agent's types and errors.

Only the modules of this package import libvirt. The methods block, so they must run in a thread.
Each method inspects the domain before it acts, so it can be repeated. libvirt's errors are
translated to XenApiError, or to HypervisorUnavailable if the connection is lost.

libvirt refuses most operations on a sleeping guest, so those methods wake it first
(docs/design/guests.md#clocks-mtu-and-sleep).

libvirt delivers events on one thread per process, so event callbacks must not block.

A guest that was woken stays awake. If libvirt has missed a wake-up, a command stops and continues
the guest. A console runs beside commands, so it sends only the wake-up event. `VM_ASLEEP` follows
from inventories, because the guest controls how often it sleeps. A guest that falls asleep while
libvirtd is down shows as paused, and `VM.unpause` wakes it. One that hibernates has powered off.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar

import libvirt
from msgspec import structs

from host_agent.core.domains.addresses import read_addresses
from host_agent.core.domains.capabilities import (
    host_model,
    read_guest_cpu,
    read_host_cpu,
    read_machine_types,
    read_security_model,
)
from host_agent.core.domains.errors import NO_DOMAIN, Operation, translate_error
from host_agent.core.domains.hotplug import memory_size
from host_agent.core.domains.hyperv import read_offered_enlightenments, read_used_enlightenments
from host_agent.core.domains.nic_locks import FILTERS
from host_agent.core.domains.state import (
    DomainStatus,
    assert_running,
    change_hint,
    state_of,
)
from host_agent.core.domains.topology_features import QemuHost, adapt_cookie
from host_agent.core.domains.xml import (
    domain_name,
    read_consoles,
    read_disks,
    read_hardware,
    read_metadata,
    read_nics,
)
from host_agent.shell.libvirt.actions import wake, wake_and_resync
from host_agent.shell.libvirt.addresses import define_with_addresses
from host_agent.shell.libvirt.apparmor import discard_job_rules
from host_agent.shell.libvirt.disk_errors import disk_error, is_paused_for
from host_agent.shell.libvirt.jobs import (
    MIGRATION_OUT,
    OPERATION,
    SAVING,
    current_job,
    is_incoming,
    read_activity,
)
from host_agent.shell.libvirt.live_xml import observe_xml
from host_agent.shell.libvirt.migration import migrate
from host_agent.shell.libvirt.process import (
    KIB,
    GuestResets,
    ThreadConnections,
    free_memory,
    ignoring,
    is_shared_connection,
    retry_ebtables_conflict,
)
from host_agent.shell.libvirt.saved_domains import is_image_of, restore, save
from host_agent.shell.libvirt.settings import (
    HostFacts,
    MigrationTarget,
    prepare_host,
    version_text,
)
from host_agent.shell.ports.hypervisor import HypervisorUnavailable, MigrationStatus
from host_agent.shell.qemu.firmware import remove_nvram
from host_agent.shell.qemu.host_memory import OomKills
from host_agent.shell.qemu.memory_images import update_cookie
from host_agent.shell.qemu.pid_files import AdoptedGuests, PauseMark, clear_pause_marks
from shared.hardware.machine_types import parse_version
from shared.protocol.messages import DomainChange, DomainObservation, DomainState, HostNetwork
from shared.xenapi.errors import DomainExists, OperationNotAllowed, VmHasNoSuspendVdi

T = TypeVar("T")

# The host's CPU features matter only for KVM guests, not for emulated CPUs.
KVM: Final = "kvm"

OnEvent = Callable[[str, DomainChange | None], None]
# Takes a VM's UUID and incarnation. See `StartRequests.announce`.
AnnounceStart = Callable[[str, int], Callable[[], None]]


class LibvirtConnection:
    """An open connection to libvirt.

    libvirt's event thread calls `on_event(vm_uuid, hint)` when a domain may have changed, and
    `on_lost()` when the connection is lost. It also passes on the raw events that concern clocks,
    as `on_lifecycle(vm_uuid, event, detail)` and `on_rtc_change(vm_uuid, offset_s)`.
    It calls `on_watchdog(vm_uuid)` before a guest's watchdog resets the guest.
    `announce_start` is called immediately before each request that creates a guest.

    The constructor connects to `uri` and defines vmpool's network filters. It raises
    HypervisorUnavailable if it cannot connect.
    """

    def __init__(
        self,
        uri: str,
        *,
        on_event: OnEvent,
        on_lost: Callable[[], None],
        on_lifecycle: Callable[[str, int, int], None],
        on_rtc_change: Callable[[str, int], None],
        on_watchdog: Callable[[str], None] = lambda _: None,
        announce_start: AnnounceStart = lambda *_: lambda: None,
    ) -> None:
        try:
            self._connections = ThreadConnections(uri)
        except libvirt.libvirtError as error:
            raise HypervisorUnavailable(f"{uri}: {error}") from error
        self._uri, self._is_embedded = uri, is_shared_connection(uri)
        self._adopted, self._oom_kills = AdoptedGuests(uri), OomKills(uri)
        self._on_event = on_event
        self._on_lost = on_lost
        self._notify_lifecycle, self._notify_rtc_change = on_lifecycle, on_rtc_change
        self._on_watchdog, self._announce_start = on_watchdog, announce_start
        self._callbacks: list[int] = []
        self._timed_out: set[str] = set()
        self._machine_types: dict[str, str] = {}
        self._resets = GuestResets(self._connections.first)
        with self._translate_errors("", Operation.CHANGE):
            self.driver: str = self._connection.getType().lower()
            # Read only once, because the current CPU frequency changes constantly.
            _, _, _, speed_mhz, nodes, sockets, *_ = self._connection.getInfo()
            counts = {"speed": str(speed_mhz), "socket_count": str(nodes * sockets)}
            capabilities = self._connection.getCapabilities()
            self._cpu = {**counts, **read_host_cpu(capabilities)}
            self.security_model = read_security_model(capabilities)
            self._guest_cpu = self._read_guest_cpu()
            self._register_callbacks()
        # Not every driver supports network filters. A guest that needs a missing filter fails to
        # start.
        with contextlib.suppress(libvirt.libvirtError):
            for xml in FILTERS:
                self._connections.first.nwfilterDefineXML(xml)

    @property
    def _connection(self) -> Any:
        try:
            return self._connections.for_current_thread()
        except libvirt.libvirtError as error:
            raise HypervisorUnavailable(str(error)) from error

    def refresh_guest_cpu(self) -> None:
        """Read the CPU for KVM guests again, because KVM has become available."""
        self._guest_cpu = self._read_guest_cpu()

    def _read_guest_cpu(self) -> dict[str, str]:
        """Return the CPU model, features and enlightenments for KVM guests, or {} if unknown.

        libvirt may report KVM as available even if it cannot run a guest.
        """
        flags = libvirt.VIR_CONNECT_BASELINE_CPU_EXPAND_FEATURES
        # A guest that requires `invtsc`, which most servers have, can neither migrate nor suspend.
        flags |= libvirt.VIR_CONNECT_BASELINE_CPU_MIGRATABLE
        with contextlib.suppress(libvirt.libvirtError):
            capabilities = self._connection.getDomainCapabilities(None, None, None, KVM)
            if cpu := host_model(capabilities):
                arguments = (None, None, None, KVM, [cpu], flags)
                model = read_guest_cpu(self._connection.baselineHypervisorCPU(*arguments))
                return model | read_offered_enlightenments(capabilities)
        return {}

    def _register_callbacks(self) -> None:
        first = self._connections.first
        # Not every driver supports all callbacks. Polling detects the same changes.
        with contextlib.suppress(libvirt.libvirtError):
            first.registerCloseCallback(lambda *_: self._on_lost(), None)
        for event_id, callback in (
            (libvirt.VIR_DOMAIN_EVENT_ID_LIFECYCLE, self._on_lifecycle),
            (libvirt.VIR_DOMAIN_EVENT_ID_REBOOT, self._on_reboot),
            (libvirt.VIR_DOMAIN_EVENT_ID_RTC_CHANGE, self._on_rtc_change),
            (libvirt.VIR_DOMAIN_EVENT_ID_WATCHDOG, self._on_watchdog_expired),
        ):
            with contextlib.suppress(libvirt.libvirtError):
                self._callbacks.append(first.domainEventRegisterAny(None, event_id, callback, None))

    def _on_lifecycle(self, _: Any, domain: Any, event: int, detail: int, __: Any) -> None:
        self._notify_lifecycle(domain.UUIDString(), event, detail)
        self._on_event(domain.UUIDString(), change_hint(event, detail))

    def _on_rtc_change(self, _: Any, domain: Any, offset_s: int, __: Any) -> None:
        self._notify_rtc_change(domain.UUIDString(), offset_s)

    def _on_reboot(self, _: Any, domain: Any, __: Any) -> None:
        self._on_event(domain.UUIDString(), DomainChange.REBOOTED)

    def _on_watchdog_expired(self, _: Any, domain: Any, action: int, __: Any) -> None:
        if action == libvirt.VIR_DOMAIN_EVENT_WATCHDOG_RESET:
            self._on_watchdog(domain.UUIDString())

    def is_alive(self) -> bool:
        """Return whether the connection is still open, without contacting the daemon."""
        return self._connections.are_alive()

    def close(self) -> None:
        """Close the connection, even if it is broken. An embedded driver stays open."""
        first = self._connections.first
        for callback in self._callbacks:
            with contextlib.suppress(libvirt.libvirtError):
                first.domainEventDeregisterAny(callback)
        with contextlib.suppress(libvirt.libvirtError):
            first.unregisterCloseCallback()
        self._connections.forget()
        if not self._is_embedded:
            with contextlib.suppress(libvirt.libvirtError):
                first.close()

    def qemu_host(self) -> QemuHost:
        """Return the version of the installed QEMU, and the CPU's vendor."""
        with self._translate_errors("", Operation.CHANGE):
            version = version_text(self._connection.getVersion())
        return QemuHost(version=parse_version(version), cpu_vendor=self._cpu["vendor"])

    def facts(self) -> HostFacts:
        """Return the host's name, memory, CPUs and software versions."""
        with self._translate_errors("", Operation.CHANGE):
            _, memory_mib, cpu_count, *_ = self._connection.getInfo()
            version = self._hypervisor_version()
            if version not in self._machine_types:  # QEMU can be upgraded while the agent runs.
                self._machine_types = {
                    version: read_machine_types(self._connection.getCapabilities())
                }
            return HostFacts(
                hostname=self._connection.getHostname(),
                memory_total=memory_mib * KIB * KIB,
                memory_free=free_memory(self._connection),
                cpu_count=cpu_count,
                cpu=self._cpu,
                guest_cpu=self._guest_cpu,
                libvirt_version=version_text(self._connection.getLibVersion()),
                hypervisor_version=version,
                machine_types=self._machine_types[version],
            )

    def _hypervisor_version(self) -> str:
        """Return QEMU's version, or the last known one while QEMU is missing or cannot run."""
        try:
            return version_text(self._connection.getVersion())
        except libvirt.libvirtError:
            if not self._machine_types:
                raise
            return next(iter(self._machine_types))

    def networks(self) -> list[HostNetwork]:
        """Return the bridges of libvirt's active networks, if the driver supports networks."""
        found = []
        with self._translate_errors("", Operation.CHANGE), ignoring(libvirt.VIR_ERR_NO_SUPPORT):
            up = libvirt.VIR_CONNECT_LIST_NETWORKS_ACTIVE
            for network in self._connection.listAllNetworks(up):
                # A network may have no bridge, or may disappear during the scan.
                with contextlib.suppress(libvirt.libvirtError):
                    bridge = network.bridgeName()
                    found.append(HostNetwork(bridge=bridge, libvirt_network=network.name()))
        return found

    def domains(self) -> tuple[list[DomainStatus], list[str]]:
        """Return the status of each domain that vmpool manages, and the names of all others.

        Stale PID file links of adopted guests are removed as a side effect.
        """
        managed: list[DomainStatus] = []
        unmanaged: list[str] = []
        with self._translate_errors("", Operation.CHANGE):
            domains = self._connection.listAllDomains(0)
            self._adopted.remove_stale_links(
                {domain.name(): domain.UUIDString() for domain in domains}
            )
            for domain in domains:
                # A domain may disappear during the scan.
                with ignoring(libvirt.VIR_ERR_NO_DOMAIN):
                    if status := self._status(domain):
                        managed.append(status)
                    else:
                        unmanaged.append(domain.name())
        return managed, unmanaged

    def domain_status(self, vm_uuid: str) -> DomainStatus | None:
        """Return the status of the VM's domain, or None if it is missing or unmanaged."""
        with self._translate_errors(vm_uuid, Operation.CHANGE), ignoring(libvirt.VIR_ERR_NO_DOMAIN):
            domain = self._find(vm_uuid)
            return self._status(domain) if domain else None
        return None

    def migration_status(self, vm_uuid: str, incarnation: int) -> MigrationStatus:
        """Return whether an incarnation is here, leaving, or paused by a failed hand-over.

        The result is NOT_HERE if the domain is missing, inactive, still incoming or of another
        incarnation.
        """
        status = self.domain_status(vm_uuid)
        if status is None or status.observation.incarnation != incarnation or not status.is_active:
            return MigrationStatus.NOT_HERE
        if status.is_leaving:
            return MigrationStatus.UNDER_WAY
        if status.is_incoming:
            return MigrationStatus.NOT_HERE
        return MigrationStatus.UNDECIDED if status.is_paused_for_migration else MigrationStatus.HERE

    def on_migration(self, vm_uuid: str, action: Callable[[Any], T]) -> T | None:
        """Call `action` with the domain of a migrating VM, or return None if the guest is gone."""
        with (
            self._translate_errors(vm_uuid, Operation.CHANGE),
            ignoring(libvirt.VIR_ERR_NO_DOMAIN, libvirt.VIR_ERR_OPERATION_INVALID),
        ):
            domain = self._find(vm_uuid)
            return action(domain) if domain else None
        return None

    def start(self, vm_uuid: str, incarnation: int, xml: str, *, paused: bool) -> DomainStatus:
        """Define and start a domain, and return its status.

        Nothing is changed if the incarnation is already running or paused. An inactive definition
        of the same or an older incarnation is replaced.

        Raises:
            DomainExists: the existing domain is unmanaged, active, or of a newer incarnation.
        """
        with self._translate_errors(vm_uuid, Operation.START):
            if status := self._clear_leftovers(vm_uuid, incarnation):
                return status
            flags = libvirt.VIR_DOMAIN_START_PAUSED if paused else 0
            return self._define_and_create(
                (vm_uuid, incarnation), xml, lambda x, _: x.createWithFlags(flags), is_boot=True
            )

    def _define_and_create(
        self,
        guest: tuple[str, int],
        xml: str,
        create: Callable[[Any, str], None],
        *,
        is_boot: bool = False,
    ) -> DomainStatus:
        """Prepare the host, define the domain, call `create(domain, xml)`; return the status.

        For a boot, the devices get their recorded addresses. A saved guest keeps those in `xml`.
        The domain is undefined again if `create` fails with a libvirt error. `guest` is the VM's
        UUID and the incarnation.
        """
        vm_uuid, incarnation = guest
        discard_job_rules(vm_uuid)
        xml = prepare_host(self._connections.uri, xml, is_resume=not is_boot)
        connection = self._connection
        domain = define_with_addresses(connection, xml) if is_boot else connection.defineXML(xml)
        record_response = self._announce_start(vm_uuid, incarnation)
        try:
            retry_ebtables_conflict(create, domain, xml)
        except libvirt.libvirtError:
            if self.is_alive():
                record_response()
                self._undefine(domain)
            raise
        record_response()
        status = self._status(self._connection.lookupByUUIDString(vm_uuid))
        assert status is not None
        return status

    def _clear_leftovers(self, vm_uuid: str, incarnation: int) -> DomainStatus | None:
        """Return the incarnation's status if it is running or paused.

        Otherwise undefine any stale definition, and return None.

        Raises:
            DomainExists: the existing domain is unmanaged, active, or of a newer incarnation.
        """
        domain = self._find(vm_uuid)
        if domain is None:
            return None
        status = self._status(domain)
        if status is not None and status.is_up(incarnation):
            return status
        if status is None or status.is_active or status.observation.incarnation > incarnation:
            raise DomainExists(vm_uuid, str(domain.ID()))
        self._undefine(domain)
        return None

    def is_saving(self, vm_uuid: str) -> bool:
        """Return whether libvirt is writing the domain's memory to a file."""
        with self._translate_errors(vm_uuid, Operation.CHANGE):
            domain = self._find(vm_uuid)
            return bool(domain) and current_job(domain).get(OPERATION) == SAVING

    def save(self, vm_uuid: str, incarnation: int, path: Path) -> None:
        """Write the running domain's memory to `path`, and undefine the domain.

        A repeated call succeeds if the domain has stopped and `path` is a complete image of the VM.

        Raises:
            VmBadPowerState: the incarnation is paused, or has stopped without such an image.
        """
        with self._translate_errors(vm_uuid, Operation.CHANGE):
            domain = self._find(vm_uuid)
            status = self._status(domain) if domain else None
            is_up = status is not None and status.is_up(incarnation)
            if status is not None and is_up:
                assert_running(status)
                self._wake_if_asleep(domain, status)
                save(domain, path)
            elif not is_image_of(self._connection, path, vm_uuid):
                raise translate_error(NO_DOMAIN, "", vm_uuid=vm_uuid, operation=Operation.CHANGE)
            if status is not None and status.observation.incarnation == incarnation:
                self._undefine(domain)

    def restore(
        self, vm_uuid: str, incarnation: int, path: Path, definition: Callable[[Any, Path], str]
    ) -> DomainStatus:
        """Restore a paused domain from the memory image `path`, and return its status.

        Nothing is changed if the incarnation is already running or paused. An inactive definition
        of the same or an older incarnation is replaced. `definition(connection, path)` returns the
        domain XML to use. The CPU description in the image is adapted to this host's QEMU.

        Raises:
            DomainExists: the existing domain is unmanaged, active, or of a newer incarnation.
            VmHasNoSuspendVdi: `path` is missing, or is not an image of this VM.
        """
        with self._translate_errors(vm_uuid, Operation.START):
            if status := self._clear_leftovers(vm_uuid, incarnation):
                return status
            if not is_image_of(self._connection, path, vm_uuid):
                raise VmHasNoSuspendVdi(vm_uuid)
            xml = definition(self._connection, path)
            update_cookie(path, lambda cookie: adapt_cookie(cookie, xml, self.qemu_host()))
            return self._define_and_create(
                (vm_uuid, incarnation), xml, lambda _, xml: restore(self._connection, path, xml)
            )

    def set_state(self, vm_uuid: str, incarnation: int, state: DomainState) -> DomainStatus:
        """Pause the VCPUs if `state` is PAUSED, or else resume them, and return the status.

        Raises:
            VmBadPowerState: the incarnation is neither running nor paused.
        """
        with self._translate_errors(vm_uuid, Operation.CHANGE):
            domain, status = self._active_domain(vm_uuid, incarnation)
            if status.observation.state is state:
                return status
            clear_pause_marks(self._uri, vm_uuid)
            if state is DomainState.PAUSED:
                self._wake_if_asleep(domain, status)
                domain.suspend()
            else:
                self._resume(domain)
            return self._active_domain(vm_uuid, incarnation)[1]

    def wake(self, vm_uuid: str, incarnation: int) -> None:
        """Send the incarnation's guest a wake-up event if it is asleep. This is safe at any time."""
        with self._translate_errors(vm_uuid, Operation.CHANGE), ignoring(libvirt.VIR_ERR_NO_DOMAIN):
            if (found := self._find_sleeping(vm_uuid, incarnation)) and self.driver == "qemu":
                wake(found[0])

    def ensure_awake(self, vm_uuid: str, incarnation: int) -> None:
        """Wake the incarnation's guest for a command, if libvirt shows it as asleep.

        Raises:
            OperationNotAllowed: the guest has not woken.
        """
        with self._translate_errors(vm_uuid, Operation.CHANGE), ignoring(libvirt.VIR_ERR_NO_DOMAIN):
            if found := self._find_sleeping(vm_uuid, incarnation):
                self._wake_if_asleep(*found)

    def _find_sleeping(self, vm_uuid: str, incarnation: int) -> tuple[Any, DomainStatus] | None:
        domain = self._find(vm_uuid)
        is_asleep = domain and domain.state()[0] == libvirt.VIR_DOMAIN_PMSUSPENDED
        status = self._status(domain) if is_asleep else None
        return (domain, status) if status is not None and status.is_up(incarnation) else None

    def _wake_if_asleep(self, domain: Any, status: DomainStatus) -> None:
        if not status.observation.is_asleep:
            return
        if self.driver == "qemu":
            wake_and_resync(domain)
        if domain.state()[0] == libvirt.VIR_DOMAIN_PMSUSPENDED:
            raise OperationNotAllowed(
                "the guest is asleep (ACPI S3) and does not stay awake; disable sleep in the guest,"
                " or force a shutdown"
            )

    def _resume(self, domain: Any) -> None:
        domain.resume()
        state, reason = domain.state()
        is_ignored = state == libvirt.VIR_DOMAIN_PAUSED and not disk_error(
            self._uri, domain, state, reason
        )
        if is_ignored and self.driver == "qemu":
            # The guest may have fallen asleep unnoticed by libvirt, or may be powering off.
            with contextlib.suppress(libvirt.libvirtError):
                wake_and_resync(domain)

    def shutdown(self, vm_uuid: str, incarnation: int) -> None:
        """Send the guest an ACPI power button event, without waiting for the shutdown.

        Drivers other than QEMU use their default shutdown method.

        Raises:
            VmBadPowerState: the incarnation is paused or not running.
        """
        with self._translate_errors(vm_uuid, Operation.CHANGE):
            domain = self._running_domain(vm_uuid, incarnation)
            if self.driver == "qemu":
                domain.shutdownFlags(libvirt.VIR_DOMAIN_SHUTDOWN_ACPI_POWER_BTN)
            else:
                domain.shutdown()

    def change_running(
        self, vm_uuid: str, incarnation: int, action: Callable[[Any], None]
    ) -> DomainStatus:
        """Call `action` with the running domain, and return the domain's new status.

        Raises:
            VmBadPowerState: the incarnation is paused or not running, or has stopped afterwards.
        """
        self.on_running(vm_uuid, incarnation, action)
        with self._translate_errors(vm_uuid, Operation.CHANGE):
            return self._active_domain(vm_uuid, incarnation)[1]

    def on_running(self, vm_uuid: str, incarnation: int, action: Callable[[Any], None]) -> None:
        """Call `action` with the incarnation's running libvirt domain.

        Raises:
            VmBadPowerState: the incarnation is paused or not running.
        """
        with self._translate_errors(vm_uuid, Operation.TUNE):
            action(self._running_domain(vm_uuid, incarnation))

    def on_libvirt(self, action: Callable[[Any], T]) -> T:
        """Call `action` with the raw connection. `action` must translate libvirt's errors."""
        return action(self._connection)

    def on_domain(self, vm_uuid: str, incarnation: int, action: Callable[[Any], T]) -> T:
        """Call `action` with the running or paused libvirt domain, and return its result.

        Raises:
            VmBadPowerState: the incarnation is neither running nor paused.
        """
        with self._translate_errors(vm_uuid, Operation.TUNE):
            return action(self._active_domain(vm_uuid, incarnation)[0])

    def on_process(self, vm_uuid: str, incarnation: int, action: Callable[[Any], T]) -> T:
        """Call `action` with the libvirt domain, and return its result.

        Unlike `on_domain`, this also accepts a crashed guest whose process still exists.

        Raises:
            VmBadPowerState: the incarnation has no process on this host.
        """
        with self._translate_errors(vm_uuid, Operation.TUNE):
            domain = self._find(vm_uuid)
            status = self._status(domain) if domain else None
            if status is None or not status.is_present(incarnation):
                raise translate_error(NO_DOMAIN, "", vm_uuid=vm_uuid, operation=Operation.CHANGE)
            return action(domain)

    def destroy(self, vm_uuid: str, incarnation: int) -> None:
        """Stop and undefine the incarnation's domain, if any, even if it is still migrating in.

        Raises:
            DomainExists: the VM's domain is unmanaged, or belongs to another incarnation.
        """
        with self._translate_errors(vm_uuid, Operation.CHANGE), ignoring(libvirt.VIR_ERR_NO_DOMAIN):
            domain = self._find(vm_uuid)
            if domain is None:
                return
            status = self._status(domain)
            if status is None or status.observation.incarnation != incarnation:
                raise DomainExists(vm_uuid, str(domain.ID()))
            self._stop(domain)
            self._undefine(domain)

    def settle_incoming(self, vm_uuid: str, incarnation: int) -> DomainStatus | None:
        """Resume a migrated guest that has arrived completely, or destroy an incomplete copy.

        A running guest, and a domain of another incarnation, are left unchanged.

        Returns:
            The domain's status, or None if the incarnation is not active on this host afterwards.
        """
        with self._translate_errors(vm_uuid, Operation.CHANGE), ignoring(libvirt.VIR_ERR_NO_DOMAIN):
            domain = self._find(vm_uuid)
            status = self._status(domain) if domain else None
            if status is None or status.observation.incarnation != incarnation:
                return None
            if status.is_up(incarnation):
                # Avoid `set_state`, whose additional query would prolong the downtime.
                if status.observation.state is DomainState.RUNNING:
                    return status
                self._resume(domain)
                return self._active_domain(vm_uuid, incarnation)[1]
            if not status.is_incoming:
                return status if status.is_active else None
            self._stop(domain)
        return None

    def kill(self, vm_uuid: str) -> None:
        """Forcibly stop the VM's domain, of any incarnation, and keep its definition.

        Nothing is done if the domain is missing or has already stopped.
        """
        with self._translate_errors(vm_uuid, Operation.CHANGE):
            if domain := self._find(vm_uuid):
                self._stop(domain)

    def migrate(self, vm_uuid: str, incarnation: int, target: MigrationTarget) -> None:
        """Live-migrate a running domain to `target`, and then delete its local NVRAM file.

        The call blocks until the guest has arrived, paused, at the destination. libvirt continues
        the migration even if the caller exits.

        Raises:
            VmBadPowerState: the incarnation is paused or not running.
        """
        with self._translate_errors(vm_uuid, Operation.MIGRATE):
            migrate(self._running_domain(vm_uuid, incarnation), vm_uuid, target)
        # libvirt does not delete the NVRAM file on the source.
        remove_nvram(self._connections.uri, domain_name(vm_uuid))

    def abort_job(self, vm_uuid: str, operations: tuple[int, ...]) -> None:
        """Abort the domain's job, if it is one of these libvirt operations."""
        with (
            self._translate_errors(vm_uuid, Operation.CHANGE),
            ignoring(libvirt.VIR_ERR_OPERATION_INVALID),
        ):
            domain = self._find(vm_uuid)
            if domain and current_job(domain).get(OPERATION) in operations:
                domain.abortJob()

    def _find(self, vm_uuid: str) -> Any:
        """Return the libvirt domain with this UUID, or None."""
        with ignoring(libvirt.VIR_ERR_NO_DOMAIN):
            return self._connection.lookupByUUIDString(vm_uuid)
        return None

    def _active_domain(self, vm_uuid: str, incarnation: int) -> tuple[Any, DomainStatus]:
        """Return the incarnation's domain and status, or raise unless it is running or paused."""
        domain = self._find(vm_uuid)
        status = self._status(domain) if domain else None
        if status is None or not status.is_up(incarnation):
            raise translate_error(NO_DOMAIN, "", vm_uuid=vm_uuid, operation=Operation.CHANGE)
        return domain, status

    def _running_domain(self, vm_uuid: str, incarnation: int) -> Any:
        """Return the incarnation's domain with its guest awake, or raise unless it is running."""
        domain, status = self._active_domain(vm_uuid, incarnation)
        assert_running(status)
        self._wake_if_asleep(domain, status)
        return domain

    def _status(self, domain: Any) -> DomainStatus | None:
        """Return the status of a libvirt domain, or None if it lacks vmpool's metadata.

        As a side effect, the PID file link of an active adopted guest is created if it is missing.
        """
        xml = observe_xml(domain)
        metadata = read_metadata(xml)
        if metadata is None:
            return None
        vm_uuid, domid = metadata.vm_uuid, domain.ID()
        state, reason = domain.state()
        _, _, memory_kib, vcpus, _ = domain.info()
        # Derived from `state` instead of a second query. The domain may stop between two calls, and
        # a reason code means something different in each state.
        is_active = state != libvirt.VIR_DOMAIN_SHUTOFF
        if is_active:
            self._adopted.ensure_link(metadata.vm_uuid, domain.name())
            self._oom_kills.note_active(metadata.vm_uuid, domid)
        consoles = read_consoles(xml)
        job, wait_s = read_activity(domain, self._timed_out) if is_active else ({}, None)
        is_leaving = job.get(OPERATION) == MIGRATION_OUT
        observation = DomainObservation(
            vm_uuid=metadata.vm_uuid,
            incarnation=metadata.incarnation,
            state=self._state_of(domain, state, reason, is_leaving=is_leaving),
            domid=domid if is_active else -1,
            memory_actual=memory_kib * KIB if is_active else 0,
            memory_size=memory_size(xml, metadata.config) if is_active else 0,
            vcpus=vcpus if is_active else 0,
            console_rfb=consoles.rfb if is_active else "",
            console_vt100=consoles.vt100 if is_active else "",
            cpu_flags={
                "vendor": self._cpu["vendor"],
                **read_hardware(xml, metadata.config.cpu, self._guest_cpu),
                **read_used_enlightenments(xml, metadata.config),
            }
            if is_active
            else {},
            nics=read_nics(xml) if is_active else (),
            disks=read_disks(xml) if is_active else None,
            addresses=read_addresses(xml) if is_active and self.driver == "qemu" else {},
            pci_devices=metadata.config.pci_devices if is_active else (),
            ended=None if is_active else self._resets.stop_cause(metadata.vm_uuid, reason),
            disk_error=disk_error(self._uri, domain, state, reason),
            is_asleep=state == libvirt.VIR_DOMAIN_PMSUSPENDED,
        )
        if observation.ended is DomainChange.CRASHED and self._oom_kills.was_killed(vm_uuid):
            observation = structs.replace(observation, is_oom_killed=True)
        status = DomainStatus(observation=observation, state=state, reason=reason, wait_s=wait_s)
        is_paused = observation.state is DomainState.PAUSED
        is_arriving = is_paused and is_incoming(domain, metadata.incarnation, job)
        return replace(status, is_leaving=is_leaving, is_incoming=is_arriving)

    def _state_of(self, domain: Any, state: int, reason: int, *, is_leaving: bool) -> DomainState:
        if is_paused_for(self._uri, domain, PauseMark.HELD, (state, reason)):
            return DomainState.RUNNING  # For clients, a snapshot never stops the VM.
        return state_of(state, reason, is_leaving=is_leaving)

    def _stop(self, domain: Any) -> None:
        with ignoring(libvirt.VIR_ERR_OPERATION_INVALID, libvirt.VIR_ERR_NO_DOMAIN):
            domain.destroy()

    def _undefine(self, domain: Any) -> None:
        self._adopted.forget(domain.UUIDString())
        self._resets.forget(domain.UUIDString())
        self._timed_out.discard(domain.UUIDString())
        self._oom_kills.forget(domain.UUIDString())
        clear_pause_marks(self._uri, domain.UUIDString())
        discard_job_rules(domain.UUIDString())
        with ignoring(libvirt.VIR_ERR_NO_DOMAIN):
            if self.driver == "qemu":
                flags = libvirt.VIR_DOMAIN_UNDEFINE_MANAGED_SAVE
                domain.undefineFlags(flags | libvirt.VIR_DOMAIN_UNDEFINE_NVRAM)
            else:
                domain.undefine()

    @contextlib.contextmanager
    def _translate_errors(self, vm_uuid: str, operation: Operation) -> Iterator[None]:
        try:
            yield
        except libvirt.libvirtError as error:
            if not self.is_alive():
                raise HypervisorUnavailable(str(error)) from error
            code, text = error.get_error_code(), error.get_error_message()
            raise translate_error(code, text, vm_uuid=vm_uuid, operation=operation) from error
