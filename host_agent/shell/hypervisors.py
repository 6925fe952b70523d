"""Creates the hypervisor, storage and console backends that the configuration selects."""

from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from host_agent.config import AgentConfig
from host_agent.core.domains.topology_features import QemuHost
from host_agent.core.domains.xml import NAME_PREFIX
from host_agent.core.networks.filter_state import Tap
from host_agent.shell.disks.probes import DiskProbes
from host_agent.shell.drift.watch import DriftWatch
from host_agent.shell.incoming_migration.proxy import SYSTEM_URI
from host_agent.shell.lease.watchdog_pipe import Targets
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.libvirtd import Libvirtd
from host_agent.shell.luns.machine_luns import MachineLuns
from host_agent.shell.machine import boot_time_s
from host_agent.shell.networks.bridges import can_create_bridges
from host_agent.shell.networks.frame_filter import FrameFilter, ReadTaps
from host_agent.shell.networks.interfaces import MachineNetworks
from host_agent.shell.networks.open_ports import probe_port
from host_agent.shell.ports.consoles import Consoles
from host_agent.shell.ports.daemon import HypervisorDaemon
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.ports.luns import Luns
from host_agent.shell.ports.meter import Meter
from host_agent.shell.ports.probes import Probe
from host_agent.shell.ports.storage import Storage
from host_agent.shell.power import SYSTEMD, Power, machine_power
from host_agent.shell.qemu.console_logs import ConsoleLogs
from host_agent.shell.qemu.consoles import LocalConsoles
from host_agent.shell.qemu.firmware import nvram_versions
from host_agent.shell.qemu.pid_files import embedded_root, pid_link, run_directory
from host_agent.shell.qemu.system_disk import SystemDisks, state_directories
from host_agent.shell.qemu.vtpm_store import VtpmStore
from host_agent.shell.reports.machine_probes import machine_probes
from host_agent.shell.reports.resource_probes import memory_probe, system_disk_probe
from host_agent.shell.simulated.consoles import SimulatedConsoles
from host_agent.shell.simulated.images import SimulatedImages
from host_agent.shell.simulated.machine import DEMO_PCI_DEVICES, SimulatedMachine, SimulatedTimings
from host_agent.shell.simulated.machine_wide import (
    MachineWideHypervisor,
    ensure_vtpm_directory,
    images_directory,
    open_disks,
)
from host_agent.shell.simulated.metrics import SimulatedMeter
from host_agent.shell.simulated.open_ports import SimulatedPorts
from host_agent.shell.simulated.storage import SimulatedStorage
from host_agent.shell.storage.ceph.clients import CephClients
from host_agent.shell.storage.ceph.session import CephHost
from host_agent.shell.storage.heartbeat_location import CephTool
from host_agent.shell.storage.lvm.commands import LvmCommands
from host_agent.shell.storage.lvm.volume_groups import VolumeGroups
from host_agent.shell.storage.lvm.vtpms import LvmVtpms
from host_agent.shell.storage.pool_coordinator import PoolCoordinator
from host_agent.shell.storage.probe import probe_storage
from host_agent.shell.storage.shares import NfsMounts
from host_agent.shell.storage.without_nfs import NoNfsMounts, probe_without_nfs
from shared.hardware.host_facts import Virtualization
from shared.process.config import ConfigError
from shared.process.extras import LIBVIRT_PYTHON
from shared.protocol.fencing_exemptions import ALL_VMS, UnboundGuests
from shared.protocol.messages import HostDependencies
from shared.protocol.requests.metrics import PortProbeResult, ProbePort
from shared.protocol.requests.migration_checks import MigrationCheckRequest, MigrationCheckResponse
from shared.protocol.requests.probes import ProbeStorage, StorageProbeResult
from shared.storage.sr_types import SrDriver

SIMULATED_POLL_INTERVAL_S: Final = 0.5
QEMU: Final = "qemu"


@dataclass(frozen=True, slots=True, kw_only=True)
class Backends:
    """A hypervisor with its related backends: storage, consoles, metrics and others.

    `watchdog_targets` returns the processes that the watchdog must stop, given the guests that need
    no lease.
    """

    hypervisor: Hypervisor
    watchdog_targets: Callable[[UnboundGuests], Targets]
    storage: Storage
    consoles: Consoles
    console_logs: ConsoleLogs
    meter: Meter
    vtpms: VtpmStore
    shares: NfsMounts
    probe_storage: Callable[[ProbeStorage], Awaitable[StorageProbeResult]]
    probe_port: Callable[[ProbePort], Awaitable[PortProbeResult]]
    # Answers the masters' migration pre-checks. None if the backend has no such checks.
    migration_checks: (
        Callable[[MigrationCheckRequest], Awaitable[MigrationCheckResponse]] | None
    ) = None
    # None if the host is simulated.
    query_qemu: Callable[[], Awaitable[QemuHost]] | None = None
    has_vtpm_state: Callable[[str], bool] = lambda _: False
    # None if the host is simulated.
    nvram_versions: Callable[[], dict[str, int]] | None = None
    virtualization: Callable[[], Virtualization] = Virtualization
    # Stops or reboots the host.
    power: Power = Power()
    # Loops that run for as long as the agent does.
    background_loops: tuple[Callable[[], Coroutine[Any, Any, None]], ...] = ()
    # None if the agent does not manage the machine's networks.
    frame_filter: FrameFilter | None = None
    # None without a frame filter, or if the host is simulated.
    drift: DriftWatch | None = None
    # None if the host is simulated.
    luns: Luns | None = None
    coordinator: PoolCoordinator | None = None
    ceph_tool: CephTool | None = None
    machine_probes: Callable[[HostDependencies], Sequence[Probe]] = lambda _dependencies: ()
    # Loops that call their argument when the inventory has changed.
    watches: tuple[Callable[[Callable[[], None]], Coroutine[Any, Any, None]], ...] = ()


def choose_backends(config: AgentConfig) -> Backends:
    """Create the backends for `config.hypervisor_uri`, without opening the hypervisor.

    A simulated host is also marked as powered on.

    Raises:
        ConfigError: the URI is invalid, or libvirt's Python binding is missing.
    """
    uri = config.hypervisor_uri
    parts = urlsplit(uri)
    if parts.scheme == "simulated":
        return _simulated_backends(parts.path, dict(parse_qsl(parts.query)), config)
    if find_spec("libvirt") is None:
        raise ConfigError(f"hypervisor_uri: {parts.scheme} needs {LIBVIRT_PYTHON}")
    return _libvirt_backends(config)


def _libvirt_backends(config: AgentConfig) -> Backends:
    # Imported only here, so that the simulation runs without libvirt.
    from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor  # noqa: PLC0415
    from host_agent.shell.libvirt.meter import LibvirtMeter  # noqa: PLC0415
    from host_agent.shell.libvirt.migration_checks import MigrationChecker  # noqa: PLC0415
    from host_agent.shell.libvirt.taps import list_taps  # noqa: PLC0415
    from host_agent.shell.storage.ceph_vtpms import CephVtpms  # noqa: PLC0415
    from host_agent.shell.storage.drivers import machine_storage  # noqa: PLC0415
    from host_agent.shell.storage.volumes import PoolStorage  # noqa: PLC0415

    hypervisor, luns = LibvirtHypervisor(_libvirt_settings(config)), MachineLuns()
    ceph = CephHost(CephClients(PoolStorage(hypervisor).tool), hypervisor.inventory)
    coordinator = PoolCoordinator(luns, lvm := LvmCommands(), ceph)
    groups = VolumeGroups(lvm, luns, coordinator, cleanups=hypervisor.cleanups)
    lvm_vtpms, ceph_vtpms = LvmVtpms(groups), CephVtpms(PoolStorage(hypervisor))
    hypervisor.vtpms.store.volumes |= {SrDriver.LVM: lvm_vtpms, SrDriver.CEPH: ceph_vtpms}
    log_path = hypervisor.console_logs.path if uses_migration_proxy(config) else None
    frames = _frame_filter(config, partial(hypervisor.on_libvirt, list_taps))
    return Backends(
        hypervisor=hypervisor,
        watchdog_targets=partial(libvirt_targets, config.hypervisor_uri),
        storage=machine_storage(hypervisor, groups, coordinator),
        coordinator=coordinator,
        luns=luns,
        machine_probes=_machine_probes(config),
        watches=(hypervisor.memory.watch,),
        consoles=LocalConsoles(),
        console_logs=hypervisor.console_logs,
        meter=LibvirtMeter(hypervisor),
        vtpms=hypervisor.vtpms.store,
        shares=_nfs_mounts(config),
        probe_storage=probe_storage,
        probe_port=probe_port,
        background_loops=(
            *(each.start for each in (lvm_vtpms, ceph_vtpms)),
            hypervisor.vtpms.run,
            hypervisor.quiescer.run,
            hypervisor.migration_sockets.run,
            hypervisor.review_accelerator,
            hypervisor.guard_system_disk,
        ),
        frame_filter=frames,
        ceph_tool=PoolStorage(hypervisor).tool,
        drift=DriftWatch(Path(config.data_dir), hypervisor, frames) if frames else None,
        power=machine_power(config.power_command),
        migration_checks=MigrationChecker(hypervisor, log_path).check,
        query_qemu=hypervisor.query_qemu,
        has_vtpm_state=hypervisor.vtpms.is_tracked,
        nvram_versions=partial(nvram_versions, config.hypervisor_uri),
        virtualization=lambda: hypervisor.virtualization,
    )


def _machine_probes(config: AgentConfig) -> Callable[[HostDependencies], list[Probe]]:
    directory, uses_libvirtd = Path(config.data_dir), config.hypervisor_uri == SYSTEM_URI
    resources = (memory_probe(), system_disk_probe(SystemDisks(state_directories(directory))))
    fixed = [*machine_probes(directory, uses_libvirtd=uses_libvirtd), *resources]
    return lambda dependencies: [*fixed, *DiskProbes()(dependencies)]


def daemon_of(config: AgentConfig, *, is_installed: bool) -> HypervisorDaemon | None:
    """Return the host's libvirtd, or None if this agent may not restart it.

    By default only an installed agent may, because any other shares the machine's libvirtd.
    """
    command, uri = config.libvirtd_start_command, config.hypervisor_uri
    is_automatic = command == "auto"
    if (
        uri != SYSTEM_URI
        or not command
        or (is_automatic and not (is_installed and SYSTEMD.exists()))
    ):
        return None
    from host_agent.shell.libvirt.process import DaemonCheck  # noqa: PLC0415

    return Libvirtd(uri, "" if is_automatic else command, DaemonCheck(uri).query)


def _libvirt_settings(config: AgentConfig) -> LibvirtSettings:
    return LibvirtSettings(
        uri=config.hypervisor_uri,
        migrate_uri=config.migrate_uri,
        migrate_tls=config.migrate_tls,
        has_migration_proxy=uses_migration_proxy(config),
        accelerator=config.accelerator,
        kernel_directory=config.kernel_directory,
        console_directory=console_directory(config),
        suspend_directory=config.suspend_directory,
        vtpm_directory=f"{config.storage_directory or config.data_dir}/vtpm",
        vtpm_location_file=f"{config.data_dir}/vtpm_directory",
        memory_reserve=config.memory_reserve_mib << 20,
        state_directories=state_directories(Path(config.data_dir)),
        shares_vtpms=config.storage_shared and bool(config.storage_directory),
    )


def _nfs_mounts(config: AgentConfig) -> NfsMounts:
    return NfsMounts(Path(config.data_dir) / "shares.json", config.storage_share)


def uses_frame_filter(config: AgentConfig) -> bool:
    """Return whether the agent manages the machine's networks and runs the frame filter.

    This requires the system URI or the URI option `networks=real`, and a process that can create
    bridges.
    """
    options = dict(parse_qsl(urlsplit(config.hypervisor_uri).query))
    has_networks = config.hypervisor_uri == SYSTEM_URI or options.get("networks") == "real"
    return has_networks and can_create_bridges()


def _frame_filter(config: AgentConfig, read_taps: ReadTaps) -> FrameFilter | None:
    return FrameFilter(config, read_taps) if uses_frame_filter(config) else None


async def _no_taps() -> dict[str, Tap]:
    return {}


def uses_migration_proxy(config: AgentConfig) -> bool:
    """Return whether incoming migrations pass through the agent's migration proxy.

    That requires libvirt's system driver, a `qemu+tls` migration URI and vmpool's certificates.
    Otherwise libvirt accepts migrations directly.
    """
    has_certificates = bool(config.tls_certificate and config.tls_key and config.tls_ca_file)
    is_encrypted = urlsplit(config.migrate_uri).scheme == "qemu+tls"
    return config.hypervisor_uri == SYSTEM_URI and is_encrypted and has_certificates


def console_directory(config: AgentConfig) -> str:
    """Return the directory for the guests' serial console logs, or "" if there are none.

    A libvirt that accepts migrations directly keeps the source host's path of a log. Such a host
    therefore has logs only if `console_directory` is set.
    """
    parts = urlsplit(config.hypervisor_uri)
    is_local = parts.scheme == "simulated" or embedded_root(config.hypervisor_uri) is not None
    has_default = is_local or uses_migration_proxy(config)
    default = str(Path(config.data_dir).absolute() / "consoles") if has_default else ""
    return config.console_directory or default


def _simulated_backends(path: str, options: Mapping[str, str], config: AgentConfig) -> Backends:
    host, migrate_s = options.get("host", ""), options.get("migrate_s", "0")
    if not path or not host or not migrate_s.isdecimal():
        raise ConfigError(
            "hypervisor_uri: expected simulated:DIRECTORY?host=NAME, optionally with "
            "&migrate_s=SECONDS for slow migrations and &networks=real to use this machine's "
            "bridges and to mount NFS shares"
        )
    directory, has_real_networks = Path(path).resolve(), options.get("networks") == "real"
    hypervisor = MachineWideHypervisor(
        directory,
        host,
        timings=SimulatedTimings(migrate_s=float(migrate_s), poll_s=SIMULATED_POLL_INTERVAL_S),
        machine=SimulatedMachine(
            pci_devices=DEMO_PCI_DEVICES,
            guests_have_agents=True,
            boot_time_s=boot_time_s(),
            address=config.address,
            real_networks=MachineNetworks() if has_real_networks else None,
        ),
    )
    fabric = hypervisor.fabric
    # The host must have power, because its agent is starting.
    fabric.revive_host(host)
    images = SimulatedImages(images_directory(directory))
    storage = SimulatedStorage(open_disks(directory), host, images=images)
    console_logs = ConsoleLogs(console_directory(config))
    return Backends(
        hypervisor=hypervisor,
        watchdog_targets=lambda unbound: _simulated_targets(directory / host, unbound),
        storage=storage,
        consoles=SimulatedConsoles(fabric, host, console_logs),
        console_logs=console_logs,
        meter=SimulatedMeter(fabric, host),
        vtpms=VtpmStore(str(ensure_vtpm_directory(directory)), is_simulated=True),
        shares=_nfs_mounts(config) if has_real_networks else NoNfsMounts(),
        probe_storage=probe_storage if has_real_networks else probe_without_nfs,
        probe_port=SimulatedPorts(fabric, host).probe,
        power=Power(stop=hypervisor.reboot),
        frame_filter=_frame_filter(config, _no_taps),
    )


def _simulated_targets(directory: Path, unbound: UnboundGuests) -> Targets:
    """Return watchdog targets that delete the files of simulated guests not in `unbound`.

    The freeze command also deletes the files, but spares guests that are already frozen. The
    targets are empty if no guest needs a lease.
    """
    if ALL_VMS in unbound.vms:
        return Targets()
    # A shell script needs neither the lock, which a hung agent may hold, nor time for Python
    # imports.
    script = (
        'cd "$0" && for vm in *; do case " $* " in *" $vm "*) ;; *) {} rm -f -- "$vm" ;; esac; done'
    )
    arguments = (str(directory), *unbound.vms)
    return Targets(
        command=("sh", "-c", script.format(""), *arguments),
        # Only the agent can freeze a simulated guest.
        freeze_command=("sh", "-c", script.format('grep -qs is_frozen "$vm" ||'), *arguments),
    )


def libvirt_targets(uri: str, unbound: UnboundGuests) -> Targets:
    """Return the watchdog's targets: the PID files of all QEMU guests except `unbound`.

    `unbound` names the guests that need no lease, which self-fencing spares. The targets are empty
    if the driver is not QEMU, or if no guest needs a lease.
    """
    parts = urlsplit(uri)
    if not parts.scheme.startswith(QEMU) or ALL_VMS in unbound.vms:
        return Targets()
    directory = run_directory(uri)
    return Targets(
        pid_files=(f"{directory}/{NAME_PREFIX}*.pid",),
        spared=tuple(str(pid_link(directory, vm_uuid)) for vm_uuid in unbound.vms),
        process_name=QEMU,
        launcher_pid_file=f"{directory}/driver.pid",
    )
