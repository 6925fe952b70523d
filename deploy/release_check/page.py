"""Renders the record of the release check as a page of at most 100 lines."""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final

from deploy.release_check.record import RECORD, Entry, Record, status_of
from deploy.release_check.steps import Step

LINES_MAX: Final = 100
FAILURES_MAX: Final = 10
TEXT_LENGTH_MAX: Final = 160
INTRODUCTION: Final = f"""\
<!-- Written by `poe docs` and by `make release-check`, from {RECORD}. -->

# Release check results

The [release check](../development/releases.md#run-the-release-check) runs every test that CI does not.
[Its record](../../{RECORD}) has the result of each test file.
Minutes are the sum over a step's files, some of which run concurrently.
Tests that repeat many rounds are [shortened](../development/releases.md#longer-campaigns).
"""


def render(record: Record, steps: Sequence[Step]) -> str:
    """Return the page in Markdown."""
    entries = [entry for step in steps for entry in record.of_step(step.name)]
    lines = [*INTRODUCTION.splitlines(), "", *_summary(record, steps), ""]
    lines += ["| Step | Result | Commit | Date | Minutes | Passed | Failed | Skipped |"]
    lines += ["|---|---|---|---|--:|--:|--:|--:|"]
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


def _summary(record: Record, steps: Sequence[Step]) -> list[str]:
    entries = [record.of_step(step.name) for step in steps]
    commits = {entry.commit for each in entries for entry in each if not entry.is_pending}
    passed = sum(status_of(each) == "passed" for each in entries)
    lines = [f"**{passed} of {len(steps)} steps have passed.**"]
    if commits and record.fixes:
        fixes = "; ".join(map(_plain, record.fixes))
        lines.append(
            f"The seed is {record.seed}. Some results predate these product fixes: {fixes}."
        )
    elif len(commits) == 1:
        lines.append(f"All results are from commit {min(commits)}, with the seed {record.seed}.")
    elif commits and record.product:
        lines.append(
            f"All results are for the product tree {record.product}, with the seed {record.seed}. "
            "Their commits differ only in tests, benchmarks and documentation."
        )
    elif commits:
        lines.append(
            f"The results are from {len(commits)} different commits, so no single commit has run "
            f"all these tests. The seed is {record.seed}."
        )
    if any(commit.endswith("-dirty") for commit in commits):
        lines.append("A commit that ends in `-dirty` had uncommitted changes.")
    return lines


def _step_row(step: Step, entries: list[Entry]) -> str:
    done = sorted((x for x in entries if not x.is_pending), key=lambda entry: entry.date)
    cells: list[object] = [f"{step.name}: {step.subject}", status_of(entries)]
    if done:
        cells += [
            ", ".join(dict.fromkeys(entry.commit for entry in done)),
            done[-1].date.partition("T")[0],
            round(sum(entry.seconds for entry in done) / 60),
            sum(entry.passed for entry in done),
            sum(len(entry.failed) for entry in done),
            sum(sum(entry.skipped.values()) for entry in done),
        ]
    return f"| {' | '.join(map(str, cells))} |" + " |" * (8 - len(cells))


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
