"""A crashed guest that is preserved in memory is Paused until a user stops it."""

from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.log.halt_causes import HaltCause
from shared.protocol.messages import DomainState
from shared.xenapi.enums import VmOperation
from tests.support.facts import VM, a_pool, domain_observation, operation_accepted, paused, task
from tests.support.spec import given, request_for

PRESERVED = replace(domain_observation(), state=DomainState.CRASHED)
GONE = domain_observation(DomainState.CRASHED)


def test_an_unpause_that_fails_leaves_a_preserved_crash_where_it_is() -> None:
    example = given(*a_pool(), *paused()).when(request_for("VM.unpause", vm=VM)).then_apply()
    example.when_failed(1, "VM_BAD_POWER_STATE", observation=PRESERVED).then(
        ev.TaskFailed(task=task(1), error_info=("VM_BAD_POWER_STATE",))
    )


def test_a_crash_that_was_not_preserved_leaves_nothing() -> None:
    example = given(*a_pool(), *paused()).when(request_for("VM.unpause", vm=VM)).then_apply()
    example.when_failed(1, "VM_BAD_POWER_STATE", observation=GONE).then(
        ev.VmHalted(
            vm=VM,
            reason="the guest crashed during unpause",
            cause=HaltCause.CRASHED,
            incarnation_left=1,
        ),
        ev.TaskFailed(task=task(1), error_info=("VM_BAD_POWER_STATE",)),
    )


def test_a_preserved_crash_can_be_stopped() -> None:
    given(*a_pool(), *paused()).when(request_for("VM.hard_shutdown", vm=VM)).then(
        operation_accepted(VmOperation.HARD_SHUTDOWN, incarnation=1)
    )
