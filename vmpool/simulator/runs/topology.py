"""Derives the machines, the storage and the boot times of a real pool from its state.

Facts that the event log lacks are assumed, and `assumptions_of` lists them.
"""

from typing import Final, NamedTuple

from pool_master.core.ha.planner import ALIVE
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import NATS_SERVERS_KEY
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
)
from pool_master.core.state.storage import Pbd
from pool_master.core.state.vm import Vm
from shared.settings.definitions import LOCK_RELEASE, READY_PORT
from shared.xenapi.refs import HostRef, is_null
from vmpool.simulator.memory.servers import SERVERS

ASSUMED_BOOT_TIME_S: Final = 30.0
# The end of the location of the SR that `vmpool pool init --shared` creates. The hosts write their
# storage heartbeats there.
HEARTBEAT_SR_SUFFIX: Final = "/storage"
# The number of nats-servers on the oldest machines of a pool with one, two, or more machines. The
# first of two machines also runs the arbiter.
DEFAULT_SERVERS: Final = {1: (1,), 2: (2, 1), SERVERS: (1,) * SERVERS}


class MachineRoles(NamedTuple):
    """One machine of a real pool. `host` is None if the machine runs no guests."""

    name: str
    uuid: str
    host: HostRef | None
    nats_servers: int

    @property
    def is_master(self) -> bool:
        """Whether the machine runs a master, as each machine with a nats-server does."""
        return self.nats_servers > 0


class BootTime(NamedTuple):
    """The time from a VM's start to its first response. `is_assumed` if it was never measured."""

    seconds: float
    is_assumed: bool


def machines_of(pool: Pool) -> tuple[MachineRoles, ...]:
    """Return the pool's hosts, followed by its machines that run no guests.

    If the log does not record which machines are masters, the result is that of a default
    installation: the masters are the leader, the machines without guests and the oldest hosts.
    """
    listed = pool.record.machines if pool.pools else {}
    machines = [MachineRoles(x.name_label, x.uuid, x.ref, 0) for x in pool.hosts.values()]
    machines += [
        MachineRoles(entry.get("name", uuid), uuid, None, 0)
        for uuid, entry in listed.items()
        if pool.host_of_uuid(uuid) is None
    ]
    servers = _recorded_servers(pool) or _assumed_servers(pool, machines)
    machines = [x._replace(nats_servers=servers.get(x.uuid, 0)) for x in machines]
    # A listed machine that is neither a host nor a master is still joining.
    return tuple(x for x in machines if x.host is not None or x.is_master)


def _recorded_servers(pool: Pool) -> dict[str, int]:
    """Return the number of nats-servers by machine UUID; empty if the log does not record it."""
    listed = pool.record.machines if pool.pools else {}
    counts = {uuid: entry.get(NATS_SERVERS_KEY, "") for uuid, entry in listed.items()}
    servers = {uuid: int(count) for uuid, count in counts.items() if count in {"1", "2"}}
    return servers if sum(servers.values()) <= SERVERS else {}


def _assumed_servers(pool: Pool, machines: list[MachineRoles]) -> dict[str, int]:
    counts = DEFAULT_SERVERS.get(min(len(machines), SERVERS), ())
    likely = sorted(machines, key=lambda x: x.host is not None and not _leads(pool, x))
    masters = [x.uuid for x in machines if x in likely[: len(counts)]]
    return dict(zip(masters, counts, strict=True))


def _leads(pool: Pool, machine: MachineRoles) -> bool:
    """Return whether the last elected master has the name with which this machine joined."""
    return pool.record.machines.get(machine.uuid, {}).get("name", machine.name) == pool.master


def leader_of(pool: Pool, machines: tuple[MachineRoles, ...]) -> MachineRoles:
    """Return the machine of the last elected master, or the first master if that is unknown."""
    masters = [machine for machine in machines if machine.is_master]
    return next((machine for machine in masters if _leads(pool, machine)), masters[0])


def boot_time_of(vm: Vm) -> BootTime:
    """Return the VM's last measured boot time, or an assumed one.

    With a `ready-port`, the boot ends when that port accepts connections. If that was never
    measured, the response of the guest agent is the best estimate.
    """
    has_port = READY_PORT.value_in(vm.config.other_config) is not None
    measured_s = vm.port_boot_s if has_port else vm.agent_boot_s
    return BootTime(measured_s or vm.agent_boot_s or ASSUMED_BOOT_TIME_S, not measured_s)


def _shared_directories(pool: Pool) -> dict[str, Pbd]:
    """Return one PBD for each location of a shared SR whose disks are files."""
    return {
        type_of(sr).parse(pbd.device_config).location: pbd
        for pbd in pool.pbds.values()
        if (sr := pool.srs[pbd.SR]).shared and type_of(sr).has_files
    }


def lock_times_of(pool: Pool) -> dict[str, float]:
    """Return the seconds for which each shared directory retains the locks of a failed host."""
    return {
        location: LOCK_RELEASE.value_in(pool.srs[pbd.SR].other_config)
        for location, pbd in _shared_directories(pool).items()
    }


def has_storage_heartbeats(pool: Pool) -> bool:
    """Return whether the hosts have a shared directory or LUN for their storage heartbeats."""
    has_lun = any(type_of(pool.srs[pbd.SR]).needs_fencing for pbd in pool.pbds.values())
    return has_lun or any(
        location.endswith(HEARTBEAT_SR_SUFFIX) for location in _shared_directories(pool)
    )


def is_replication_stalled(vm: Vm) -> bool:
    """Return whether the VM's replication is failing, is late, or has no replica yet."""
    replication = vm.replication
    if not isinstance(replication, ActiveReplication):
        return False
    return bool(replication.error) or replication.is_overdue or is_null(replication.replica)


def assumptions_of(pool: Pool, machines: tuple[MachineRoles, ...]) -> tuple[str, ...]:
    """Return a sentence for each assumed fact. The sentences name no VM."""
    found = []
    if not _recorded_servers(pool):
        masters = ", ".join(machine.name for machine in machines if machine.is_master)
        found.append(f"The event log does not name the masters. They are assumed to be {masters}.")
    srs = {pbd.SR: pool.srs[pbd.SR] for pbd in _shared_directories(pool).values()}
    found += [
        f"The SR {sr.name_label} is assumed to release the disk locks of a failed host after "
        f"{LOCK_RELEASE.default} s. Its setting {LOCK_RELEASE.key} changes this time."
        for sr in srs.values()
        if LOCK_RELEASE.key not in sr.other_config
    ]
    running = (vm for vm in pool.vms.values() if is_guest(vm) and vm.power_state in ALIVE)
    if any(boot_time_of(vm).is_assumed for vm in running):
        found.append(
            f"A VM whose boot time was never measured is assumed to boot in "
            f"{ASSUMED_BOOT_TIME_S:.0f} s."
        )
    if any(map(is_replication_stalled, pool.vms.values())):
        found.append("A replication that is failing, late or new is assumed to make no progress.")
    if degraded := [host.name_label for host in pool.hosts.values() if host.reported_conditions]:
        found.append(f"The current conditions of {', '.join(degraded)} are assumed to last.")
    return tuple(found)
