"""The causes of automatic restarts, and their texts."""

from enum import StrEnum
from typing import Final

from shared.settings.definitions import START_AT
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan


class RestartCause(StrEnum):
    """Why the pool starts a VM without a user's request. `describe_restart` has the texts."""

    HOST_DEAD = "host_dead"
    HOST_POWER_FENCED = "host_power_fenced"
    HOST_SELF_FENCED = "host_self_fenced"
    HOST_WAS_DOWN = "host_was_down"
    STORAGE_LOST = "storage_lost"
    STOPPED = "stopped"
    CRASH = "crash"
    CRASH_LOOP = "crash_loop"
    RATE_LIMITED = "rate_limited"
    SCHEDULE = "schedule"


# The obstacle of a restart that admission control holds back, and its text.
HELD_BACK: Final = HaOperationWouldBreakFailoverPlan.code
HELD_BACK_TEXT: Final = "the free memory is reserved for protected VMs, in case another host fails"
_CAUSE_TEXTS: Final = {
    RestartCause.HOST_DEAD: "{host} was declared dead",
    RestartCause.HOST_POWER_FENCED: "the pool has cut the power of {host}",
    RestartCause.HOST_SELF_FENCED: "its host self-fenced",
    RestartCause.HOST_WAS_DOWN: "its host was down",
    RestartCause.STORAGE_LOST: "{host} lost all paths to its storage",
    RestartCause.STOPPED: "it stopped unexpectedly",
    RestartCause.CRASH: "it crashed",
    RestartCause.CRASH_LOOP: "it crashed soon after its boot, so its restarts are delayed",
    RestartCause.RATE_LIMITED: "its guest stops so often that its restarts are rate-limited",
    RestartCause.SCHEDULE: f"its {START_AT.key} time has come",
}


def describe_restart(cause: RestartCause, failed_host_name: str, obstacle: str) -> str:
    """Return the reason for a restart as text. The arguments are the fields of `Restart`."""
    text = _CAUSE_TEXTS[cause].format(host=failed_host_name or "its host")
    if not obstacle:
        return text
    return (
        f"{text}; no host can start it yet: {HELD_BACK_TEXT if obstacle == HELD_BACK else obstacle}"
    )
