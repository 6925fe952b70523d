"""Derives the machines, the storage and the boot times of a real pool from its state.

Facts that the event log lacks are assumed, and `assumptions_of` lists them.
"""

import math
from typing import Final, NamedTuple

from pool_master.core.ha.planner import ALIVE
from pool_master.core.rules.masters import failed_masters
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import NATS_SERVERS_KEY, host_part_of
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
)
from pool_master.core.state.storage import Pbd
from pool_master.core.state.vm import Vm
from shared.forecast.assumptions import Assumption, Topic, assume_about
from shared.settings.definitions import LOCK_RELEASE, NEEDS, READY_PORT
from shared.xenapi.refs import HostRef, SrRef, is_null
from vmpool.simulator.memory.servers import SERVERS

# The shortest time that is assumed for a boot that was never measured.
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
    installation: the masters are the leader, the machines without guests and the oldest hosts. If
    the leader is known to run on none of these machines, all masters have machines of their own.
    """
    listed = pool.record.machines if pool.pools else {}
    machines = [MachineRoles(x.name_label, x.uuid, x.ref, 0) for x in pool.hosts.values()]
    machines += [
        MachineRoles(entry.get("name", uuid), uuid, None, 0)
        for uuid, entry in listed.items()
        if pool.host_of_uuid(uuid) is None
    ]
    if not listed and _has_separate_leader(pool):
        names = dict.fromkeys(
            (pool.master, *(f"{pool.master}-standby{n}" for n in range(1, SERVERS)))
        )
        return (*machines, *(MachineRoles(name, name, None, 1) for name in names))
    servers = _recorded_servers(pool) or _assumed_servers(pool, machines)
    machines = [x._replace(nats_servers=servers.get(x.uuid, 0)) for x in machines]
    # A listed machine that is neither a host nor a master is still joining.
    return tuple(x for x in machines if x.host is not None or x.is_master)


def _has_separate_leader(pool: Pool) -> bool:
    """Return whether the addresses show that no host shares the leader's machine."""
    leader, hosts = host_part_of(pool.master_address), pool.hosts.values()
    names = {name for x in hosts for name in (x.address, x.hostname, x.name_label)}
    return (
        bool(leader) and all(x.address for x in hosts) and names.isdisjoint({leader, pool.master})
    )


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
    return _joined_name(pool, machine) == pool.master


def _joined_name(pool: Pool, machine: MachineRoles) -> str:
    """Return the name with which the machine joined, which is also that of its master."""
    return pool.record.machines.get(machine.uuid, {}).get("name", machine.name)


def degraded_masters(pool: Pool, machines: tuple[MachineRoles, ...]) -> list[MachineRoles]:
    """Return the machines whose standby master is down, or lacks a part of the event log."""
    failed, leader = failed_masters(pool), leader_of(pool, machines)
    return [x for x in machines if x.is_master and x != leader and _joined_name(pool, x) in failed]


def unresponsive_hosts(pool: Pool) -> list[str]:
    """Return the names of the live hosts that miss heartbeats, or are being fenced."""
    hosts = (x for x in pool.hosts.values() if pool.is_reachable(x.ref))
    return [x.name_label for x in hosts if x.is_unresponsive or x.is_fencing_requested]


def leader_of(pool: Pool, machines: tuple[MachineRoles, ...]) -> MachineRoles:
    """Return the machine of the last elected master, or the first master if that is unknown."""
    masters = [machine for machine in machines if machine.is_master]
    return next((machine for machine in masters if _leads(pool, machine)), masters[0])


def assumed_boot_time_s(pool: Pool) -> float:
    """Return the time for a boot that was never measured: that of the slowest running guest."""
    running = (vm for vm in pool.vms.values() if vm.power_state in ALIVE)
    return max([ASSUMED_BOOT_TIME_S, *(max(vm.agent_boot_s, vm.port_boot_s) for vm in running)])


def measured_boot_time_s(vm: Vm) -> float:
    """Return the VM's last measured boot time, or 0 if there is none.

    With a `ready-port`, the boot ends when that port accepts connections. Otherwise it ends when
    the guest agent responds.
    """
    has_port = READY_PORT.value_in(vm.config.other_config) is not None
    return vm.port_boot_s if has_port else vm.agent_boot_s


def has_closed_port(vm: Vm) -> bool:
    """Return whether the VM has a `ready-port` that is not known to accept connections."""
    has_opened = vm.port_boot_s or 0 < vm.ready_incarnation == vm.incarnation
    return READY_PORT.value_in(vm.config.other_config) is not None and not has_opened


def srs_on_machines(pool: Pool, machines: tuple[MachineRoles, ...]) -> dict[SrRef, str]:
    """Return the name of the machine for each shared SR whose only server is that machine.

    A server is recognized by the names and addresses that the pool knows, without DNS.
    """
    known = {name: x.name for x in machines for name in (x.name, _joined_name(pool, x))}
    for host in pool.hosts.values():
        known |= dict.fromkeys((host.hostname, host.address), host.name_label)
    known |= {x.IP: pool.hosts[x.host].name_label for x in pool.pifs.values()}
    found = {}
    for pbd in (x for x in pool.pbds.values() if pool.srs[x.SR].shared):
        servers = type_of(pool.srs[pbd.SR]).parse(pbd.device_config).servers
        names = {known.get(x) or known.get(x.partition(".")[0], "") for x in servers if x}
        if len(names) == 1 and "" not in names:
            found[pbd.SR] = names.pop()
    return found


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
    if pool.record.heartbeat_SR in pool.srs:
        return True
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


def assumptions_of(pool: Pool, machines: tuple[MachineRoles, ...]) -> tuple[Assumption, ...]:
    """Return the facts that every simulation of this pool assumes."""
    guessed = [] if _recorded_servers(pool) else [x.name for x in machines if x.is_master]
    degraded = [host.name_label for host in pool.hosts.values() if host.reported_conditions]
    srs = {pbd.SR: pool.srs[pbd.SR] for pbd in _shared_directories(pool).values()}
    unset = [sr.name_label for sr in srs.values() if LOCK_RELEASE.key not in sr.other_config]
    found = [
        *assume_about(Topic.MASTERS, guessed),
        *assume_about(Topic.DEGRADED_HOSTS, degraded),
        *assume_about(Topic.UNRESPONSIVE_HOSTS, unresponsive_hosts(pool)),
        *assume_about(Topic.DISK_LOCKS, unset, seconds=LOCK_RELEASE.default),
    ]
    running = [vm for vm in pool.vms.values() if is_guest(vm) and vm.power_state in ALIVE]
    if not all(map(measured_boot_time_s, running)):
        found.append(Assumption(Topic.BOOT_TIME, seconds=math.ceil(assumed_boot_time_s(pool))))
    needed = {uuid for vm in running for uuid in NEEDS.value_in(vm.config.other_config)}
    if any(vm.uuid in needed and has_closed_port(vm) for vm in running):
        found.append(Assumption(Topic.READY_PORT))
    if any(map(is_replication_stalled, pool.vms.values())):
        found.append(Assumption(Topic.STALLED_REPLICATION))
    return tuple(found)
