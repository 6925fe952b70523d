"""Generated pools with high availability, as inputs for failover forecasts."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from pool_master.core.apply.record import apply_record
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HaEnabled, HostWatchdogChanged
from pool_master.core.state.pool import Pool
from shared.settings.ha_timeout import TIMEOUT_KEY
from vmpool.simulator.runs.generated_pool import ACTOR, BEGINNING_US, generate_events
from vmpool.simulator.runs.incident import Incident
from vmpool.simulator.world.config import SimulationConfig

GIB: Final = 1 << 30
# A VM's name, the name of its host, and the fields in which it differs from a protected VM.
VmPlan = tuple[str, str, Mapping[str, Any]]


def pool_events(
    hosts: Sequence[str], vms: Sequence[VmPlan], *, timeout_s: int, host_memory: int = 4 * GIB
) -> Iterator[ev.Event]:
    """Yield the events of a pool with high availability, in which all `vms` are running."""
    config = SimulationConfig(hosts=len(hosts), vms=2 * len(vms), is_protected=True)
    events = [recorded.event for recorded in generate_events(config)]
    joined = [event.host for event in events if isinstance(event, ev.HostJoined)]
    names, refs = dict(zip(joined, hosts, strict=True)), dict(zip(hosts, joined, strict=True))
    for event in events:
        if isinstance(event, ev.HostJoined):
            yield replace(event, name_label=names[event.host])
        elif isinstance(event, ev.HostPropertiesChanged):
            yield replace(event, memory_total=host_memory, memory_free=host_memory)
            yield HostWatchdogChanged(host=event.host, has_watchdog=True)
        elif not isinstance(event, ev.VmCreated | ev.VmStarted):
            yield event
    created = (event for event in events if isinstance(event, ev.VmCreated))
    started = next(event for event in events if isinstance(event, ev.VmStarted))
    for (name, host, fields), vm in zip(vms, created, strict=False):
        own = replace(vm.config, **{"name_label": name, "ha_always_run": True, **fields})
        yield replace(vm, config=own)
        yield replace(started, vm=vm.vm, host=refs[host], memory_actual=own.memory_dynamic_max)
    (pool,) = (event.pool for event in events if isinstance(event, ev.PoolCreated))
    yield HaEnabled(pool=pool, configuration={TIMEOUT_KEY: str(timeout_s)})


def incident_of(events: Sequence[ev.Event]) -> Incident:
    """Return the state after these events."""
    pool = Pool()
    recorded = (
        ev.RecordedEvent(sequence, 1, BEGINNING_US, ACTOR, f"command {sequence}", "test", event)
        for sequence, event in enumerate(events, 1)
    )
    apply_record(pool, list(recorded))
    return Incident(pool)


def memory_fields(size: int) -> dict[str, int]:
    """Return the fields of a VM that has this many bytes of memory."""
    return dict.fromkeys(("memory_static_max", "memory_dynamic_max", "memory_dynamic_min"), size)
