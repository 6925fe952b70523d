"""The leader's work for one VM grows at most with the number of hosts.

The same operations run in simulated pools of three sizes. The work is the number of lines that the
leader executes in each function, including the rounds of its controllers after the operation.

See docs/design/event-log.md#the-cache.
"""

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from types import FrameType
from typing import Any, Final

import pytest

from pool_master.core.apply.transaction import Transaction
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.host_events import HostForgotten
from pool_master.core.log.vm_group_events import VmGroupDestroyed
from pool_master.core.rules.storage.disks import disks_of, layers_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.vm import Vm
from shared.settings.definitions import NEEDS
from tests.support import realistic_pool
from tests.support.realistic_pool import guests_of
from vmpool.simulator.clients.client import Session
from vmpool.simulator.runs.generated_pool import ACTOR
from vmpool.simulator.runs.incident import Incident
from vmpool.simulator.runs.incident_world import create_cluster
from vmpool.simulator.runs.simulation import suppress_logging
from vmpool.simulator.world.processes import Process, SimulationLoop, run_world
from vmpool.simulator.world.virtual_time import Event

FEW_HOSTS: Final = 3
HOSTS: Final = 9
FEW_VMS_PER_HOST: Final = 3
VMS_PER_HOST: Final = 14
# Every periodic job has filled the cache after this time.
SETTLE_DELAY_S: Final = 16.0
# Every controller runs within this time.
ROUND_DELAY_S: Final = 5.5
# Periodic work whose frequency does not depend on operations: a host's inventory lists all its
# guests, and the check for duplicate addresses compares all reports if one has changed.
UNCOUNTED_FUNCTIONS: Final = ("reconcile_inventory", "_shared_addresses")

# The executed lines by operation and function.
Work = Counter[tuple[str, str]]


def test_the_work_does_not_grow_with_unrelated_vms(pool: Pool, usual_work: Work) -> None:
    """A scan executes at least one line for each further VM."""
    crowded = reduced(pool, HOSTS, vms_elsewhere=VMS_PER_HOST)
    added = len(guests_of(crowded)) - HOSTS * FEW_VMS_PER_HOST
    assert added >= 50
    growth = work_in(crowded) - usual_work
    fail_if_any(Work({key: lines for key, lines in growth.items() if lines >= added}))


def test_the_work_grows_no_faster_than_the_number_of_hosts(pool: Pool, usual_work: Work) -> None:
    """Some functions look at the other hosts only, and a few run only in one of the pools."""
    few, factor = work_in(reduced(pool, FEW_HOSTS)), (HOSTS - 1) // (FEW_HOSTS - 1)
    fail_if_any(usual_work - Work({key: factor * few[key] + 200 for key in usual_work}))


def fail_if_any(excess: Work) -> None:
    by_function: dict[str, dict[str, int]] = {}
    for (operation, function), lines in excess.most_common():
        by_function.setdefault(function, {})[operation] = lines
    if by_function:
        pytest.fail("\n".join(f"{x}: {lines}" for x, lines in by_function.items()), pytrace=False)


@pytest.fixture(scope="module")
def pool() -> Pool:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(realistic_pool, "VLANS", 3)
        patch.setattr(realistic_pool, "SNAPSHOTS", 2)
        patch.setattr(realistic_pool, "SIZES", {4: 100})
        return realistic_pool.realistic_pool(HOSTS, HOSTS * VMS_PER_HOST)


@pytest.fixture(scope="module")
def usual_work(pool: Pool) -> Work:
    return work_in(reduced(pool, HOSTS))


def reduced(full: Pool, hosts: int, *, vms_elsewhere: int = FEW_VMS_PER_HOST) -> Pool:
    """Return a copy with fewer hosts and VMs. The operations use the first two hosts."""
    pool, events = decode_pool(encode_pool(full)), list[ev.Event]()
    # Groups and dependencies cause periodic work, so every pool retains only the first of each.
    events += [VmGroupDestroyed(group=group) for group in list(full.vm_groups)[1:]]
    for vm in [x for x in guests_of(full) if NEEDS.key in x.config.other_config][1:]:
        events.append(ev.FieldSet(object_class="VM", ref=vm.ref, field="other_config", value={}))
    for number, host in enumerate(full.hosts):
        count = FEW_VMS_PER_HOST if number < 2 else vms_elsewhere if number < hosts else 0
        for vm in [x for x in guests_of(full) if x.resident_on == host][count:]:
            events += removal(full, vm)
        if number >= hosts:
            events.append(HostForgotten(host=host))
    transaction = Transaction(pool, term=pool.term, now_us=pool.time_us)
    transaction.record(events, actor=ACTOR, command_id="reduce", cause="test")
    transaction.commit()
    return pool


def removal(pool: Pool, vm: Vm) -> list[ev.Event]:
    vms = [*(pool.tables["VM"][x] for x in pool.linked_refs("VM.snapshots", vm.ref)), vm]
    disks = [pool.vdis[vbd.config.VDI] for each in vms for vbd in disks_of(pool, each)]
    images = dict.fromkeys(x.ref for disk in disks for x in layers_of(pool, disk))
    return [
        ev.VmHalted(vm=vm.ref, reason=""),
        *(ev.VmDestroyed(vm=each.ref) for each in vms),
        *(sev.VdiForgotten(vdi=image) for image in images),
    ]


def work_in(pool: Pool) -> Work:
    with suppress_logging(), pytest.MonkeyPatch.context() as patch:
        # Like the inventory, the poll for the generations of SRs covers a host's own guests.
        patch.setattr("host_agent.shell.storage.generations.POLL_INTERVAL_S", 3_600.0)
        return run_world(lambda loop: run_operations(loop, pool))


async def run_operations(loop: SimulationLoop, pool: Pool) -> Work:
    cluster = create_cluster(loop, 1, Incident(pool))
    cluster.start_all()
    await asyncio.sleep(SETTLE_DELAY_S)
    assert cluster.leader is not None
    counter, call = LineCounter(cluster.leader.name), Session(cluster, random.Random(1)).call
    first, second, *_ = pool.hosts
    vm = next(x for x in guests_of(pool) if x.resident_on == first)
    snapshot = pool.tables["VM"][pool.linked_refs("VM.snapshots", vm.ref)[0]]
    operations: dict[str, Callable[[], Awaitable[object]]] = {
        "idle": lambda: asyncio.sleep(15),
        "shutdown": lambda: call("VM.hard_shutdown", vm.ref),
        "start": lambda: call("VM.start", vm.ref, False, False),
        "migration": lambda: call("VM.pool_migrate", vm.ref, second, {}),
        "snapshot": lambda: call("VM.snapshot", vm.ref, "new", []),
        "deletion of a snapshot": lambda: call("VM.destroy", snapshot.ref),
        "merge": lambda: call("VDI.destroy", disks_of(pool, snapshot)[0].config.VDI),
        "alert": lambda: call("message.create", "TEST", "3", "VM", vm.uuid, "text"),
    }
    # The start then uses the same host in every pool.
    await call("VM.set_affinity", vm.ref, first)
    await call("VM.get_possible_hosts", vm.ref)  # This fills the cache for every host.
    await asyncio.sleep(ROUND_DELAY_S)
    loop.runner = counter.run
    for counter.operation, operation in operations.items():
        await operation()
        await asyncio.sleep(ROUND_DELAY_S)
    loop.runner = None
    assert not cluster.internal_errors
    assert {operation for operation, _ in counter.work} == set(operations)
    return counter.work


class LineCounter:
    """Counts the lines of the master's code that one process executes.

    The tables and their cache are left out, because their callers show every loop over records.
    A scan inside a built-in function, such as the sorting in `Index.refs`, is not counted.
    """

    def __init__(self, process: str) -> None:
        self.operation, self.work = "", Work()
        self._process, self._is_paused = process, False

    def run(self, event: Event) -> None:
        assert isinstance(event.owner, Process)
        before = sys.gettrace()
        if event.owner.name == self._process:
            sys.settrace(self._on_call)
        try:
            event.context.run(event.callback, *event.args)
        finally:
            sys.settrace(before)

    def _on_call(self, frame: FrameType, _event: str, _value: object) -> Any:
        file = frame.f_code.co_filename
        if (
            self._is_paused
            or "/pool_master/" not in file
            or file.endswith(("/table.py", "/cache.py"))
        ):
            return None
        if frame.f_code.co_name in UNCOUNTED_FUNCTIONS:
            self._is_paused = True
            return self._resume_on_return
        return self._count

    def _resume_on_return(self, _frame: FrameType, event: str, _value: object) -> Any:
        self._is_paused = event != "return"
        return self._resume_on_return

    def _count(self, frame: FrameType, event: str, _value: object) -> Any:
        if event == "line":
            module = frame.f_globals["__name__"]
            self.work[self.operation, f"{module}.{frame.f_code.co_qualname}"] += 1
        return self._count
