"""Checks that API calls are linearizable (I11) and are never executed twice (I6).

Calls are counted per method and VM; `VM.create` is counted per VM name. A refused call must not
have been executed, whereas a call without a response may have been.
"""

from collections import Counter

from pool_master.core.log import events as ev
from shared.xenapi.refs import TaskRef
from vmpool.simulator.checks.client_consistency import (
    LINEARIZABLE,
    ConsistencyResult,
    check_consistency,
    has_unknown_outcome,
    is_caused_by_client,
    is_modelled,
)
from vmpool.simulator.checks.log_checks import NO_DUPLICATES, LogChecks

Key = tuple[str, str]


def check_responses(checks: LogChecks) -> ConsistencyResult:
    """Check I6 and I11 for all recorded calls, and report violations to `checks`.

    Returns:
        The statistics and the violations of the linearizability check (I11).
    """
    consistency = check_consistency(checks)
    for text in consistency.violations:
        checks.fail(LINEARIZABLE, text)
    for text in find_duplicate_executions(checks):
        checks.fail(NO_DUPLICATES, text)
    return consistency


def find_duplicate_executions(checks: LogChecks) -> list[str]:
    """Describe each VM call that the event log records more often than clients made it.

    Refused calls do not count as made, but calls with an unknown outcome do.
    """
    called: Counter[Key] = Counter()
    for call in checks.history.calls:
        is_vm_call = call.method.removeprefix("Async.").startswith("VM.") and call.parameters
        if is_vm_call and (call.is_success or has_unknown_outcome(call)):
            called[_key(call.method, call.parameters[0])] += 1
    executed = _count_executions(checks)
    return [
        f"{method} of {vm} was called {called[method, vm]} times, but executed {count} times"
        for (method, vm), count in executed.items()
        if count > called[method, vm]
    ]


def _key(method: str, first_argument: object) -> Key:
    """Return the key under which a call is counted, given its first argument.

    The key is the method without `Async.`, and the VM's reference or, for `VM.create`, its name.
    """
    name = (
        first_argument.get("name_label", "") if isinstance(first_argument, dict) else first_argument
    )
    return method.removeprefix("Async."), str(name)


def _count_executions(checks: LogChecks) -> Counter[Key]:
    """Count the successful client calls in the event log, per method and VM.

    Only modelled operations, `VM.create` and `VM.destroy` count.
    """
    executed: Counter[Key] = Counter()
    in_flight: dict[TaskRef, Key] = {}
    for recorded in checks.recorded:
        is_client_event = is_caused_by_client(recorded, checks.history)
        match recorded.event:
            case ev.OperationAccepted(task=task, vm=vm) if is_client_event and is_modelled(
                recorded
            ):
                in_flight[task] = _key(recorded.cause, vm)
            case ev.TaskSucceeded(task=task) if task in in_flight:
                executed[in_flight[task]] += 1
            case ev.VmCreated(config=config) if is_client_event and recorded.cause == "VM.create":
                executed[_key(recorded.cause, config.name_label)] += 1
            case ev.VmDestroyed(vm=vm) if is_client_event and recorded.cause == "VM.destroy":
                executed[_key(recorded.cause, vm)] += 1
            case _:
                pass
    return executed
