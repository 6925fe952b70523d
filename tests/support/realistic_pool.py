"""Builds a pool whose VMs look like those of a real site, for tests and benchmarks.

Each VM runs, and has 2 disks, 2 NICs, 7 snapshots and 30 restore points. The pool has 50 VLANs and
4 shared SRs, and tolerates one host failure. Its VMs use 60 % of the memory. Four of five VMs are
protected, one of ten is in an anti-affinity pair, and one of twenty depends on another VM.

The hosts, SRs, VLANs and one VM of each size are created through the API of a simulated pool. The
other VMs repeat the events of those prototypes with new identifiers. The rest is added by the
decision functions of the API methods. The same arguments always give the same pool.
"""

import asyncio
import random
import re
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from host_agent.shell.simulated.machine import SimulatedMachine, SimulatedTimings
from pool_master.core.api.classes import method_table
from pool_master.core.apply.record import apply_record
from pool_master.core.log import events as ev
from pool_master.core.log.codec import event_from_bytes, event_to_plain, events_of
from pool_master.core.log.context import Context
from pool_master.core.log.hash_chain import GENESIS_HASH, UnsealedRecord, hash_of, seal, unseal
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.schema.default_records import PLAIN_VM
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.shell.api.requests import parse_request
from shared.protocol.codec import datetime_from_us, encode
from shared.xenapi.enums import BackupState
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.simulator.clients.client import Session
from vmpool.simulator.clients.disk_client import add_vbd, create_vdi
from vmpool.simulator.runs.generated_pool import ACTOR
from vmpool.simulator.runs.simulation import suppress_logging
from vmpool.simulator.world.candidacy import INSTALLED_TIMES
from vmpool.simulator.world.cluster import START_TIME, Cluster, host_uuid
from vmpool.simulator.world.processes import SimulationLoop, run_world

GIB: Final = 1 << 30
VLANS: Final = 50
SRS: Final = 4
SNAPSHOTS: Final = 7
RESTORE_POINTS: Final = 30
HOST_CPUS: Final = 96
MEMORY_UTILIZATION: Final = 0.6
# Enough for all prototypes, which run on one host.
HOST_MEMORY_MIN_GIB: Final = 160
# The percentage of the VMs that have each amount of memory, in GiB.
SIZES: Final = {2: 20, 4: 35, 8: 25, 16: 14, 32: 5, 64: 1}
EVENTS_PER_RECORD: Final = 200
SETTLE_DELAY_S: Final = 15.0
CREATION_S_MAX: Final = 120.0
PROTOTYPE_NAME: Final = "vm#####"
# UUIDs, which are also the ends of references, and MAC addresses.
_IDENTIFIER: Final = re.compile(
    rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?:[0-9a-f]{2}:){5}[0-9a-f]{2}"
)
# The beginnings of the names of the events that create a VM and its devices.
_VM_EVENTS: Final = ("VmCreated", "VmStarted", "Vdi", "Vbd", "Vif")


def realistic_pool(hosts: int, vms: int) -> Pool:
    """Return the state of a realistic pool. 100 hosts and 5,000 VMs take minutes."""
    return realistic_log([host_uuid(number) for number in range(1, hosts + 1)], vms).pool


def realistic_log(host_uuids: Sequence[str], vms: int, *, now: datetime = START_TIME) -> PoolLog:
    """Return the event log and the state of a realistic pool that is created at about `now`."""
    rng = random.Random(1)
    sizes = rng.choices(list(SIZES), list(SIZES.values()), k=vms)
    memory = max(HOST_MEMORY_MIN_GIB, int(sum(sizes) / MEMORY_UTILIZATION / len(host_uuids))) * GIB
    with suppress_logging():
        prototypes = run_world(
            lambda loop: _create_prototypes(loop, host_uuids, memory=memory, now=now)
        )
    log = PoolLog(prototypes.time_us)
    log.append(prototypes.empty_pool)
    log.append([ev.TaskDestroyed(task=task) for task in log.pool.tasks])
    _copy_vms(log, prototypes, sizes=sizes, rng=rng)
    _protect_vms(log)
    return log


def vm_name(number: int) -> str:
    """Return the name of a VM. The numbers begin at 0."""
    return f"vm{number:05}"


def guests_of(pool: Pool) -> list[Vm]:
    """Return the VMs that are not snapshots, templates or control domains."""
    return [vm for vm in pool.vms.values() if is_guest(vm)]


def restore_points(now: datetime) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
    """Return `backups` and `details` of VM_backup.introduce, for daily backups until `now`."""
    ages = reversed(range(RESTORE_POINTS))
    days = [f"{now - timedelta(days=age):{RESTORE_POINT_FORMAT}}" for age in ages]
    detail = {"checksums": "true", "stored": str(2 * GIB)}
    details = {day: detail | {"sequence": str(number)} for number, day in enumerate(days, 1)}
    return dict.fromkeys(days, BackupState.UNTESTED.value), details


@dataclass(frozen=True, kw_only=True)
class _Prototypes:
    """The events of the pool without VMs, and those of one VM for each size.

    The prototypes use the first host, the first SR and the first two networks.
    """

    empty_pool: list[ev.Event]
    vms: dict[int, list[ev.Event]]
    hosts: list[str]
    srs: list[str]
    networks: list[str]
    time_us: int


class PoolLog:
    """An event log and the state that it produces. All events have the same time.

    `records` has the events of each log record.
    """

    def __init__(self, time_us: int) -> None:
        self.pool, self.time_us = Pool(), time_us
        self.records: list[list[ev.RecordedEvent]] = []

    def append(self, events: Sequence[ev.Event]) -> None:
        for first in range(0, len(events), EVENTS_PER_RECORD):
            numbered = enumerate(events[first : first + EVENTS_PER_RECORD], self.pool.sequence + 1)
            record = [
                ev.RecordedEvent(number, 1, self.time_us, ACTOR, f"c{number}", "setup", event)
                for number, event in numbered
            ]
            apply_record(self.pool, record)
            self.records.append(record)

    def sealed_records(self) -> list[bytes]:
        """Return the log records as the log store holds them."""
        sealed, previous = [], GENESIS_HASH
        for events in self.records:
            plain, first = [event_to_plain(recorded) for recorded in events], events[0].sequence
            record = UnsealedRecord(
                term=1, first_sequence=first, previous_hash=previous, events=plain
            )
            sealed.append(seal(record))
            previous = hash_of(sealed[-1])
        return sealed

    def call(self, name: str, *values: Any) -> list[Any]:
        """Decide an API call, append its events, and return them."""
        method, now = method_table()[name][1], datetime_from_us(self.time_us)
        assert method.decide is not None
        context = Context(command_id=f"c{self.pool.sequence}", now=now, actor=ACTOR, label=name)
        events = method.decide(self.pool, parse_request(name, method, list(values)), context)
        self.append(events)
        return list(events)


async def _create_prototypes(
    loop: SimulationLoop, host_uuids: Sequence[str], *, memory: int, now: datetime
) -> _Prototypes:
    named = tuple((f"host{number}", each) for number, each in enumerate(host_uuids, 1))
    cluster = Cluster(loop, 1, named=named, masters=1, lease_times=INSTALLED_TIMES)
    # The log must not end in the future.
    cluster.beginning = now - timedelta(seconds=loop.time() + CREATION_S_MAX)
    events: list[ev.Event] = []

    def collect(subject: str, data: bytes) -> None:
        if subject == cluster.topics.log:
            events.extend(recorded.event for recorded in events_of(unseal(data)))

    cluster.timings, cluster.broker.on_store = SimulatedTimings(), collect
    for host in cluster.hosts:
        host.machine = SimulatedMachine(memory_total=memory, cpu_count=HOST_CPUS)
    cluster.start_all()
    session = Session(cluster, random.Random(1))
    refs = [await session.call("host.create", host.uuid, host.name) for host in cluster.hosts]
    await asyncio.sleep(SETTLE_DELAY_S)
    srs = [await _create_sr(session, refs[0], number) for number in range(SRS)]
    networks = await asyncio.gather(*(_create_vlan(session, number) for number in range(VLANS)))
    await asyncio.sleep(SETTLE_DELAY_S)
    empty_pool, vms = list(events), {}
    for size in SIZES:
        events.clear()
        vm = await _create_vm(session, size, sr=srs[0], networks=networks[:2])
        await session.call("VM.start_on", vm, refs[0], False, False)
        for number in range(SNAPSHOTS):
            await session.call("VM.snapshot", vm, f"day {number}", [])
        vms[size] = [event for event in events if type(event).__name__.startswith(_VM_EVENTS)]
    time_us = cluster.masters[0].pool.time_us
    return _Prototypes(
        empty_pool=empty_pool, vms=vms, hosts=refs, srs=srs, networks=networks, time_us=time_us
    )


async def _create_sr(session: Session, host: str, number: int) -> str:
    config = {"location": f"/srv/{number}/storage"}
    arguments = host, config, "0", f"sr{number}", "", "nfs", "user", True, dict[str, str]()
    return str(await session.call("SR.create", *arguments))


async def _create_vlan(session: Session, number: int) -> str:
    record = {"name_label": f"vlan{number}", "other_config": {}}
    network = await session.call("network.create", record)
    await session.call("pool.create_VLAN", "eth0", network, 100 + number)
    return str(network)


async def _create_vm(session: Session, size: int, *, sr: str, networks: Sequence[str]) -> str:
    record = PLAIN_VM | {field: size * GIB for field in PLAIN_VM if field.startswith("memory")}
    record |= {"name_label": PROTOTYPE_NAME, "VCPUs_max": 4, "VCPUs_at_startup": 4}
    vm = str(await session.call("VM.create", record))
    for number, network in enumerate(networks):
        await add_vbd(session, vm, await create_vdi(session, sr))
        vif = {"VM": vm, "network": network, "device": str(number), "MAC": "", "MTU": 1500}
        await session.call("VIF.create", vif | {"other_config": {}})
    return vm


def _copy_vms(
    log: PoolLog, prototypes: _Prototypes, *, sizes: list[int], rng: random.Random
) -> None:
    """Add a VM of each of `sizes` to the host that has the most free memory."""
    shared = {x: x for event in prototypes.empty_pool for x in _IDENTIFIER.findall(_pack(event))}
    packed = {size: [_pack(event) for event in events] for size, events in prototypes.vms.items()}
    originals = prototypes.hosts[0], prototypes.srs[0], *prototypes.networks[:2]
    used = dict.fromkeys(prototypes.hosts, 0)
    renamed: dict[bytes, bytes] = {}

    def rename(match: re.Match[bytes]) -> bytes:
        old = match[0]
        if old not in renamed:
            renamed[old] = shared.get(old) or _new_identifier(old, rng)
        return renamed[old]

    for number, size in enumerate(sizes):
        host = min(used, key=used.__getitem__)
        used[host] += size
        own = host, rng.choice(prototypes.srs), *rng.sample(prototypes.networks, 2)
        renamed = {_uuid_in(old): _uuid_in(new) for old, new in zip(originals, own, strict=True)}
        # The names have the same length, so the encoding stays valid.
        names = PROTOTYPE_NAME.encode(), vm_name(number).encode()
        copies = (_IDENTIFIER.sub(rename, data).replace(*names) for data in packed[size])
        log.append([event_from_bytes(data, sequence=1, term=1).event for data in copies])


def _pack(event: ev.Event) -> bytes:
    return encode(event_to_plain(ev.RecordedEvent(1, 1, 1, ACTOR, "", "", event)))


def _uuid_in(ref: str) -> bytes:
    return ref.rpartition(":")[2].encode()


def _new_identifier(old: bytes, rng: random.Random) -> bytes:
    if b":" in old:
        return f"02:{rng.randbytes(5).hex(':')}".encode()
    return str(uuid.UUID(bytes=rng.randbytes(16))).encode()


def _protect_vms(log: PoolLog) -> None:
    """Add restart priorities, restore points, groups and dependencies, and enable HA."""
    pool, guests = log.pool.record.ref, guests_of(log.pool)
    schedule = {"target": "/backups", "time": "02:00", "keep_daily": str(RESTORE_POINTS)}
    log.call("pool.set_backup_schedule", pool, schedule)
    backups, details = restore_points(datetime_from_us(log.time_us))
    for number, vm in enumerate(guests):
        before, priority = guests[number - 1], "restart" if number % 5 < 4 else "best-effort"
        log.call("VM.set_ha_restart_priority", vm.ref, priority)
        log.call("VM_backup.introduce", vm.uuid, vm.config.name_label, backups, "", details)
        if number % 20 == 1 and before.resident_on != vm.resident_on:
            group = {"name_label": f"pair{number}", "placement": "anti_affinity"}
            (created,) = log.call("VM_group.create", group)
            for member in (vm, before):
                log.call("VM.set_groups", member.ref, [created.group])
        if number % 20 == 3:
            log.call("VM.add_to_other_config", vm.ref, "needs", before.uuid)
    log.call("pool.enable_ha", [], {})
    field = "ha_host_failures_to_tolerate"
    log.append([ev.FieldSet(object_class="pool", ref=pool, field=field, value=1)])
