"""The declaration of a type of alert: its priority, its documentation, and how it ends.

The `vmpool` command imports this module, so it must stay cheap to load.

See docs/design/monitoring.md#alerts.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final

# XenAPI's priorities. A lower number is more urgent.
CRITICAL: Final = 2
WARNING: Final = 3
NOTE: Final = 4
# An alert with this priority or a higher number never needs an action.
ROUTINE: Final = 5


class Kind(Enum):
    """Whether an alert needs attention, and what ends that."""

    # A problem that lasts. The master resolves the alert when the problem ends.
    CONDITION = auto()
    # A past event that an operator should know about. It is active until a user dismisses it.
    NOTICE = auto()
    # A recovery or a routine event. It is never active.
    INFORMATION = auto()


class Link(StrEnum):
    """The link or button that the web UI shows beside an alert."""

    OBJECT = "object"
    HOSTS = "hosts"
    NETWORKS = "networks"
    BACKUPS = "backups"
    # The SR that `about` names, or else the host's console.
    STORAGE = "storage"
    HOST_CONSOLE = "host-console"
    HOST_SYSTEM = "host-system"
    VM_CONSOLE = "vm-console"
    VM_DEVICES = "vm-devices"
    VM_OUTPUT = "vm-output"
    VM_SNAPSHOTS = "vm-snapshots"
    DECLARE_DEAD = "declare-dead"
    RESUME_HA = "resume-ha"
    EXTEND_PAUSE = "extend-pause"


@dataclass(frozen=True, slots=True, eq=False)
class AlertType:
    """One entry of the catalog. The texts are Markdown, with links relative to docs/reference.

    Attributes:
        priority: the usual priority. `description` names any exception.
        resolved_by: the alerts that resolve this one, if they have the same object and `about`.
        until: the condition on which the master resolves this alert, as a clause that can follow
            "when". It is empty if only `resolved_by` does.
        outlives_object: the alert stays active when its object is destroyed.
    """

    name: str
    kind: Kind
    priority: int
    description: str
    remedy: str = ""
    resolved_by: tuple[AlertType, ...] = ()
    until: str = ""
    link: Link = Link.OBJECT
    outlives_object: bool = False

    def __str__(self) -> str:
        """Return the alert's name."""
        return self.name


class Topic:
    """A section of the catalog, which collects the types that are declared through it."""

    def __init__(self, title: str) -> None:
        self.title = title
        self.types: list[AlertType] = []

    def condition(
        self,
        name: str,
        priority: int,
        description: str,
        *,
        remedy: str,
        resolved_by: tuple[AlertType, ...] = (),
        until: str = "",
        link: Link = Link.OBJECT,
        outlives_object: bool = False,
    ) -> AlertType:
        """Declare an alert about a problem that lasts. It needs `resolved_by`, `until` or both."""
        assert resolved_by or until, f"{name} never ends"
        ending = resolved_by, until, link, outlives_object
        return self._add(AlertType(name, Kind.CONDITION, priority, description, remedy, *ending))

    def notice(
        self, name: str, priority: int, description: str, *, remedy: str, link: Link = Link.OBJECT
    ) -> AlertType:
        """Declare an alert about a past event, which is active until a user dismisses it."""
        return self._add(AlertType(name, Kind.NOTICE, priority, description, remedy, link=link))

    def information(self, name: str, priority: int, description: str) -> AlertType:
        """Declare an alert that needs no action."""
        return self._add(AlertType(name, Kind.INFORMATION, priority, description))

    def _add(self, alert_type: AlertType) -> AlertType:
        self.types.append(alert_type)
        return alert_type
