"""The calls that make a guest run, or shut it down, from any power state."""

from typing import Final

from vmpool.provider.session import Session

# The call that makes a VM run, by its power state.
STARTS: Final[dict[str, tuple[str, tuple[bool, ...]]]] = {
    "Halted": ("VM.start", (False, False)),
    "Suspended": ("VM.resume", (False, False)),
    "Paused": ("VM.unpause", ()),
}


def shut_down(session: Session, vm: str) -> None:
    """Shut a guest down, and power it off if it ignores that.

    VM.shutdown would discard the unsaved data of a paused or suspended guest, so that runs first.
    """
    if (power_state := session.call("VM.get_power_state", vm)) in {"Paused", "Suspended"}:
        method, parameters = STARTS[power_state]
        session.run(method, vm, *parameters)
    session.run("VM.shutdown", vm)
