"""The hysteresis that turns the findings of probes into host conditions.

Problem: a dependency that is briefly slow or restarting must not raise an alert or divert work, and
one that works only now and then must not fill the event log.

Mechanism: the probes run in rounds. A condition changes only when the last ROUNDS_TO_CHANGE rounds
all contradict it. Rounds are counted instead of seconds, so that a pause of the agent itself neither
raises nor clears anything. A probe counts as hanging while it runs, and those findings are retracted
if it succeeds in time. Otherwise several slow probes could add up to a hang, and a slow dependency
could never recover.

See docs/design/host-health.md#conditions.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from shared.hardware.host_conditions import CONDITIONS_MAX, Dependency, Failure, HostCondition

ROUND_INTERVAL_S: Final = 5.0
ROUNDS_TO_CHANGE: Final = 6
# A dependency that is down often alternates between hanging and failing.
_SEVERITIES: Final = {Failure.LOW: 1, Failure.FULL: 2, Failure.FAILS: 3, Failure.HANGS: 3}


class History(NamedTuple):
    """A dependency's reported condition and the findings of each recent round, oldest first."""

    condition: HostCondition | None = None
    rounds: tuple[tuple[HostCondition, ...], ...] = ((),) * ROUNDS_TO_CHANGE


# Dependencies that have been healthy in all recent rounds have no entry.
Histories = Mapping[tuple[Dependency, str], History]


def after_round(histories: Histories, findings: Iterable[HostCondition]) -> Histories:
    """Return the histories after a round. Of several findings with one key, the worst counts."""
    latest: dict[tuple[Dependency, str], list[HostCondition]] = {}
    for finding in sorted(findings, key=_severity):
        latest.setdefault(finding.key, []).append(finding)
    updated = {}
    for key in {**histories, **latest}:
        history = histories.get(key, History())
        rounds = (*history.rounds[1:], tuple(latest.get(key, ())))
        if any(rounds):
            worst = tuple(x[-1] if x else None for x in rounds)
            updated[key] = History(_next_condition(history.condition, worst), rounds)
    return updated


def retract(histories: Histories, findings: Collection[HostCondition], count: int) -> Histories:
    """Return the histories without these findings in the last `count` rounds."""
    updated, first = dict(histories), ROUNDS_TO_CHANGE - count
    for key in (x.key for x in findings if x.key in histories):
        condition, rounds = histories[key]
        revised = (tuple(x for x in each if x not in findings) for each in rounds[first:])
        updated[key] = History(condition, (*rounds[:first], *revised))
    return updated


def inherit(conditions: Iterable[HostCondition]) -> Histories:
    """Return the histories in which an earlier agent's conditions have just been confirmed."""
    return {x.key: History(x, ((x,),) * ROUNDS_TO_CHANGE) for x in conditions}


def current_conditions(histories: Histories) -> tuple[HostCondition, ...]:
    """Return the conditions to report. If there are too many, those of the whole host come first."""
    found = (x.condition for x in histories.values() if x.condition is not None)
    return tuple(sorted(found, key=lambda x: (bool(x.subject), x.key))[:CONDITIONS_MAX])


def _next_condition(
    current: HostCondition | None, recent: tuple[HostCondition | None, ...]
) -> HostCondition | None:
    """Return the latest finding that all recent ones support, unless `current` is still tenable."""
    severities = [_severity(x) for x in recent]
    supported = min(max(_severity(current), min(severities)), max(severities))
    if supported != _severity(current):
        return next(x for x in reversed(recent) if _severity(x) == supported)
    is_unanimous = len({x and x.failure for x in recent}) == 1
    return recent[-1] if is_unanimous else current


def _severity(finding: HostCondition | None) -> int:
    return 0 if finding is None else _SEVERITIES[finding.failure]
