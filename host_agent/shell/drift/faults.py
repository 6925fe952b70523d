"""The result of a check: a difference from the desired state, and the steps that repair it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from host_agent.core.networks.change import Command


@dataclass(frozen=True, slots=True)
class OnLibvirt:
    """A step that is called with the connection to libvirt."""

    action: Callable[[Any], object]


class AgentStep(Enum):
    """A step that needs another part of the agent."""

    AWAIT_FRAME_FILTER = auto()
    LOAD_MIGRATION_FIREWALL = auto()
    RELOAD_LIBVIRT = auto()


# A function blocks, and raises OSError or XenApiError if it fails.
Step = Command | OnLibvirt | AgentStep | Callable[[], object]


@dataclass(frozen=True, slots=True)
class Fault:
    """One difference between the desired and the actual state.

    Attributes:
        text: A clause for people.
        steps: The repair, which ends at the first failure. Empty if the agent must not repair it.
        is_lapse: A guest is less isolated or limited than it should be.
        has_lasted: A host condition has already waited for the fault to end, so the report does not.
    """

    text: str
    steps: Sequence[Step] = ()
    is_lapse: bool = False
    has_lasted: bool = False
