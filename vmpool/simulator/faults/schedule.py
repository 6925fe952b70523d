"""Defines the faults of a simulation as data, and injects them on schedule.

Times are seconds from the start of the fault phase, and every fault ends within that phase. The
printed faults describe a schedule completely.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import zip_longest

from host_agent.shell.simulated.fabric import ACTIVE_STATES
from vmpool.simulator.faults import machine as machine_faults
from vmpool.simulator.faults.dependencies import (
    Impairment,
    impairment_disruption,
    inject_impairment,
)
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.messaging import (
    MessagingFault,
    ServerPause,
    inject_messaging_fault,
    messaging_disruption,
)
from vmpool.simulator.faults.pool_restore import PoolRestore
from vmpool.simulator.faults.san import SanFault, inject_san_fault
from vmpool.simulator.faults.sr_rollback import SrRollback
from vmpool.simulator.memory.broker import LinkFaults
from vmpool.simulator.world.cluster import Cluster, Host, Machine, MasterNode
from vmpool.simulator.world.direct_links import DirectLinks
from vmpool.simulator.world.disruptions import Disruption
from vmpool.simulator.world.ports import BadLink


@dataclass(frozen=True, slots=True, kw_only=True)
class CutOff(Fault):
    """The NATS link of a host or master is cut towards NATS (`up`), from it, or both."""

    who: str
    up: bool = True
    down: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Split(Fault):
    """A master and a host are partitioned together from the rest of the pool."""

    master: int
    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FlakyLink(Fault):
    """The NATS link of a host or master loses, duplicates and delays messages.

    `loss` and `duplication` are probabilities per message.
    """

    who: str
    loss: float
    duplication: float
    delay_s_max: float


@dataclass(frozen=True, slots=True, kw_only=True)
class BusOutage(Fault):
    """All nats-servers stop responding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterCrash(Fault):
    """A master is killed, and is restarted at the end.

    Its log replica loses its last `loses_records` records.
    """

    master: int
    loses_records: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterStop(Fault):
    """A master is stopped cleanly, and is restarted at the end."""

    master: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterPause(Fault):
    """A master is paused, as by SIGSTOP."""

    master: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentCrash(Fault):
    """An agent is killed, and is restarted at the end.

    Its guests keep running. Unflushed changes to its command journal are lost.
    """

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentStop(Fault):
    """An agent is stopped cleanly, and is restarted at the end. Its guests keep running."""

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentPause(Fault):
    """An agent is paused, as by SIGSTOP. Its watchdog keeps running."""

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PowerCut(Fault):
    """A host loses power, and boots at the end with its disk intact and no guests.

    In a real pool, the master and the nats-server of its machine lose power too.
    """

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePowerCut(Fault):
    """The named machine of a real pool loses power, and boots at the end. It need not be a host."""

    machine: str


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineStop(Fault):
    """An administrator shuts down a host's machine, which boots again at the end.

    The host may evacuate its guests before it powers off.
    """

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineCopy(Fault):
    """A second machine boots from a clone of a host's disk.

    If `is_noticed`, the clone detects this and reports it to the pool.
    """

    host: int
    is_noticed: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SwitchOutage(Fault):
    """All machines are isolated from each other.

    The master and the host of one machine still reach each other. In a generated pool, those have
    the same number.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class CableCut(Fault):
    """A machine loses its network.

    Its host, master and nats-server still reach each other. In a generated pool, those have the
    same number. With `loses_storage`, the host's storage uses the same cable, and stalls.
    """

    host: int
    loses_storage: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageStall(Fault):
    """The storage heartbeat and the disk operations of one host block until the end."""

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskLocks(Fault):
    """Storage enforces image locks.

    A domain cannot start while the process of another domain has one of its disks open.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class StaleLocks(DiskLocks):
    """Storage retains the locks of a host's current domains, even if they or the host die."""

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PeersCut(Fault):
    """A host and the other hosts cannot reach each other directly."""

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HypervisorTrouble(Fault):
    """Hypervisor calls on all hosts fail at the fault point `point` with probability `chance`."""

    point: str
    chance: float


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationTrouble(HypervisorTrouble):
    """A `HypervisorTrouble` at a fault point of a migration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestActs(Fault):
    """A running guest powers itself off, reboots or crashes.

    `which` is an index into the running guests, modulo their number.
    """

    act: str
    which: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientDrops(Fault):
    """API clients lose the fraction `share` of their responses."""

    share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockJump(Fault):
    """A master's wall clock is offset by `by_s` seconds until the end."""

    master: int
    by_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockDrift(Fault):
    """The clock that measures a host's leases runs at `rate` times real speed."""

    host: int
    rate: float


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterDrift(Fault):
    """The clock for a master's authority and election timeout runs at `rate` times real speed."""

    master: int
    rate: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowDisk(Fault):
    """Each flush to a master's or host's disk takes `flush_s` longer."""

    who: str
    flush_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class HostPause(Fault):
    """A host is frozen, including its guests and its watchdog."""

    host: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HypervisorHang(Fault):
    """Calls to a host's hypervisor do not return before the end.

    With `is_killable`, a restart of the daemon ends the hang too.
    """

    host: int
    is_killable: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskFull(Fault):
    """The disk of a master or host is full, so all writes fail."""

    who: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PeersOneWay(Fault):
    """Direct messages from `host` to `other` are lost, but the reverse direction works."""

    host: int
    other: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Maintenance(Fault):
    """An operator evacuates or reboots a host, and enables it again at the end.

    With `cancels`, the task is cancelled if it is unfinished at the end.
    """

    host: int
    batch_size: int
    cancels: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRecovery(Fault):
    """An operator runs `vmpool host recover`, which restarts libvirtd or, with `fences`, fences."""

    host: int
    fences: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Protection(Fault):
    """An operator toggles high availability, and changes the restart priorities of VMs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TimeoutChanges(Fault):
    """An operator raises and lowers the HA timeout while guests run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskUse(Fault):
    """A workload in which a client uses disks and snapshots, and suspends and resumes VMs.

    With `moves`, the client also migrates disks, with and without their VMs. With `transfers`, a
    second client imports and exports disks. With `ceph`, the first SR is in Ceph, and VMs are cloned.
    """

    moves: bool = False
    transfers: bool = False
    ceph: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyUse(Fault):
    """A workload in which a client has VMs on local SRs that are replicated to other hosts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HomeLost(Fault):
    """A host that runs a guest on local disks loses power, and boots again at the end.

    `which` is an index into the hosts of such guests, modulo their number.
    """

    which: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TriggeredFault(Fault):
    """A fault of `kind` that waits for the moment in which it leads to the situation `aim`.

    It begins `after_s` seconds into that moment, and continues for `downtime_s`. For an outage,
    that time counts from the freeze or failover, and for a fault point from the first failed call.
    `at` and `lasts` limit the wait and the fault together.
    """

    aim: str
    kind: str
    after_s: float
    downtime_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class BadDirectLinks(Fault):
    """Disk transfers between hosts take `piece_s` longer per chunk, or are reset if it is 0."""

    piece_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageTrouble(HypervisorTrouble):
    """A `HypervisorTrouble` at a fault point of a disk or suspend image operation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferTrouble(HypervisorTrouble):
    """A `HypervisorTrouble` at a fault point of a disk import, export or merge."""


# --- running the schedule

# The schedule entries that need the pool state: workloads, operator actions, and the faults that
# wait for a state.
Action = (
    Maintenance
    | HostRecovery
    | Protection
    | TimeoutChanges
    | DiskUse
    | CopyUse
    | TriggeredFault
    | PoolRestore
    | SrRollback
)
RunAction = Callable[[Action], Coroutine[None, None, None]]


async def run_schedule(cluster: Cluster, faults: tuple[Fault, ...], run_action: RunAction) -> None:
    """Inject each fault at its time, and return when the last one has ended.

    Entries of the type `Action` are passed to `run_action` instead.
    """
    async with asyncio.TaskGroup() as group:
        for fault in faults:
            group.create_task(_run_fault(cluster, fault, run_action))


async def _run_fault(cluster: Cluster, fault: Fault, run_action: RunAction) -> None:
    await asyncio.sleep(fault.at)
    if isinstance(fault, Action):
        await run_action(fault)
        return
    undo = start_fault(cluster, fault)
    await asyncio.sleep(fault.lasts)
    undo()


def no_undo() -> None:
    """Do nothing. Returned for a fault that had no effect or needs no undoing."""
    pass


def start_fault(cluster: Cluster, fault: Fault) -> Callable[[], None]:
    """Inject a fault now, and return a function that ends it.

    A fault that can prevent lease renewals is recorded in `cluster.disruptions`, for I33. A fault
    that cannot apply, such as the crash of a process that is down or paused, has no effect. `fault`
    must not be an `Action`.
    """
    if isinstance(fault, DiskLocks):
        return _enforce_locks(cluster, fault)
    if isinstance(fault, SanFault):
        return inject_san_fault(cluster, fault) or no_undo
    if isinstance(fault, MachinePowerCut):
        return _cut_power_of_machine(cluster, cluster.machine(fault.machine))
    undo = (
        inject_impairment(cluster, fault)
        if isinstance(fault, Impairment)
        else _inject(cluster, fault)
    )
    if undo is no_undo or (disruption := _disruption(cluster, fault)) is None:
        return undo
    disruption.began_at = cluster.loop.time()
    cluster.disruptions.append(disruption)

    def end() -> None:
        disruption.ended_at = cluster.loop.time()
        undo()

    return end


def _disruption(cluster: Cluster, fault: Fault) -> Disruption | None:
    """Return the hosts, masters and nats-servers that a fault disables for lease renewals.

    The result is None for a fault that can never justify self-fencing (I33).
    """
    match fault:
        case MessagingFault():
            return messaging_disruption(fault)
        case Impairment():
            return impairment_disruption(cluster, fault)
        case BusOutage() | SwitchOutage():
            return Disruption(affects_all_hosts=True)
        case MasterCrash() | MasterStop() | MasterPause():
            return Disruption(masters=(f"master{fault.master}",))
        case Split():
            host = cluster.hosts[fault.host - 1].name
            return Disruption(hosts=(host,), masters=(f"master{fault.master}",))
        case CableCut(host=number):
            return machine_faults.machine_with(cluster, cluster.hosts[number - 1]).disruption()
        case AgentCrash() | AgentStop() | AgentPause() | HostPause() | PowerCut() | MachineStop():
            return Disruption(hosts=(cluster.hosts[fault.host - 1].name,))
        case HypervisorHang() | MachineCopy():
            return Disruption(hosts=(cluster.hosts[fault.host - 1].name,))
        case CutOff() | FlakyLink() | SlowDisk() | DiskFull():
            return _link_or_disk_disruption(cluster, fault)
        case _:
            return None


def _link_or_disk_disruption(
    cluster: Cluster, fault: CutOff | FlakyLink | SlowDisk | DiskFull
) -> Disruption:
    delay_s = fault.flush_s if isinstance(fault, SlowDisk) else 0.0
    if isinstance(fault, FlakyLink):
        delay_s = fault.delay_s_max
    if fault.who not in [node.name for node in cluster.masters]:
        return Disruption(hosts=(fault.who,), delay_s=delay_s)
    if isinstance(fault, CutOff):
        return Disruption(masters=(fault.who,))
    # A degraded master may remain the leader, or fail at any later moment.
    return Disruption(masters=(fault.who,), affects_all_hosts=True, delay_s=delay_s)


def _inject(cluster: Cluster, fault: Fault) -> Callable[[], None]:
    match fault:
        case CutOff() | FlakyLink():
            bad = _bad_link(fault)
            cluster.links.add(bad)
            return lambda: cluster.links.remove(bad)
        case BusOutage():
            cluster.links.stop_broker()
            return cluster.links.start_broker
        case MasterCrash() | MasterStop() | MasterPause():
            return _inject_master_fault(cluster, cluster.masters[fault.master - 1], fault)
        case AgentCrash() | AgentStop() | AgentPause() | PowerCut() | MachineStop():
            return _inject_host_fault(cluster, cluster.hosts[fault.host - 1], fault)
        case Split() | PeersCut() | PeersOneWay():
            return _inject_partition(cluster, fault)
        case SwitchOutage():
            return _isolate_all_machines(cluster)
        case HypervisorTrouble():
            cluster.fault_points.chances[fault.point] = fault.chance
            return lambda: cluster.fault_points.chances.update({fault.point: 0.0})
        case MachineCopy():
            copied = cluster.hosts[fault.host - 1]
            copy = cluster.copy_machine(copied, is_noticed=fault.is_noticed)
            return lambda: cluster.cut_power(copy)
        case HomeLost():
            return _cut_power_of_local_guest(cluster, fault)
        case GuestActs():
            _inject_guest_action(cluster, fault)
            return no_undo
        case BadDirectLinks():
            return _degrade_direct_links(cluster.direct_links, fault.piece_s)
        case ClientDrops():
            cluster.client_drops = fault.share
            return lambda: setattr(cluster, "client_drops", 0.0)
        case ClockJump() | MasterDrift():
            return _set_clock(cluster.masters[fault.master - 1], fault)
        case (
            SlowDisk()
            | DiskFull()
            | HostPause()
            | HypervisorHang()
            | ClockDrift()
            | CableCut()
            | StorageStall()
        ):
            return _inject_machine_fault(cluster, fault)
        case MessagingFault():
            return inject_messaging_fault(cluster, fault) or no_undo
        case _:
            raise AssertionError(f"unknown fault {fault}")


def _inject_partition(
    cluster: Cluster, fault: Split | PeersCut | PeersOneWay
) -> Callable[[], None]:
    host = cluster.hosts[fault.host - 1].name
    if isinstance(fault, PeersOneWay):
        path = host, cluster.hosts[fault.other - 1].name
        cluster.cut_paths.append(path)
        return lambda: cluster.cut_paths.remove(path)
    cluster.isolated_peers.append(host)
    if isinstance(fault, PeersCut):
        return lambda: cluster.isolated_peers.remove(host)
    partition = frozenset({cluster.masters[fault.master - 1].name, host})
    cluster.broker.add_partition(partition)

    def join() -> None:
        cluster.broker.remove_partition(partition)
        cluster.isolated_peers.remove(host)

    return join


def _enforce_locks(cluster: Cluster, fault: DiskLocks) -> Callable[[], None]:
    locks = cluster.fabric.locks
    hosts = [cluster.hosts[fault.host - 1]] if isinstance(fault, StaleLocks) else []
    stale = [locks.locks_of(host.name) for host in hosts]
    locks.enforcers += 1
    locks.stale += stale

    def release() -> None:
        locks.enforcers -= 1
        for held in stale:
            locks.stale.remove(held)

    return release


def _cut_power_of_machine(cluster: Cluster, machine: Machine) -> Callable[[], None]:
    if machine.outage is not None:
        return no_undo
    cluster.power_off(machine)
    return lambda: cluster.power_on(machine)


def _cut_power_of_local_guest(cluster: Cluster, fault: HomeLost) -> Callable[[], None]:
    """Cut the power of a host that runs a guest on a local disk, if there is such a host.

    The returned function boots the host again.
    """
    hosts = [
        host
        for host in cluster.hosts
        for domain in cluster.fabric.domains(host.name)
        if domain.state in ACTIVE_STATES and not all(x.is_shared for x in domain.config.disks)
    ]
    if not hosts:
        return no_undo
    host = hosts[fault.which % len(hosts)]
    return start_fault(cluster, PowerCut(at=fault.at, host=host.number))


def _degrade_direct_links(links: DirectLinks, piece_s: float) -> Callable[[], None]:
    links.chunk_delay_s += piece_s
    links.resets += not piece_s

    def reset_links() -> None:
        links.chunk_delay_s -= piece_s
        links.resets -= not piece_s

    return reset_links


def _isolate_all_machines(cluster: Cluster) -> Callable[[], None]:
    """Put each host into a separate partition, together with the master of the same number.

    The hosts cannot reach each other directly either. In a real pool, each machine loses its cable.

    Returns:
        A function that ends the partitions.
    """
    if cluster.machines:
        unplug = partial(machine_faults.unplug_cable, cluster, loses_storage=False)
        return machine_faults.undo_all(list(map(unplug, cluster.machines)))
    hosts = [host.name for host in cluster.hosts]
    masters = [node.name for node in cluster.masters]
    machines = [frozenset(filter(None, names)) for names in zip_longest(hosts, masters)]
    cluster.isolated_peers += hosts
    for machine in machines:
        cluster.broker.add_partition(machine)

    def join() -> None:
        for machine in machines:
            cluster.broker.remove_partition(machine)
        for host in hosts:
            cluster.isolated_peers.remove(host)

    return join


def _set_clock(node: MasterNode, fault: ClockJump | MasterDrift) -> Callable[[], None]:
    if isinstance(fault, MasterDrift):
        return machine_faults.drift_master(node, fault.rate) or no_undo
    by = timedelta(seconds=fault.by_s)
    node.skew += by

    def reset_clock() -> None:
        node.skew -= by

    return reset_clock


def _inject_machine_fault(
    cluster: Cluster,
    fault: SlowDisk | DiskFull | HostPause | HypervisorHang | ClockDrift | CableCut | StorageStall,
) -> Callable[[], None]:
    match fault:
        case SlowDisk():
            return _slow_down_disk(cluster, fault)
        case DiskFull():
            return machine_faults.fill_disk(cluster, fault.who)
        case HostPause():
            return _freeze_machine(cluster, cluster.hosts[fault.host - 1])
        case ClockDrift():
            return machine_faults.drift(cluster, cluster.hosts[fault.host - 1], fault.rate)
        case HypervisorHang():
            return cluster.hosts[fault.host - 1].daemon.hang(is_killable=fault.is_killable)
        case CableCut():
            machine = machine_faults.machine_with(cluster, cluster.hosts[fault.host - 1])
            return machine_faults.unplug_cable(cluster, machine, loses_storage=fault.loses_storage)
        case StorageStall():
            return cluster.hosts[fault.host - 1].storage_stall.begin()


def _freeze_machine(cluster: Cluster, host: Host) -> Callable[[], None]:
    """Freeze a host and, in a real pool, the master and the nats-servers of its machine."""
    thaw, machine = machine_faults.freeze(cluster, host), cluster.machine_of(host)
    if thaw is None or machine is None or machine.master is None:
        return thaw or no_undo
    pauses: list[Fault] = [MasterPause(at=0.0, master=cluster.masters.index(machine.master) + 1)]
    pauses += [
        ServerPause(at=0.0, server=cluster.broker.nats.index(x) + 1) for x in machine.servers
    ]
    return machine_faults.undo_all([thaw, *(start_fault(cluster, pause) for pause in pauses)])


def _slow_down_disk(cluster: Cluster, fault: SlowDisk) -> Callable[[], None]:
    disks = {x.name: x.disk for x in cluster.masters} | {x.name: x.disk for x in cluster.hosts}
    disk = disks[fault.who]
    disk.flush_s += fault.flush_s

    def reset_speed() -> None:
        disk.flush_s -= fault.flush_s

    return reset_speed


def _bad_link(fault: CutOff | FlakyLink) -> BadLink:
    if isinstance(fault, CutOff):
        return BadLink(fault.who, LinkFaults(is_cut_up=fault.up, is_cut_down=fault.down))
    delay_s = (0.0005, fault.delay_s_max)
    faults = LinkFaults(loss=fault.loss, duplication=fault.duplication, delay_s=delay_s)
    return BadLink(fault.who, faults)


def _inject_master_fault(
    cluster: Cluster, node: MasterNode, fault: MasterCrash | MasterStop | MasterPause
) -> Callable[[], None]:
    process = node.process
    if process is None or process.is_dead or process.is_stopped:
        return no_undo

    def start_again() -> None:
        if node.process is process:
            process.kill()  # A master may hang while it stops, so its supervisor kills it.
            cluster.start_master(node)

    match fault:
        case MasterPause():
            process.pause()
            return process.resume
        case MasterStop():
            if node.master is not None:
                process.call(node.master.stop)
        case MasterCrash():
            cluster.kill_master(node, loses_records=fault.loses_records)
    return start_again


def _inject_host_fault(
    cluster: Cluster,
    host: Host,
    fault: AgentCrash | AgentStop | AgentPause | PowerCut | MachineStop,
) -> Callable[[], None]:
    process = host.process
    if process is None or process.is_dead or process.is_stopped:
        return no_undo

    def start_again() -> None:
        # Another fault may have restarted the agent already. A machine that is off is booted by the
        # fault or operation that shut it down.
        if host.process is process and not cluster.fabric.is_dead(host.name):
            process.kill()  # An agent may hang while it stops, so its supervisor kills it.
            cluster.start_agent(host)

    match fault:
        case AgentPause():
            process.pause()
            return process.resume
        case AgentCrash():
            cluster.kill_agent(host)
            return start_again
        case AgentStop():
            if host.agent is not None:
                process.call(host.agent.stop)
            return start_again
        case PowerCut():
            cluster.cut_power(host)
        case MachineStop():
            cluster.shut_down(host)

    def boot() -> None:
        if host.process is process:
            if not process.is_dead:
                cluster.cut_power(host)
            cluster.restore_power(host)

    return boot


def _inject_guest_action(cluster: Cluster, fault: GuestActs) -> None:
    running = cluster.fabric.running_guests()
    if not running:
        return
    cluster.on_guest_action()
    vm_uuid = running[fault.which % len(running)].vm_uuid
    match fault.act:
        case "power_off":
            cluster.fabric.guest_power_off(vm_uuid)
        case "reboot":
            cluster.fabric.guest_reboot(vm_uuid)
        case _:
            cluster.fabric.guest_crash(vm_uuid)
