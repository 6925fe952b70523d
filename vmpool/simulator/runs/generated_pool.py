"""Generates the state of a large pool, for simulations that start with existing VMs.

Each VM is what `VM.create` would produce for a simulated client, and most of them are running.
Creating a hundred thousand VMs through the API would take a hundred times as long.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from host_agent.shell.simulated.fabric import new_domid
from host_agent.shell.simulated.machine import SimulatedMachine
from pool_master.core.api.classes import method_table
from pool_master.core.apply.record import apply_record
from pool_master.core.ha.planner import RESTART
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.state.pool import Pool
from pool_master.shell.api.requests import parse_request
from shared.xenapi.refs import HostRef, PoolRef, VmRef, derive, derive_ref
from vmpool.simulator.clients.client import NEW_VM
from vmpool.simulator.runs.incident import Incident
from vmpool.simulator.world.cluster import HOST_MEMORY, MIB, START_TIME, host_uuid
from vmpool.simulator.world.config import SimulationConfig

EVENTS_PER_RECORD: Final = 500
# The host memory that one VM needs, and the fraction of all hosts' memory that the VMs use.
VM_MEMORY: Final = 640 * MIB
MEMORY_UTILIZATION: Final = 0.6
# Every fifth VM is Halted.
HALTED_EVERY: Final = 5
ACTOR: Final = ev.Actor(ev.ActorKind.USER, "root", derive("made up", "session"))
BEGINNING_US: Final = int(START_TIME.timestamp()) * 1_000_000


def generate_pool(config: SimulationConfig) -> Incident:
    """Return the state of a pool with the configured numbers of hosts and VMs.

    Every fifth VM is halted, and the others run. The hosts get enough memory for all VMs.
    """
    pool = Pool()
    events = generate_events(config)
    while batch := list(islice(events, EVENTS_PER_RECORD)):
        apply_record(pool, batch)
    return Incident(pool)


def generate_events(config: SimulationConfig) -> Iterator[ev.RecordedEvent]:
    """Yield the event log of the pool that `generate_pool` returns."""
    events = (*_host_events(config), *_vm_events(config))
    for sequence, event in enumerate(events, 1):
        yield ev.RecordedEvent(
            sequence, 1, BEGINNING_US, ACTOR, f"made up {sequence}", "made up", event
        )


def _host_ref(number: int) -> HostRef:
    return HostRef(derive_ref(host_uuid(number), "host"))


def _host_events(config: SimulationConfig) -> Iterator[ev.Event]:
    identity = "made up"
    yield ev.PoolCreated(
        pool=PoolRef(derive_ref(identity, "pool")),
        uuid=derive(identity, "pool"),
        name_label="simulated",
    )
    needed = round(config.vms * VM_MEMORY / MEMORY_UTILIZATION / config.hosts)
    machine = SimulatedMachine(memory_total=max(HOST_MEMORY, needed))
    for number in range(1, config.hosts + 1):
        host = _host_ref(number)
        yield ev.HostJoined(host=host, uuid=host_uuid(number), name_label=f"host{number}")
        yield ev.HostAgentStarted(host=host, journal=f"journal{number}", epoch=1)
        yield ev.HostPropertiesChanged(
            host=host,
            hostname=f"host{number}",
            address="",
            hypervisor="simulated",
            migrate_uri=f"simulated://host{number}",
            memory_total=machine.memory_total,
            memory_free=machine.memory_total,
            cpu_count=machine.cpu_count,
            cpu_info=machine.cpu_info,
            software_version={},
            capabilities=machine.capabilities,
        )
        yield ev.HostBecameLive(host=host)


def _vm_events(config: SimulationConfig) -> Iterable[ev.Event]:
    prototype = _created_event(config)
    for number in range(config.vms):
        identity = f"made up VM {number}"
        vm = VmRef(derive_ref(identity, "VM"))
        mac_seed = derive(identity, "mac_seed")
        yield replace(
            prototype,
            vm=vm,
            uuid=derive(identity, "VM"),
            config=replace(
                prototype.config, name_label=f"vm{number}", other_config={"mac_seed": mac_seed}
            ),
            metrics=derive_ref(identity, "VM_metrics"),
            metrics_uuid=derive(identity, "VM_metrics"),
        )
        if number % HALTED_EVERY:
            yield ev.VmStarted(
                vm=vm,
                host=_host_ref(number % config.hosts + 1),
                incarnation=1,
                domid=new_domid(1, moves=1),
                memory_actual=prototype.config.memory_dynamic_max,
                vcpus=prototype.config.VCPUs_at_startup,
                console_vt100="simulated",
            )


def _created_event(config: SimulationConfig) -> ev.VmCreated:
    """Return the event that `VM.create` produces for a simulated client's request."""
    _, method = method_table()["VM.create"]
    assert method.decide is not None
    record = {**NEW_VM, "ha_restart_priority": RESTART if config.is_protected else ""}
    context = Context(command_id="made up", now=START_TIME, actor=ACTOR, label="VM.create")
    (created,) = method.decide(Pool(), parse_request("VM.create", method, [record]), context)
    assert isinstance(created, ev.VmCreated)
    return created
