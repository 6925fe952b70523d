"""The interface between the agent and the probes of its guests' dependencies."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from shared.hardware.host_conditions import Dependency, Failure, HostCondition


@dataclass(frozen=True, slots=True, kw_only=True)
class Probe:
    """A periodic check of one dependency. It needs no time limit of its own.

    Attributes:
        name: A unique noun phrase for the checked object, such as "libvirtd".
        check: Returns the conditions that it finds, if any. An OSError or a XenApiError means that
            the dependency fails, or with ENOSPC that it is full. A call that outlasts its round
            means that it hangs. The call must not block the event loop, and is not repeated before
            it has returned. For Dependency.DISK, an error, a hang and the result None leave the
            condition as it is.
        subjects: The instances of the dependency that are impaired if `check` fails or hangs.
        interval_rounds: The number of rounds for which the result of an expensive check counts.
        inherit: Receives the failure that was reported before this probe existed. A check whose
            result depends on its earlier results needs it (docs/design/host-health.md#conditions).
    """

    name: str
    dependency: Dependency
    check: Callable[[], Awaitable[Sequence[HostCondition] | None]]
    subjects: tuple[str, ...] = ("",)
    interval_rounds: int = 1
    inherit: Callable[[Failure], None] | None = None

    def findings(self, failure: Failure, detail: str) -> list[HostCondition]:
        """Return a condition for each of the probe's subjects."""
        return [
            HostCondition(dependency=self.dependency, failure=failure, subject=x, detail=detail)
            for x in self.subjects
        ]
