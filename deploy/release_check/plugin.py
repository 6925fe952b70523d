"""A pytest plugin that reports each test file to the release check as soon as the file has ended.

`--release-check=DIRECTORY` names a directory that the plugin shares with the runner. Each process
that runs tests appends events to the file EVENTS there, one JSON object per line:

    collected  `file`, and `markers`: a list for each distinct set of markers of the file's tests
    started    `file`
    finished   `file`, `seconds`, `passed`, `skipped` and `failed`, as in an entry of the record
    postponed  `file`, which would end after the time limit. This process starts no further file.

The file LATEST_STARTS maps test files to the Unix time after which they are postponed. The output
of failed tests is written to FAILURES, because pytest prints it only at the end of its run.
"""

import json
import math
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import pytest

EVENTS: Final = "events.jsonl"
LATEST_STARTS: Final = "latest-starts.json"
FAILURES: Final = "failures"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that enables the plugin."""
    parser.addoption("--release-check", type=Path, help="the directory for the events")


def pytest_configure(config: pytest.Config) -> None:
    """Register the reporter, except in xdist's controller, which runs no tests."""
    if hasattr(config, "workerinput") or not config.getoption("numprocesses", 0):
        config.pluginmanager.register(Reporter(config.getoption("release_check").absolute()))


def log_name(file: str) -> str:
    """Return the name of the file with the output of a test file's failed tests."""
    return f"{file.replace('/', '.')}.log"


@dataclass
class Tally:
    """The outcomes of one file's tests so far. Tests are identified by their IDs."""

    remaining: int = 0
    is_started: bool = False
    seconds: float = 0.0
    passed: set[str] = field(default_factory=set)
    skipped: dict[str, str] = field(default_factory=dict)
    failed: set[str] = field(default_factory=set)


class Reporter:
    """The hooks that write the events."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._latest_starts = json.loads((directory / LATEST_STARTS).read_text())
        self._tallies: defaultdict[str, Tally] = defaultdict(Tally)
        self._is_out_of_time = False

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """Count a file that cannot be imported, or that skips itself, as one test."""
        if not report.passed:
            self._count(report)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """Report the markers of all files, and finish the files that have no test to run."""
        markers: defaultdict[str, set[frozenset[str]]] = defaultdict(set)
        for item in session.items:
            self._tallies[_file_of(item.nodeid)].remaining += 1
            markers[_file_of(item.nodeid)].add(frozenset(x.name for x in item.iter_markers()))
        for file, sets in markers.items():
            self._emit("collected", file, markers=[sorted(each) for each in sets])
        for file, tally in self._tallies.items():
            if not tally.remaining or (tally.failed and session.config.option.collectonly):
                self._finish(file)

    @pytest.hookimpl(tryfirst=True, specname="pytest_runtest_protocol")
    def pytest_start_or_postpone(self, item: pytest.Item) -> bool | None:
        """Return True, so that pytest does not run the test, if its file is postponed."""
        tally = self._tallies[file := _file_of(item.nodeid)]
        if not tally.is_started and time.time() > self._latest_starts.get(file, math.inf):
            self._is_out_of_time = True
        # pytest has set up its fixtures for this test, so it could not run a later one instead.
        if self._is_out_of_time:
            self._emit("postponed", file)
            return True
        if not tally.is_started:
            tally.is_started = True
            self._emit("started", file)
        return None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        """Finish a file after the teardown of its last test."""
        tally = self._tallies[file := _file_of(item.nodeid)]
        started_at = time.monotonic()
        result = yield
        if not self._is_out_of_time:
            tally.seconds += time.monotonic() - started_at
            tally.remaining -= 1
            if not tally.remaining:
                self._finish(file)
        return result

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Count the setup, call or teardown of a test."""
        if report.when == "call" or not report.passed:
            self._count(report)

    def _count(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        tally = self._tallies[file := _file_of(report.nodeid)]
        if report.failed:
            tally.failed.add(report.nodeid)
            sections = [f"--- {title}\n{text}" for title, text in report.sections]
            with (self._directory / FAILURES / log_name(file)).open("a", errors="replace") as log:
                print(f"=== {report.nodeid}", report.longreprtext, *sections, sep="\n", file=log)
        elif report.passed:
            tally.passed.add(report.nodeid)
        elif isinstance(report.longrepr, tuple):
            tally.skipped[report.nodeid] = report.longrepr[2].removeprefix("Skipped: ")
        else:
            tally.skipped[report.nodeid] = f"expected failure: {getattr(report, 'wasxfail', '')}"

    def _finish(self, file: str) -> None:
        tally = self._tallies[file]
        self._emit(
            "finished",
            file,
            seconds=math.ceil(tally.seconds),
            passed=len(tally.passed - tally.failed - tally.skipped.keys()),
            skipped=Counter(why for test, why in tally.skipped.items() if test not in tally.failed),
            failed=sorted(tally.failed),
        )

    def _emit(self, kind: str, file: str, **fields: object) -> None:
        # A single write appends the line, so the lines of several workers do not mix.
        with (self._directory / EVENTS).open("ab", buffering=0) as events:
            events.write(f"{json.dumps({'kind': kind, 'file': file, **fields})}\n".encode())


def _file_of(test_id: str) -> str:
    return test_id.partition("::")[0]
