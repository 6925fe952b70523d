"""The request and the report of a validation, which tests a pool with real operations."""

from collections import Counter
from enum import StrEnum
from typing import Final

from msgspec import Struct, field, json
from msgspec.structs import replace

# The size of a report as a parameter of task.end_job, which is the limit for any parameter.
REPORT_BYTES_MAX: Final = 256 * 1024
TEXT_CHARACTERS_MAX: Final = 1_000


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
        omitted: The number of checks that were left out of a large report, by outcome.
        at: When the validation ended (ISO 8601, UTC). The pool sets this and the next two.
        user: The user who requested the validation.
        is_partial: Only selected hosts, SRs or networks were tested.
    """

    version: str
    hosts: tuple[HostFacts, ...] = ()
    checks: tuple[CheckResult, ...] = ()
    omitted: dict[Outcome, int] = field(default_factory=dict)
    at: str = ""
    user: str = ""
    is_partial: bool = False

    def count(self, outcome: Outcome) -> int:
        """Return the number of checks with this outcome, including the omitted ones."""
        return sum(each.outcome is outcome for each in self.checks) + self.omitted.get(outcome, 0)

    def describe_counts(self) -> str:
        """Return a text such as "12 passed, 1 failed, 0 skipped"."""
        return ", ".join(f"{self.count(each)} {each}" for each in Outcome)

    @property
    def has_passed(self) -> bool:
        """Whether no check has failed, and at least one has passed."""
        return not self.count(Outcome.FAILED) and self.count(Outcome.PASSED) > 0


def bound_report(report: Report) -> Report:
    """Return the report, reduced to at most REPORT_BYTES_MAX. Its counts stay the same.

    The facts of the hosts get at most half of the size. Passed checks are left out first, then
    skipped ones, and failed ones last. The remaining checks keep their order.
    """
    if _size(report) <= REPORT_BYTES_MAX:
        return report
    texts = {x: getattr(report, x)[:TEXT_CHARACTERS_MAX] for x in ("version", "at", "user")}
    totals = {each: report.count(each) for each in Outcome}
    frame = replace(report, hosts=(), checks=(), omitted=totals, **texts)
    hosts = tuple(
        report.hosts[i] for i in _fitting(dict(enumerate(report.hosts)), REPORT_BYTES_MAX // 2)
    )
    frame = replace(frame, hosts=hosts)
    rank = (Outcome.FAILED, Outcome.SKIPPED, Outcome.PASSED).index
    ranked = sorted(enumerate(report.checks), key=lambda each: rank(each[1].outcome))
    kept = _fitting(dict(ranked), REPORT_BYTES_MAX - _size(frame))
    checks = tuple(report.checks[index] for index in sorted(kept))
    omitted = Counter(totals) - Counter(each.outcome for each in checks)
    return replace(frame, checks=checks, omitted=dict(omitted))


def _size(value: Struct) -> int:
    """Return the size of a value's JSON text as a quoted string, in bytes."""
    return len(json.encode(json.encode(value).decode()))


def _fitting(items: dict[int, Struct], bytes_max: int) -> list[int]:
    """Return the keys of the items that fit into a JSON array of this size, taken in order."""
    kept = []
    for index, item in items.items():
        if (size := _size(item)) <= bytes_max:
            bytes_max -= size
            kept.append(index)
    return kept
