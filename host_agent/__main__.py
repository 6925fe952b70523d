"""Assembles the agent and runs it. `vmpool-agent` gets here through service.py.

Exit codes:

- 0: stopped by a signal.
- 1: an internal error, with its traceback, or an exit that still waits for stalled storage.
- 2: the configuration is invalid.
- 3: an external resource is unavailable (the journal, a port or the watchdog, or NATS on a host
  without guests).
- 4: another agent is using the same data directory.
- Above 128: killed by the signal with that number minus 128.

On SIGTERM or SIGINT the agent stops accepting commands and exits. The next agent resumes the
commands in progress. Guests keep running until the watchdog's deadline.
"""

import asyncio
import os
import traceback

import shared.process.lean_imports  # noqa: F401 - before all that logs
from host_agent.shell.commands.marks import MarkRequests
from host_agent.shell.metrics.endpoint import serving_metrics
from host_agent.shell.networks.group_filter import can_filter
from host_agent.shell.networks.mesh import HostMesh, can_build_mesh
from host_agent.shell.storage.heartbeat_location import HeartbeatLocation
from shared.protocol.guest_networks import PRIVATE_NETWORKS, SECURITY_GROUPS
from shared.protocol.version import PROTOCOL_VERSION

# isort: split
import argparse
import contextlib
import fcntl
import logging
import signal
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import structlog

from host_agent.config import AgentConfig, host_name, load_config
from host_agent.shell.agent import Agent
from host_agent.shell.certificate import HostCertificate
from host_agent.shell.console_logs import ConsoleLogService
from host_agent.shell.consoles import ConsoleService
from host_agent.shell.diagnostics import Diagnostics
from host_agent.shell.host_console.process import HostConsole
from host_agent.shell.hypervisors import (
    QEMU,
    Backends,
    choose_backends,
    daemon_of,
    uses_migration_proxy,
)
from host_agent.shell.incoming_migration.firewall import MigrationPorts
from host_agent.shell.incoming_migration.foreign import NO_FOREIGN_CAS, ForeignAuthorities
from host_agent.shell.incoming_migration.proxy import LIBVIRT_TLS_PORT, MigrationProxy
from host_agent.shell.lease.cloned_host import report_clone
from host_agent.shell.lease.kernel_watchdog import (
    DeviceSearch,
    DeviceSelector,
    describe_configured,
    owns_machine,
)
from host_agent.shell.lease.loop import has_authority
from host_agent.shell.lease.peers import TcpPeers
from host_agent.shell.lease.watchdog_pipe import (
    NO_DEVICE,
    HardwareWatchdog,
    NoWatchdog,
    PipeWatchdog,
    Targets,
)
from host_agent.shell.machine import (
    CLONE_ADVICE,
    CLONE_ERROR,
    boot_id,
    is_clone,
    source_address_for,
    this_machine,
)
from host_agent.shell.machine_requests import RSYSLOG_RULES, MachineRequests
from host_agent.shell.metrics.archive import MetricsArchive
from host_agent.shell.metrics.loop import MetricsCollector
from host_agent.shell.ports.journal import Journal, open_journal, set_journal_aside
from host_agent.shell.ports.metrics import Metrics
from host_agent.shell.ports.probes import Probe
from host_agent.shell.ports.watchdog import Watchdog
from host_agent.shell.qemu.processes import guest_images, guest_mounts, shared_mounts
from host_agent.shell.qemu.variable_copies import VariableCopies
from host_agent.shell.reports.host_facts import publish_facts
from host_agent.shell.reports.storage_watch import GuestFiles
from host_agent.shell.request_router import RequestRouter, serving_requests
from host_agent.shell.transfers.nbd_exports import nbd_exports
from shared.hardware.host_conditions import Dependency
from shared.hardware.host_facts import KernelWatchdog, WatchdogState
from shared.images.nbd import remove_stale_socket_directories
from shared.messaging.login import nats_credentials
from shared.messaging.nats_bus import NatsBus, connect, connect_in_background
from shared.messaging.topics import Topics
from shared.process import event_loop
from shared.process.config import ConfigError
from shared.process.files import write_atomically
from shared.process.launcher_client import LAUNCHER
from shared.process.logs import log_as_json
from shared.process.priority import reset_priority_on_fork
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import LeaseRequest
from shared.protocol.requests.console_log import CONSOLE_LOG
from shared.protocol.requests.diagnostics import HOST_REPORTS
from shared.protocol.requests.frame_filter import FRAME_FILTER
from shared.settings.ha_timeout import TIMEOUT_S_MIN
from shared.tls.contexts import GUESTS_CA_FILE, TlsSettings

EXIT_CONFIG: Final = 2
EXIT_UNAVAILABLE: Final = 3
EXIT_LOCKED: Final = 4
CONNECT_TIMEOUT_S: Final = 30.0
AUTO: Final = "auto"
JOURNAL: Final = "journal.sqlite"
INSTALLED_DATA_DIR: Final = Path("/var/lib/vmpool/agent")
GUEST_FILES: Final = GuestFiles(guest_mounts, guest_images, shared_mounts)

log = structlog.get_logger(__name__)

Loop = Callable[[], Coroutine[Any, Any, None]]


class DataDirectoryLockedError(OSError):
    """Another agent is using the data directory."""


@contextlib.contextmanager
def lock_data_directory(directory: Path) -> Iterator[None]:
    """Create and lock the data directory, so that two agents never write the same journal.

    Raises:
        DataDirectoryLockedError: another agent holds the lock.
    """
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor = os.open(directory / "agent.lock", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise DataDirectoryLockedError(f"another agent is already using {directory}") from error
        yield
    finally:
        os.close(descriptor)


def with_identity(config: AgentConfig) -> AgentConfig:
    """Return `config` with defaults filled in for the host's UUID and address.

    The UUID is generated once and stored in the data directory. The address defaults to the
    machine's host name.
    """
    uuid_file = Path(config.data_dir) / "host_uuid"
    host_uuid = config.host_uuid
    if not host_uuid:
        if not uuid_file.exists():
            write_atomically(uuid_file, str(uuid.uuid4()).encode())
        host_uuid = uuid_file.read_text().strip()
    return replace(config, host_uuid=host_uuid, address=config.address or host_name())


def kernel_watchdog_of(config: AgentConfig) -> DeviceSelector | KernelWatchdog:
    """Return the selector of the host's kernel watchdog, or else the fixed fact to report.

    Only an installed agent with QEMU guests and a machine of its own selects a device. Any other
    agent would reset a machine that it shares.
    """
    if config.watchdog_device != AUTO:
        return describe_configured(config.watchdog_device) if config.watchdog_device else NO_DEVICE
    is_installed = Path(config.data_dir) == INSTALLED_DATA_DIR
    if is_installed and config.hypervisor_uri.startswith(QEMU) and owns_machine():
        return DeviceSelector(DeviceSearch().run)
    return KernelWatchdog(state=WatchdogState.SHARED_MACHINE)


def heartbeat_store_of(config: AgentConfig, backends: Backends) -> HeartbeatLocation | None:
    """Return the store for the storage heartbeat: the shared directory, or else a shared SR.

    The result is None for a simulated host without a shared directory.
    """
    shared = config.storage_directory if config.storage_shared else ""
    if not shared and not config.hypervisor_uri.startswith(QEMU):
        return None
    file = Path(config.data_dir) / "heartbeat.json"
    return HeartbeatLocation(
        config.host_uuid, file, shared_directory=shared, ceph_tool=backends.ceph_tool
    )


def _prepare_heartbeats(agent: Agent, location: HeartbeatLocation | None) -> list[Loop]:
    """Let the agent follow the pool's heartbeat SR, and return the loop that stores that choice."""
    if location is None:
        return []
    agent.use_heartbeat_location(location)
    return [location.save_periodically]


def watchdog_of(config: AgentConfig, targets: Callable[[UnboundGuests], Targets]) -> Watchdog:
    """Return the watchdog that stops the guests if the agent hangs, or NoWatchdog if disabled."""
    directory = Path(config.data_dir)
    if not config.watchdog_enabled:
        return NoWatchdog(directory)
    hardware = None
    if config.watchdog_device not in ("", AUTO):
        hardware = HardwareWatchdog(device=config.watchdog_device, timeout_s=TIMEOUT_S_MIN)
    return PipeWatchdog(directory, targets, hardware=hardware, devices=kernel_watchdog_of(config))


@asynccontextmanager
async def assemble_agent(config: AgentConfig) -> AsyncIterator[tuple[Agent, list[Loop]]]:
    """Build an agent, yield it with the background loops to run beside it, and close it on exit.

    The metrics endpoint is already serving when the agent is yielded, and the request handlers as
    soon as NATS is connected. On a clone of a host, this function reports it and never yields.

    Raises:
        OSError: an external resource is unavailable.
    """
    directory, backends = Path(config.data_dir), choose_backends(config)
    watchdog, metrics = await _prepare_watchdog(config, backends), Metrics()
    async with contextlib.AsyncExitStack() as stack:
        if config.metrics_port:
            await stack.enter_async_context(serving_metrics(metrics.registry, config.metrics_port))
        journal = await _open_journal(config, backends)
        stack.push_async_callback(journal.close)
        bus = await stack.enter_async_context(_connect_nats(config, backends))
        stack.push_async_callback(watchdog.close)
        peers, machine = _peers(config), await _identify_machine(config, bus)
        agent = Agent(
            config,
            bus=bus,
            journal=journal,
            hypervisor=backends.hypervisor,
            storage=backends.storage,
            luns=backends.luns,
            daemon=daemon_of(config, is_installed=directory == INSTALLED_DATA_DIR),
            coordinator=backends.coordinator,
            peers=peers,
            watchdog=watchdog,
            wall_clock=lambda: time.time_ns() // 1_000,
            metrics=metrics,
            guest_files=GUEST_FILES if config.hypervisor_uri.startswith(QEMU) else None,
            power=backends.power,
            shares=backends.shares,
            heartbeat_store=(heartbeats := heartbeat_store_of(config, backends)),
            machine=machine,
            foreign=_foreign_authorities(config),
        )
        peers.others = lambda: agent.lease.guard.others
        agent.conditions.add_source(backends.machine_probes)
        more = _prepare_heartbeats(agent, heartbeats) + await _prepare_nics(config, backends, agent)
        loops = await stack.enter_async_context(_serve_requests(config, bus, backends, agent))
        yield (
            agent,
            [
                *loops,
                *(partial(watch, agent.request_inventory) for watch in backends.watches),
                partial(agent.shares.run, agent.repeat_first_inventory),
                *(*backends.background_loops, *more, *_firmware_loops(agent, backends)),
                *_incoming_migration_loops(config, agent, backends),
            ],
        )


async def _open_journal(config: AgentConfig, backends: Backends) -> Journal:
    """Open the command journal. On a full disk, that succeeds only if the host has guests.

    The agent could not report that its guests are gone, so a lease would prevent their restart.
    """
    return await open_journal(
        Path(config.data_dir) / JOURNAL,
        commands_max=config.journal_commands_max,
        changes_max=config.journal_changes_max,
        may_postpone_start=await backends.hypervisor.has_guest_processes(),
    )


async def _prepare_watchdog(config: AgentConfig, backends: Backends) -> Watchdog:
    """Return the host's watchdog, and enforce a saved deadline again if its watchdog has died."""
    watchdog = watchdog_of(config, backends.watchdog_targets)
    if isinstance(watchdog, PipeWatchdog):
        await watchdog.revive()
    return watchdog


async def _prepare_nics(config: AgentConfig, backends: Backends, agent: Agent) -> list[Loop]:
    """Restore all that protects and connects the guests' NICs, and return its loops."""
    frame_loops = await _prepare_frame_filter(backends, agent)
    return frame_loops + await _prepare_guest_networks(config, backends, agent)


async def _prepare_frame_filter(backends: Backends, agent: Agent) -> list[Loop]:
    """Load the frame filter before any guest can start, and return its loops and the drift watch.

    The agent gets the capability FRAME_FILTER and the filter's probe. If the host has no frame
    filter, nothing is done and the list is empty.
    """
    if backends.frame_filter is None:
        return []
    await backends.frame_filter.prepare()
    agent.capabilities.append(FRAME_FILTER)
    check = backends.frame_filter.check
    agent.conditions.add(Probe(name="nftables", dependency=Dependency.FRAME_FILTER, check=check))
    frames = backends.frame_filter
    loops: list[Loop] = [frames.enforce, frames.follow_locks, frames.survey]
    if backends.drift:
        backends.drift.read_conditions = lambda: agent.conditions.conditions
        loops.append(backends.drift.run)
    return loops


async def _prepare_guest_networks(
    config: AgentConfig, backends: Backends, agent: Agent
) -> list[Loop]:
    """Restore the security groups and the mesh before any guest can start, and return their loops.

    Both need the migration proxy, which is the only place where a host can prepare for an arrival.
    """
    networks, frames = agent.networks, backends.frame_filter
    loops: list[Loop] = [networks.run, networks.hand_over]
    if urlsplit(config.hypervisor_uri).scheme == "simulated":
        agent.capabilities += (SECURITY_GROUPS, PRIVATE_NETWORKS)
    if frames is None or not uses_migration_proxy(config):
        return loops
    has_filter, has_mesh = await asyncio.gather(
        *map(asyncio.to_thread, (can_filter, can_build_mesh))
    )
    # A test that fails for a moment must not end the enforcement for running guests.
    networks.groups = frames.groups
    await frames.groups.prepare()
    agent.capabilities += [SECURITY_GROUPS] * has_filter + [PRIVATE_NETWORKS] * has_mesh
    mesh = HostMesh(Path(config.data_dir))
    if has_mesh or mesh.mesh.networks:
        networks.mesh = mesh
        await mesh.prepare()
        agent.conditions.add(
            Probe(name="the tunnel", dependency=Dependency.NETWORK, check=mesh.check)
        )
        loops.append(mesh.repair)
    return [*loops, frames.groups.enforce]


async def _identify_machine(config: AgentConfig, bus: NatsBus) -> MachineIdentity:
    """Return this machine's identity. On a clone of a host, report that and never return.

    An agent outside the installed data directory is not checked, and is identified only by the boot
    ID.
    """
    if Path(config.data_dir) != INSTALLED_DATA_DIR:
        # This agent shares a machine with others, or its data directory may be moved between
        # machines.
        return MachineIdentity(boot_id())
    machine = await asyncio.to_thread(this_machine)
    if await asyncio.to_thread(is_clone):
        log.error("agent.is_copy", why=CLONE_ERROR, advice=CLONE_ADVICE)
        address = ""
        with contextlib.suppress(OSError):
            address = source_address_for(urlsplit(config.nats_urls[0]).hostname or "")
        request = LeaseRequest(
            host=config.host_uuid,
            peer_address=address,
            machine=machine,
            is_copy=True,
            protocol=PROTOCOL_VERSION,
        )
        await report_clone(bus, Topics(config.pool).lease(config.host_uuid), request)
    return machine


@asynccontextmanager
async def _serve_requests(
    config: AgentConfig, bus: NatsBus, backends: Backends, agent: Agent
) -> AsyncIterator[list[Loop]]:
    """Serve the masters' queries and disk transfers, and yield the loops that the caller must run.

    The queries cover consoles, domains, transfers, metrics, NBD exports, VTPMs, the certificate,
    diagnostics, probes, agent restarts, log forwarding, migration checks and the frame filter. The
    metrics archive is opened, and a certificate is generated if the host has none.
    """
    tls = _tls(config) if config.client_tls else TlsSettings()
    streaming = agent.transfers.streams.serve(
        config.peer_listen, config.transfer_port, advertised=config.address, tls=tls
    )
    host_console = HostConsole(config.console_command, host_name())
    consoles = ConsoleService(backends.hypervisor, backends.consoles, host_console)
    logs = ConsoleLogService(backends.console_logs, backends.hypervisor)
    agent.capabilities += (CONSOLE_LOG, HOST_REPORTS)
    certificate, diagnostics = HostCertificate(config), Diagnostics(Path(config.data_dir))
    is_installed = Path(config.data_dir) == INSTALLED_DATA_DIR
    machine_requests = MachineRequests(agent.stop, RSYSLOG_RULES if is_installed else None)
    with (
        _open_collector(config, backends, agent) as collector,
        contextlib.closing(consoles),
        nbd_exports(
            backends.storage,
            listen=config.peer_listen,
            port=config.nbd_port,
            tls=certificate.tls,
            accepts_plain=not tls.certificate,
        ) as exports,
    ):
        router = RequestRouter(
            *(consoles.handle_request, logs.read, logs.sweep),
            *(backends.probe_storage, backends.probe_port, MarkRequests(backends.storage).handle),
            *(backends.hypervisor.find_domains, agent.transfers.handle),
            *(collector.query, exports.handle, backends.vtpms.handle_request),
            *(certificate.show_certificate, diagnostics.diagnose, diagnostics.collect_logs),
            *(diagnostics.read_package_status, diagnostics.read_service_log),
            *(machine_requests.restart, agent.supervisor.restart, machine_requests.forward_log),
            *([store.inspect] if (store := agent.heartbeat_location) else ()),
            *([backends.luns.probe] if backends.luns else ()),
            *([backends.migration_checks] if backends.migration_checks else ()),
            *([x.synchronize] if (x := backends.drift or backends.frame_filter) else ()),
            agent.networks.handle,
            may_answer=agent.lease.may_answer,
        )
        topic = Topics(config.pool).requests(config.host_uuid)
        async with streaming, serving_requests(bus, topic, router):
            yield [collector.run, logs.trim_periodically, _facts_loop(config, backends, agent)]


def _facts_loop(config: AgentConfig, backends: Backends, agent: Agent) -> Loop:
    return partial(
        publish_facts,
        Path(config.data_dir),
        virtualization=backends.virtualization,
        kernel_watchdog=agent.lease.kernel_watchdog,
        on_change=agent.request_inventory,
    )


@contextlib.contextmanager
def _open_collector(
    config: AgentConfig, backends: Backends, agent: Agent
) -> Iterator[MetricsCollector]:
    """Yield the metrics collector, whose archive is open during the block."""
    path = Path(config.data_dir) / "measurements.sqlite"
    with contextlib.closing(MetricsArchive(path)) as archive:
        yield MetricsCollector(
            backends.meter, archive, agent.report_free_memory, filesystems=agent.filesystems.current
        )


def _firmware_loops(agent: Agent, backends: Backends) -> list[Loop]:
    """Return the loop that copies the guests' UEFI variables, unless the host is simulated."""
    if (versions := backends.nvram_versions) is None:
        return []
    hypervisor, store = backends.hypervisor, backends.vtpms
    copies = VariableCopies(hypervisor, store, agent.lease, versions=versions, srs_of=agent.srs_of)
    return [copies.run]


def _incoming_migration_loops(config: AgentConfig, agent: Agent, backends: Backends) -> list[Loop]:
    """Return the loops that run the migration proxy and remove unneeded foreign CAs.

    The list is empty if libvirt accepts migrations directly, as on a host without vmpool's
    certificates.
    """
    if not uses_migration_proxy(config):
        return []
    assert backends.query_qemu is not None, "the migration proxy requires libvirt"
    tls, uri = _tls(config), urlsplit(config.migrate_uri)
    proxy = MigrationProxy(
        tls=tls,
        guests_ca_file=GUESTS_CA_FILE if GUESTS_CA_FILE.exists() else Path(config.tls_ca_file),
        query_arrivals=agent.expected_arrivals,
        query_qemu=backends.query_qemu,
        ports=MigrationPorts(cleanups=agent.cleanups),
        console_log_path=backends.console_logs.path,
        prepare_console_log=backends.console_logs.prepare,
        has_vtpm_state=backends.has_vtpm_state,
        fetch_policy=agent.networks.refresh,
    )
    if backends.drift:
        backends.drift.load_migration_firewall = proxy.ports.apply_rules
    return [
        partial(proxy.run, config.peer_listen, uri.port or LIBVIRT_TLS_PORT),
        partial(agent.foreign.run_cleanup, agent.lease.query_arrivals),
    ]


def _foreign_authorities(config: AgentConfig) -> ForeignAuthorities:
    if not uses_migration_proxy(config):
        return NO_FOREIGN_CAS
    return ForeignAuthorities(_tls(config), Path(config.data_dir))


def _peers(config: AgentConfig) -> TcpPeers:
    return TcpPeers(
        listen_host=config.peer_listen,
        port=config.peer_port,
        advertised_host=config.address,
        tls=_tls(config),
    )


@asynccontextmanager
async def _connect_nats(config: AgentConfig, backends: Backends) -> AsyncIterator[NatsBus]:
    """Yield the connection to NATS, which is established in the background if the host has guests.

    During a network outage, only a running agent keeps the watchdog from killing the guests.

    Raises:
        BusUnavailable: the host has no guests, and no server has accepted the connection in time.
    """
    urls, name, credentials = config.nats_urls, f"host-{config.host_uuid}", nats_credentials(config)
    lease_checks: dict[str, Callable[[bytes], bool]] = {
        Topics(config.pool).lease(config.host_uuid): has_authority
    }
    if await backends.hypervisor.has_guest_processes():
        async with connect_in_background(urls, name=name, credentials=credentials) as bus:
            bus.lease_checks = lease_checks
            yield bus
        return
    bus = await connect(urls, name=name, credentials=credentials, timeout_s=CONNECT_TIMEOUT_S)
    bus.lease_checks = lease_checks
    try:
        yield bus
    finally:
        await bus.close()


def _tls(config: AgentConfig) -> TlsSettings:
    return TlsSettings(
        certificate=config.tls_certificate, key=config.tls_key, authority=config.tls_ca_file
    )


async def run(config: AgentConfig) -> None:
    """Run the agent until it is stopped, normally by SIGTERM or SIGINT.

    A warning is logged first if the host's certificate or CA lacks extensions that strict clients
    need. If the leader has rejected the command journal as outdated, the journal file is set aside
    on exit.
    """
    _tls(config).warn_if_outdated()
    async with assemble_agent(config) as (agent, loops):
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, agent.stop)
        log.info("agent.started", host=config.host_uuid, pool=config.pool)
        await agent.run(*loops)
        log.info("agent.stopped")
    if agent.has_old_journal:
        set_journal_aside(Path(config.data_dir) / JOURNAL)


def start(config_file: Path | None) -> int:
    """Load the configuration, run the agent, and return the exit code.

    First, the launcher is started, the data directory is locked, and stale socket directories are
    removed. An invalid configuration, a locked directory or another OSError is printed to stderr,
    and gives the exit code 2, 4 or 3 respectively.
    """
    try:
        config = load_config(config_file)
        LAUNCHER.enable()
        with lock_data_directory(Path(config.data_dir)):
            remove_stale_socket_directories()
            event_loop.run(run(with_identity(config)))
    except ConfigError as error:
        return _fail(error, EXIT_CONFIG)
    except DataDirectoryLockedError as error:
        return _fail(error, EXIT_LOCKED)
    except OSError as error:
        return _fail(error, EXIT_UNAVAILABLE)
    return 0


def _fail(error: Exception, code: int) -> int:
    sys.stderr.write(f"vmpool-agent: {error}\n")
    return code


def main() -> None:
    """Parse the command line, set up JSON logging, run the agent and exit with its code."""
    parser = argparse.ArgumentParser(prog="vmpool-agent", description="Run the vmpool host agent.")
    parser.add_argument(
        "--config", type=Path, help="TOML configuration file; see docs/reference/configuration.md"
    )
    arguments = parser.parse_args()
    reset_priority_on_fork()
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr)
    log_as_json()
    code = 1
    try:
        code = start(arguments.config)
    finally:
        if sys.exception():
            traceback.print_exc()
        # A normal exit would wait for the threads that are blocked on stalled storage. The next
        # agent could then not renew the lease (see also stuck_exit.py).
        os._exit(code)


if __name__ == "__main__":
    main()
