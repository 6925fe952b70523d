"""Guests that crash, and the reports of their hosts."""

from typing import Any, Final

from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.state.task import Operation
from shared.protocol import messages as says
from shared.protocol.messages import DomainChange, DomainState
from shared.protocol.storage import DiskObservation
from shared.xenapi.enums import OnCrashBehaviour, VmOperation
from shared.xenapi.refs import TaskRef
from tests.support.facts import VM_UUID, a_pool, domain_observation, running
from tests.support.spec import Example, Outcome, given
from tests.support.storage import SR, an_sr, storage_observation

DESTROY: Final = OnCrashBehaviour.COREDUMP_AND_DESTROY
STANDING: Final = replace(domain_observation(DomainState.CRASHED), domid=7)
POOL: Final = "crash_dump_SR"


def a_guest(action: OnCrashBehaviour, *plugged: int, **changes: Any) -> Example:
    """A guest that has run for a while on the first host, and an SR for dumps that these hosts have plugged."""
    events = [*a_pool(2), *an_sr(*(plugged or (1, 2)))]
    example = given(*events, *running(actions_after_crash=action, **changes))
    ref = next(iter(example.pool.pools))
    named = ev.FieldSet(object_class="pool", ref=ref, field=POOL, value=SR)
    return example.and_given(named).after(600)


def crashed(example: Example, observation: says.DomainObservation = STANDING) -> Outcome:
    change = says.DomainChanged(change=DomainChange.CRASHED, observation=observation)
    return example.when_host_reports(change)


def ending(example: Example) -> TaskRef:
    """The task of the operation that ends the guest."""
    ((task, operation),) = example.pool.in_flight(Operation).items()
    assert operation.kind is VmOperation.HARD_SHUTDOWN
    return task


def answered(example: Example, *, code: str = "", parameters: tuple[str, ...] = ()) -> Outcome:
    """The host says that it has done what the operation in flight wants now, or not."""
    operation = example.pool.in_flight(Operation)[ending(example)]
    words: dict[str, Any] = {
        "command_id": f"{operation.task}/{operation.step}",
        "task": operation.task,
        "vm_uuid": VM_UUID,
        "incarnation": 1,
    }
    if code:
        failed = says.CommandFailed(**words, code=code, parameters=parameters, observation=STANDING)
        return example.when_host_reports(failed)
    images = [x.location for x in example.pool.vdis.values()]
    disks = [DiskObservation(location=x, virtual_size=9, physical_utilisation=9) for x in images]
    is_dump = operation.step == 0
    observation = STANDING if is_dump else None
    storage = storage_observation(*disks) if is_dump else None
    done = says.CommandSucceeded(**words, observation=observation, storage=storage)
    return example.when_host_reports(done)


def finish_start(example: Example) -> bool:
    """Let the host start the VM if the pool has requested that, and return whether it has."""
    for start in example.pool.in_flight(Operation).values():
        done = says.CommandSucceeded(
            command_id=start.command_id,
            task=start.task,
            vm_uuid=VM_UUID,
            incarnation=start.incarnation,
            observation=domain_observation(incarnation=start.incarnation),
        )
        example.when_host_reports(done).then_apply()
        return True
    return False
