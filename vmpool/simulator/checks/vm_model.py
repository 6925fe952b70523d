"""A model of a VM as API clients see it, for the linearizability check.

The model has no tasks, leases or incarnations. A VM either does not exist, or has a power state
and, while it runs, a host. A transition maps a state to the possible next states, and returns an
empty tuple if it is impossible in that state.
"""

from collections.abc import Callable
from typing import Any, Final

# The power state and the host ("" if unknown), or None if the VM does not exist.
State = tuple[str, str] | None
Transition = Callable[[State], tuple[State, ...]]
RUNNING: Final = "Running"
PAUSED: Final = "Paused"
HALTED: Final = "Halted"
SUSPENDED: Final = "Suspended"
STATES_WITHOUT_HOST: Final = (HALTED, SUSPENDED)


def transition(*before: str, to: str, host: str = "") -> Transition:
    """Return a transition from any of the power states `before` to the power state `to`.

    The VM moves to `host` if that is given. A halted or suspended VM has no host.
    """

    def after(state: State) -> tuple[State, ...]:
        if state is None or state[0] not in before:
            return ()
        if to in STATES_WITHOUT_HOST:
            return ((to, ""),)
        return ((to, host or ("" if state[0] in STATES_WITHOUT_HOST else state[1])),)

    return after


def resume_transition(*, is_paused: bool, host: str = "") -> Transition:
    """Return the transition from Suspended to Running, or to Paused if `is_paused`.

    The result may be Paused even without `is_paused`, because the unpause is a separate event. The
    VM moves to `host` if that is given.
    """
    to_paused = transition(SUSPENDED, to=PAUSED, host=host)
    if is_paused:
        return to_paused
    to_running = transition(SUSPENDED, to=RUNNING, host=host)
    return lambda state: (*to_running(state), *to_paused(state))


def observe(power_state: str, host: str = "") -> Transition:
    """Return a transition that is possible only with this power state and host.

    An empty argument matches any value. If the state's host is unknown, it becomes `host`.
    """

    def after(state: State) -> tuple[State, ...]:
        if (
            state is None
            or power_state not in {"", state[0]}
            or state[1] not in {"", host or state[1]}
        ):
            return ()
        return ((state[0], host or state[1]),)

    return after


def observe_present(state: State) -> tuple[State, ...]:
    """Return the unchanged state if the VM exists, otherwise no state."""
    return () if state is None else (state,)


def observe_absent(state: State) -> tuple[State, ...]:
    """Return the unchanged state if the VM does not exist, otherwise no state."""
    return (None,) if state is None else ()


def create_vm(state: State) -> tuple[State, ...]:
    """Return the state Halted if the VM does not exist yet, otherwise no state."""
    return ((HALTED, ""),) if state is None else ()


def destroy_vm(state: State) -> tuple[State, ...]:
    """Return the state "does not exist" if the VM is halted or suspended, else no state."""
    return (None,) if state is not None and state[0] in STATES_WITHOUT_HOST else ()


def halt_vm(state: State) -> tuple[State, ...]:
    """Return the state Halted if the VM exists, otherwise no state."""
    return () if state is None else ((HALTED, ""),)


def maybe(effect: Transition) -> Transition:
    """Return a transition that either has `effect` or leaves the state unchanged."""
    return lambda state: (state, *effect(state))


SHUTDOWNS: Final = ("VM.clean_shutdown", "VM.hard_shutdown", "VM.shutdown")
FIXED_TRANSITIONS: Final = {
    "VM.pause": transition(RUNNING, to=PAUSED),
    "VM.unpause": transition(PAUSED, to=RUNNING),
    "VM.suspend": transition(RUNNING, to=SUSPENDED),
    # A command that the reboot overtakes may stop the guest in the meantime. The guest is started
    # anyway.
    "VM.clean_reboot": transition(RUNNING, HALTED, to=RUNNING),
    "VM.hard_reboot": transition(RUNNING, PAUSED, HALTED, to=RUNNING),
    "VM.power_state_reset": halt_vm,
    "VM.destroy": destroy_vm,
    **dict.fromkeys(SHUTDOWNS, transition(RUNNING, PAUSED, SUSPENDED, to=HALTED)),
}
# Overlapping shutdowns may both succeed, although the first has already stopped the guest.
OVERLAPPING_SHUTDOWN: Final = transition(RUNNING, PAUSED, SUSPENDED, HALTED, to=HALTED)
MODELLED_METHODS: Final = (
    *FIXED_TRANSITIONS,
    *("VM.start", "VM.start_on", "VM.resume", "VM.resume_on", "VM.pool_migrate"),
)


def effect_of(method: str, values: list[Any]) -> Transition | None:
    """Return the transition of a successful call, or None if the method is not modelled.

    `values` are the call's arguments after the VM.
    """
    match method, values:
        case "VM.start", [is_paused, *_]:
            return transition(HALTED, to=PAUSED if is_paused else RUNNING)
        case "VM.start_on", [host, is_paused, *_]:
            return transition(HALTED, to=PAUSED if is_paused else RUNNING, host=host)
        case "VM.resume", [is_paused, *_]:
            return resume_transition(is_paused=is_paused)
        case "VM.resume_on", [host, is_paused, *_]:
            return resume_transition(is_paused=is_paused, host=host)
        case "VM.pool_migrate", [host, *options]:
            migrated = transition(RUNNING, to=RUNNING, host=host)
            # With its disks, the VM may be halted, or a step of the pool may migrate the guest.
            return maybe(migrated) if any("move_disks" in x for x in options) else migrated
        case _:
            return FIXED_TRANSITIONS.get(method)
