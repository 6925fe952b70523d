"""Renders the record of the release check as a page of at most 100 lines."""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from deploy.release_check.record import Entry, Record, status_of
from deploy.release_check.steps import Step
from deploy.release_check.suites import Suite

PAGE: Final = Path("docs/reference/release-check.md")
LINES_MAX: Final = 100
FAILURES_MAX: Final = 10
TEXT_LENGTH_MAX: Final = 160
INTRODUCTION: Final = """\
<!-- Written by `poe docs` and by `make release-check`, from {record}. -->

# Release check results

[The record](../../{record}) of the last
[release check](../development/releases.md#run-the-release-check) has the result of each test file.
Minutes are the sum over a step's files, some of which run concurrently.
"""


def render(record: Record, suite: Suite) -> str:
    """Return the page in Markdown."""
    steps = suite.steps
    entries = [entry for step in steps for entry in record.of_step(step.name)]
    lines = [*INTRODUCTION.format(record=suite.record).splitlines(), ""]
    lines += [_summary(record, steps), ""]
    lines += [
        "| Step | Result | Minutes | Passed | Failed | Skipped |",
        "|---|---|--:|--:|--:|--:|",
    ]
    lines += [_step_row(step, record.of_step(step.name)) for step in steps]
    failures = [
        f"| {entry.step} | {_plain(entry.file)} | {_plain(failure.rpartition('.py::')[2])} |"
        for entry in entries
        for failure in entry.failed
    ]
    lines += _table("Failures", ("Step", "File", "Test"), failures, FAILURES_MAX + 5)
    columns = ("Reason", "Tests", "Steps")
    lines += _table("Skipped tests", columns, _skip_rows(entries), LINES_MAX - len(lines))
    return "\n".join([*lines, ""])


def _summary(record: Record, steps: Sequence[Step]) -> str:
    if not (dates := [x.date for x in record.entries.values() if not x.is_pending]):
        return "**The check has not run for this version.**"
    passed = sum(status_of(record.of_step(step.name)) == "passed" for step in steps)
    return (
        f"**{passed} of {len(steps)} steps have passed** for commit {record.commit}, with the seed "
        f"{record.seed}, on {max(dates).partition('T')[0]}."
    )


def _step_row(step: Step, entries: list[Entry]) -> str:
    cells: list[object] = [f"{step.name}: {step.subject}", status_of(entries)]
    if done := [x for x in entries if not x.is_pending]:
        cells += [
            round(sum(entry.seconds for entry in done) / 60),
            sum(entry.passed for entry in done),
            sum(len(entry.failed) for entry in done),
            sum(sum(entry.skipped.values()) for entry in done),
        ]
    return f"| {' | '.join(map(str, cells))} |" + " |" * (6 - len(cells))


def _skip_rows(entries: list[Entry]) -> list[str]:
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for entry in entries:
        for reason, count in entry.skipped.items():
            counts[_plain(reason)][entry.step] += count
    return [f"| {reason} | {x.total()} | {', '.join(x)} |" for reason, x in sorted(counts.items())]


def _table(title: str, columns: Sequence[str], rows: list[str], lines_max: int) -> list[str]:
    """Return a section of at most `lines_max` lines, or nothing if there are no rows."""
    head = ["", f"## {title}", "", f"| {' | '.join(columns)} |", "|---" * len(columns) + "|"]
    if len(rows) > (room := lines_max - len(head)):
        rows = [*rows[: room - 1], f"| {len(rows) - room + 1} more are in the record. | | |"]
    return [*head, *rows] if rows else []


def _plain(text: str) -> str:
    """Return a test's text without Markdown's syntax, which the checks of the docs would read."""
    return re.sub(r"[\s`|<>*\[\]\\]+", " ", text).strip()[:TEXT_LENGTH_MAX]
