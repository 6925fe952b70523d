"""Recreates a real pool as a simulated cluster, and verifies that both have one failover plan.

The simulated event log begins with a savepoint of the pool's state. Each simulated host reports the
hardware and the networks that the real host last reported. The state that only the hosts know is
approximated:

- Agents have new command journals.
- Guests run where the event log says, except on hosts that have been declared dead.
- Unfinished operations have not done any work, except that a migration past its commit point has
  moved its guest.
- A host's conditions last, although its simulated hypervisor, storage and networks work.
- A stalled replication stays stalled, although the simulated storage could complete it instantly.
"""

import asyncio
from datetime import timedelta
from typing import Final

import msgspec

from host_agent.shell.ports.hypervisor import HostDescription
from host_agent.shell.simulated.fabric import new_domid
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from host_agent.shell.simulated.hypervisor import SCHEME
from host_agent.shell.simulated.machine import SimulatedMachine, SimulatedTimings
from host_agent.shell.simulated.storage import MARKER, SimulatedDisk
from pool_master.core.log import events as ev
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.hash_chain import GENESIS_HASH, UnsealedRecord, seal, unseal
from pool_master.core.migration.hand_over import is_migration_committed
from pool_master.core.rules.hardware.pci import present_functions
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.host import Host
from pool_master.core.state.network import Pif
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import (
    SAVEPOINT_SCHEMA,
    decode_pool,
    encode_pool,
    seal_savepoint,
)
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.boot import domain_config
from pool_master.shell.archive.records import replica_record
from pool_master.shell.audit.entries import audit_entry
from pool_master.shell.log.replica import Savepoint
from shared.hardware.host_conditions import HostCondition
from shared.protocol.codec import datetime_from_us, encode
from shared.protocol.devices import HostNetwork
from shared.protocol.fields import struct_from
from shared.protocol.messages import DomainState
from shared.settings.definitions import READY_PORT
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.refs import NULL_TASK, HostRef
from vmpool.simulator.checks.failover_plan import plan_differences
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.memory.replica import LogOrigin
from vmpool.simulator.runs.incident import Incident, IncidentError
from vmpool.simulator.runs.incident_san import restore_san, simulated_access
from vmpool.simulator.runs.topology import (
    has_closed_port,
    has_storage_heartbeats,
    is_replication_stalled,
    lock_times_of,
)
from vmpool.simulator.world.candidacy import INSTALLED_TIMES
from vmpool.simulator.world.cluster import HOST_MEMORY, Cluster, Machine
from vmpool.simulator.world.disruptions import Disruption
from vmpool.simulator.world.isolation import isolate
from vmpool.simulator.world.processes import SimulationLoop

STATES: Final = {PowerState.RUNNING: DomainState.RUNNING, PowerState.PAUSED: DomainState.PAUSED}
REAL_TIMINGS: Final = SimulatedTimings(
    call_s=0.005, start_s=1.0, shutdown_s=2.0, migrate_s=2.0, merge_s=4.0
)
POLL_INTERVAL_S: Final = 0.25
# The limit for the election of a leader, and again for the first reports of all hosts.
START_TIMEOUT_S: Final = 60.0
# A real pool's masters were started long ago. A master that has just started is not yet a witness,
# so the successor of a failed leader would wait 19 s longer before it declares a host dead.
# Wait this long after `start_pool` if times matter.
WARM_UP_S: Final = 40.0
# The time that the leader gets to act on those reports.
SETTLE_DELAY_S: Final = 2.0
DIFFERENCES_SHOWN_MAX: Final = 5
STALL_DURATION: Final = timedelta(days=365)


def create_cluster(loop: SimulationLoop, seed: int, incident: Incident) -> Cluster:
    """Return a cluster with the machines, storage, guests and state of a real pool.

    Create its `Checks` next, and then call `start_pool`.
    """
    isolate(loop)
    pool = incident.pool
    cluster = Cluster(
        loop,
        seed,
        masters=sum(machine.is_master for machine in incident.machines),
        named=tuple((host.name_label, host.uuid) for host in incident.hosts),
        lease_times=INSTALLED_TIMES,
    )
    cluster.timings = REAL_TIMINGS
    for master in cluster.masters:
        master.skew = timedelta()
    _assemble_machines(cluster, incident)
    cluster.add_fence_devices(only=[x.uuid for x in incident.hosts if x.trusted_fence_device])
    cluster.heartbeats.is_available = has_storage_heartbeats(pool)
    cluster.lock_times_s = lock_times_of(pool)
    cluster.fabric.locks.enforcers += bool(cluster.lock_times_s)
    for vm in pool.vms.values():
        _restore_boot_times(cluster, incident, vm)
    restore_state(cluster, pool)
    return cluster


def _assemble_machines(cluster: Cluster, incident: Incident) -> None:
    """Assign the simulated hosts, masters and nats-servers to the real pool's machines.

    The simulation always has three nats-servers. If the real pool has one, its machine gets all
    three. If it has two, the third stays down.
    """
    hosts = {host.uuid: host for host in cluster.hosts}
    masters, servers = list(cluster.masters), list(cluster.broker.nats)
    is_single = sum(machine.nats_servers for machine in incident.machines) == 1
    for roles in incident.machines:
        count = len(servers) if is_single and roles.is_master else roles.nats_servers
        own, servers = servers[:count], servers[count:]
        master = masters.pop(0) if roles.is_master else None
        cluster.machines.append(
            Machine(roles.name, roles.uuid, hosts.get(roles.uuid), master, tuple(own))
        )
    for server in servers:
        cluster.broker.remove_server(server)
        cluster.disruptions.append(Disruption(servers=(server.name,)))


def _restore_boot_times(cluster: Cluster, incident: Incident, vm: Vm) -> None:
    guest = incident.pool.vm_guest_metrics.get(vm.guest_metrics)
    boot_s = incident.boot_time(vm).seconds
    if vm.agent_boot_s or (guest is not None and guest.PV_drivers_detected):
        cluster.boots.agent_delays_s[vm.uuid] = vm.agent_boot_s or boot_s
    if READY_PORT.value_in(vm.config.other_config) is not None and not has_closed_port(vm):
        cluster.boots.port_delays_s[vm.uuid] = boot_s


def restore_state(cluster: Cluster, pool: Pool) -> None:
    """Load a pool's hardware, guests, disks and state into a cluster that has the pool's hosts.

    Call this before the cluster's `Checks` are created. The cluster's wall clock continues one
    second after the last event.
    """
    ended_at = datetime_from_us(pool.time_us) + timedelta(seconds=1)
    cluster.beginning = ended_at - timedelta(seconds=cluster.loop.time())
    restore_hosts(cluster, pool)
    _begin_log(cluster, _simulated_state(cluster, pool))


def restore_hosts(cluster: Cluster, pool: Pool) -> None:
    """Give the hosts of a cluster the hardware, guests and disks of a pool's hosts."""
    for simulated, host in zip(cluster.hosts, pool.hosts.values(), strict=True):
        described = simulated.description = _describe(pool, host)
        # Guests get the CPU flags of this machine, which decide where they can migrate.
        simulated.machine = SimulatedMachine(
            memory_total=described.memory_total,
            vendor=described.cpu_info.get("vendor", ""),
            features=described.cpu_info.get("features", ""),
            pci_devices=described.pci_devices,
        )
        simulated.lasting_conditions = tuple(
            struct_from(HostCondition, x) for x in host.reported_conditions
        )
        simulated.watchdog.is_enabled = host.has_watchdog
        # The new journal needs a new name, because the old one's reports are already in the state.
        simulated.disk.name = f"{host.journal or host.uuid} continued"
    _restore_storage(cluster, pool)
    for vm in pool.vms.values():
        if not vm.is_control_domain:
            _restore_guest(cluster, pool, vm)
    restore_san(cluster, pool)


def _simulated_state(cluster: Cluster, real: Pool) -> Pool:
    """Return a copy of the state in which the hosts and masters have their simulated identities."""
    pool = decode_pool(encode_pool(real))
    pool.sr_access.update(simulated_access(cluster, real))
    # The simulated SRs begin without a generation, which would make them older copies.
    for uuid in real.sr_generations.keys() - {x.uuid for x in real.srs.values() if x.rollback}:
        del pool.sr_generations[uuid]
    for simulated, host in zip(cluster.hosts, real.hosts.values(), strict=True):
        assert simulated.description is not None
        changed = with_changes(
            host,
            machine=simulated.identity,
            boot_id=str(simulated.boots),
            migrate_uri=simulated.description.migrate_uri,
            trusted_fence_device="",
        )
        pool.put(changed)
    retry_at = datetime_from_us(real.time_us) + STALL_DURATION
    for vm in filter(is_replication_stalled, real.vms.values()):
        assert vm.replication is not None
        pool.put(with_changes(vm, replication=with_changes(vm.replication, not_before=retry_at)))
    # The leader recognizes a master as a member of the pool by its machine's name.
    masters = {x.uuid: {"name": x.master.name} for x in cluster.machines if x.master is not None}
    machines = {uuid: {**x, **masters.get(uuid, {})} for uuid, x in pool.record.machines.items()}
    # The positions of the simulated log start at 1, so none of them is archived.
    pool.put(with_changes(pool.record, machines=machines, archived_record=0, directory=None))
    return pool


def _begin_log(cluster: Cluster, pool: Pool) -> None:
    """Give the log store and each master one record, and a savepoint of `pool` at that record.

    The record stands for the whole real log: it has the sequence number, term and time of the last
    real event. The event stream gets that event too, so that the leader publishes from there on.
    """
    event = ev.ObjectTouched(object_class="pool", ref=pool.record.ref)
    actor = ev.Actor(ev.ActorKind.MASTER, pool.master)
    last = ev.RecordedEvent(pool.sequence, pool.term, pool.time_us, actor, "", "savepoint", event)
    data = seal(
        UnsealedRecord(
            term=pool.term,
            first_sequence=pool.sequence,
            previous_hash=GENESIS_HASH,
            events=[event_to_plain(last)],
        )
    )
    record = replica_record(1, unseal(data), data)
    sealed = seal_savepoint(pool, record.hash)
    savepoint = Savepoint(position=1, sequence=pool.sequence, schema=SAVEPOINT_SCHEMA, data=sealed)
    cluster.origin = LogOrigin(record, savepoint)
    for master in cluster.masters:
        master.disk.begin_at(cluster.origin)
    cluster.history.begins_after = pool.sequence
    cluster.broker.store(cluster.topics.log, data)
    subject = cluster.topics.event("pool", pool.record.uuid, type(event).__name__)
    entry = msgspec.json.encode(audit_entry(last))
    cluster.broker.store(subject, entry, message_id=str(pool.sequence))


def _describe(pool: Pool, host: Host) -> HostDescription:
    """Return the description that the host last reported, or a default for a new host."""
    metrics, defaults = pool.host_metrics[host.metrics], SimulatedMachine()
    pifs = (x for x in pool.pifs.values() if x.host == host.ref and x.currently_attached)
    return HostDescription(
        hostname=host.hostname,
        hypervisor=host.hypervisor,
        migrate_uri=f"{SCHEME}{host.name_label}" if host.can_migrate else "",
        memory_total=metrics.memory_total or HOST_MEMORY,
        memory_free=metrics.memory_free,
        memory_overhead=host.memory_overhead,
        memory_unmanaged=host.memory_unmanaged,
        cpu_count=metrics.cpu_count or defaults.cpu_count,
        cpu_info=dict(host.cpu_info) or defaults.cpu_info,
        software_version=dict(host.software_version),
        capabilities=host.capabilities if host.hypervisor else defaults.capabilities,
        networks=tuple(_bridge_of(pool, pif) for pif in pifs),
        boot_time_s=host.boot_time_s,
        bios_strings=dict(host.bios_strings),
        free_interfaces=dict(host.free_interfaces),
        usb_devices=host.usb_devices,
        pci_devices=tuple(x.device for x in present_functions(pool, host.ref).values()),
    )


def _bridge_of(pool: Pool, pif: Pif) -> HostNetwork:
    link = pool.pif_metrics[pif.metrics]
    return HostNetwork(
        bridge=pool.networks[pif.network].config.bridge,
        device=pif.device if pif.physical or pif.VLAN >= 0 else "",
        mac=pif.MAC,
        mtu=pif.MTU,
        libvirt_network=pif.libvirt_network,
        has_carrier=link.carrier,
        speed_mbps=link.speed,
        is_full_duplex=link.duplex,
        vlan=pif.VLAN,
        ip=pif.IP,
        netmask=pif.netmask,
    )


def _restore_guest(cluster: Cluster, pool: Pool, vm: Vm) -> None:
    state = STATES.get(vm.power_state)
    host = _current_host(pool, vm)
    if state is None or not pool.may_run_guests(host):
        return
    operation = Operation(
        task=NULL_TASK,
        kind=VmOperation.START_ON,
        vm=vm.ref,
        host=host,
        incarnation=vm.incarnation,
        pci_claims=vm.pci_claims,
    )
    domain = SimulatedDomain(
        config=domain_config(pool, vm, operation),
        state=state,
        # Use the ID of a domain that arrived by migration, so that it does not count as a start.
        domid=new_domid(vm.incarnation, moves=1),
        has_run=True,
    )
    cluster.fabric.put(pool.hosts[host].name_label, domain)


def _current_host(pool: Pool, vm: Vm) -> HostRef:
    """Return the VM's host, or the destination if a migration is past its commit point."""
    for operation in pool.operations_of(vm):
        if is_migration_committed(operation):
            return operation.destination
    return vm.resident_on


def _restore_storage(cluster: Cluster, pool: Pool) -> None:
    prefixes: dict[str, dict[str, None]] = {}
    for pbd in pool.pbds.values():
        sr = pool.srs[pbd.SR]
        location = type_of(sr).parse(pbd.device_config, sr.uuid).location
        prefix = location if sr.shared else f"{pool.hosts[pbd.host].name_label}:{location}"
        cluster.storage[f"{prefix}|{MARKER}"] = sr.uuid.encode()
        prefixes.setdefault(sr.ref, {})[prefix] = None
    for vdi in (vdi for vdi in pool.vdis.values() if not vdi.missing):
        parent = pool.vdis.get(vdi.parent)
        disk = SimulatedDisk(
            size=vdi.config.virtual_size,
            format=vdi.format,
            backing="" if parent is None else parent.location,
        )
        # The disks of an SR without PBDs still exist, although no host can reach them.
        for prefix in prefixes.get(vdi.config.SR, (vdi.config.SR,)):
            cluster.storage[f"{prefix}|{vdi.location}"] = encode(disk)


async def start_pool(cluster: Cluster, checks: Checks, incident: Incident) -> None:
    """Start a cluster from `create_cluster`, and verify that it has the real pool's failover plan.

    The real leader's machine leads. Hosts that the real pool cannot reach are started only after
    the comparison, and may not be live yet when the call returns.

    Raises:
        IncidentError: the simulated pool does not start, or its failover plan differs.
    """
    first = cluster.machine(incident.leader).master
    assert first is not None
    cluster.start_master(first)
    deadline = cluster.loop.time() + START_TIMEOUT_S
    while not first.leads and cluster.loop.time() < deadline:  # noqa: ASYNC110 - no event exists
        await asyncio.sleep(POLL_INTERVAL_S)
    for master in cluster.masters:
        if master is not first:
            cluster.start_master(master)
    late = [host for host in cluster.hosts if host.name in incident.unreachable_hosts]
    for host in cluster.hosts:
        if host not in late:
            cluster.start_agent(host)
    deadline = cluster.loop.time() + START_TIMEOUT_S
    while waiting := _hosts_starting(cluster, checks.pool):
        if cluster.loop.time() > deadline:
            causes = "; ".join([*checks.violations, *cluster.internal_errors]) or "cause unknown"
            raise _unfaithful(f"the hosts {', '.join(waiting)} do not start ({causes})")
        await asyncio.sleep(POLL_INTERVAL_S)
    await asyncio.sleep(SETTLE_DELAY_S)
    if found := plan_differences(incident.pool, checks.pool, checks.recorded):
        raise _unfaithful(f"its failover plan differs: {'; '.join(found[:DIFFERENCES_SHOWN_MAX])}")
    for host in late:
        cluster.start_agent(host)


def _hosts_starting(cluster: Cluster, pool: Pool) -> list[str]:
    """Return the started hosts that lack a lease, a first report or a verified fence device."""
    return [
        host.name
        for host, known in zip(cluster.hosts, pool.hosts.values(), strict=True)
        if host.process is not None
        and not (
            host.agent is not None
            and host.agent.lease.guard.may_start(cluster.loop.time())
            and known.journal == host.disk.name
            and (known.trusted_fence_device or host.uuid not in cluster.fence_devices)
        )
    ]


def _unfaithful(reason: str) -> IncidentError:
    return IncidentError(
        f"the simulated pool does not match the event log, because {reason}. Results would be "
        "wrong, so nothing was tested. This is a bug in vmpool; please report it."
    )
