"""The request and the report of a validation, which tests a pool with real operations."""

from enum import StrEnum

from msgspec import Struct


class Outcome(StrEnum):
    """How a check has ended. A skipped check has proven nothing."""

    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


class Area(StrEnum):
    """The part of the pool that a check tests, in the order of the report."""

    HOST = "host"
    STORAGE = "storage"
    MIGRATION = "migration"
    NETWORK = "network"
    HA = "ha"
    CLEANUP = "cleanup"


class Selection(Struct, frozen=True, kw_only=True):
    """The references of the objects to test. If all three are empty, the whole pool is tested."""

    hosts: tuple[str, ...] = ()
    srs: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()


class CheckResult(Struct, frozen=True, kw_only=True):
    """One row of the report.

    Attributes:
        subject: The names of the tested objects, such as "host1" or "host1 to host2".
        check: What was tried, such as "suspend and resume".
        reason: Why the check failed or was skipped, or what a passed check has observed.
        remedy: What the administrator can do. It is empty only if the check passed.
        duration_s: The time that the check took.
    """

    area: Area
    subject: str
    check: str
    outcome: Outcome
    reason: str = ""
    remedy: str = ""
    duration_s: float = 0.0


class HostFacts(Struct, frozen=True, kw_only=True):
    """The versions and the hardware of a host, by the name of each fact. It has no secrets."""

    name: str
    facts: dict[str, str]


class Report(Struct, frozen=True, kw_only=True):
    """The result of a validation.

    Attributes:
        version: The version of vmpool that ran the checks.
    """

    version: str
    hosts: tuple[HostFacts, ...] = ()
    checks: tuple[CheckResult, ...] = ()

    def count(self, outcome: Outcome) -> int:
        """Return the number of checks with this outcome."""
        return sum(each.outcome is outcome for each in self.checks)
