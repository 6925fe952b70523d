"""Runs the pending test files of a suite's steps, and records each when it has ended.

The record is written after every file, so a run that is killed loses only the files in progress.
A file that hangs, or during which pytest ends, has failed. The step then continues with its other
files in a new pytest process.
"""

import heapq
import json
import math
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from deploy.release_check import page, plugin
from deploy.release_check.bare import EXCHANGE, local_release, on_release
from deploy.release_check.candidate import clean_commit, digest_of, product_tree
from deploy.release_check.processes import (
    follow_events,
    remove_leftovers,
    running,
    temporary_directory,
)
from deploy.release_check.record import COMMAND, Entry, Record
from deploy.release_check.steps import ENVIRONMENT, TEST_FILES, Step
from deploy.release_check.suites import Suite
from shared.process.files import write_atomically

LOGS: Final = EXCHANGE.with_name("logs")
# The longest time for which pytest may run no file, including the setup of a minimal system.
IDLE_TIMEOUT_S: Final = 1_800.0
PYTEST: Final = ("-m", "pytest", "-p", plugin.__name__, f"--release-check={EXCHANGE}")
# The directories of an absolute path, which would tell about the machine that ran the check.
DIRECTORIES: Final = re.compile(r"(?<![\w.])/(?:home|Users|work|root|tmp)/(?:[^\s/]+/)*")


class Runner:
    """Runs a suite in the project `root`. No file starts that would end after the `deadline`."""

    def __init__(self, root: Path, suite: Suite, *, deadline: float = math.inf) -> None:
        self.record = Record.read(root / suite.record)
        self._root, self._suite, self._deadline = root, suite, deadline
        self._digests: dict[str, str] = {}
        self._unfinished: list[str] = []

    def save(self) -> None:
        """Write the record, and the page of the release check."""
        self.record.write(self._root / self._suite.record)
        if self._suite.is_gate:
            write_atomically(self._root / page.PAGE, page.render(self.record, self._suite).encode())

    def discard_outdated(self) -> None:
        """Discard the results of changed test files, and a gate's results for another product."""
        record = self.record
        if self._suite.is_gate and record.product not in {"", product_tree(self._root)}:
            print("The product has changed, so the check starts again.", flush=True)
            record.discard_all()
        for entry in [x for x in record.entries.values() if not x.is_pending]:
            if entry.digest != digest_of(self._root, [entry.file]):
                record.discard(entry)

    def begin(self) -> None:
        """Give the record a seed unless it has one, and the commit that a gate tests."""
        self.record.seed = self.record.seed or int(time.time())
        if self._suite.is_gate:
            self.record.commit, self.record.product = self._commit(), product_tree(self._root)

    def _commit(self) -> str:
        return clean_commit(self._root, [self._suite.record, page.PAGE])

    def estimate_s(self, step: Step, entry: Entry) -> float:
        """Return a file's duration from the record, or else its share of the step's estimate."""
        if entry.seconds:
            return entry.seconds
        count = len(self.record.of_step(step.name))
        return 60 * step.minutes * min(step.workers, count) / count

    def plan(
        self, step: Step, entries: Iterable[Entry], limit_s: float = math.inf
    ) -> tuple[list[Entry], float]:
        """Return the entries that one run can finish within the limit, and the run's seconds.

        The longest files are first, so that no worker is idle at the end.
        """
        chosen, busy_s = [], [60 * step.setup_minutes] * step.workers
        for entry in sorted(entries, key=lambda entry: -self.estimate_s(step, entry)):
            if (end_s := busy_s[0] + self.estimate_s(step, entry)) < limit_s:
                heapq.heapreplace(busy_s, end_s)
                chosen.append(entry)
        return chosen, max(busy_s) if chosen else 0.0

    def find_files(self, steps: Sequence[Step]) -> None:
        """Collect the tests of these steps, and give each of their files an entry in the record."""
        markers = self._collect({path for step in steps for path in step.paths})
        for step in steps:
            # The markers of a file are unknown if it cannot be imported, or skips itself.
            files = [
                file
                for file, sets in markers.items()
                if step.has_file(file) and (not sets or any(map(step.has_markers, sets)))
            ]
            self.record.set_files(step.name, [COMMAND] if step.command else files)

    def run(self, step: Step, files: Sequence[str]) -> None:
        """Run these files of a step, as far as the deadline allows.

        A file retains its earlier result until it has a new one.
        """
        self._unfinished = list(files)
        while latest_starts := self._latest_starts(step):
            print(f"{step.name}: started; see {LOGS / step.name / 'output.log'}", flush=True)
            self._digests = {file: digest_of(self._root, [file]) for file in latest_starts}
            if step.command:
                self._run_command(step)
            else:
                self._run_files(step, latest_starts)

    def _latest_starts(self, step: Step) -> dict[str, float]:
        """Return the next run's files in order, with the Unix time by which each must start."""
        entries = [x for x in self.record.of_step(step.name) if x.file in self._unfinished]
        chosen, _ = self.plan(step, entries, self._deadline - time.time())
        if step.workers == 1 or "nightly" in step.without:  # CI's tests keep the order of CI.
            chosen.sort(key=lambda entry: entry.file)
        return {x.file: self._deadline - self.estimate_s(step, x) for x in chosen}

    def _collect(self, paths: Iterable[str]) -> dict[str, list[list[str]]]:
        """Return the distinct sets of markers in each file, or none if they are unknown."""
        # pytest drops a path that is below another one, and tests/conftest.py hides a directory
        # that is not named. The entries of each directory are therefore named instead.
        found = [self._root / path for path in paths]
        found = [entry for x in found for entry in (x.iterdir() if x.is_dir() else [x])]
        names = [
            str(x.relative_to(self._root))
            for x in found
            if x.match(TEST_FILES) or (x.is_dir() and any(x.rglob(TEST_FILES)))
        ]
        if not names:
            return {}
        argv = [sys.executable, *PYTEST, "--collect-only", "-qq", "-m", "", *sorted({*names})]
        step = Step("collection", "", minutes=0)
        print("Collecting the tests.", flush=True)
        with self._started(step, ["timeout", str(IDLE_TIMEOUT_S), *argv], {}) as process:
            events = [x for new in follow_events(process, self._root / EXCHANGE) for x in new]
        # A file that cannot be imported gives the exit code 2, and so does a broken directory.
        has_only_files = all(Path(event["file"]).match(TEST_FILES) for event in events)
        if process.returncode not in {0, 2} or not events or not has_only_files:
            raise SystemExit(f"pytest cannot collect the tests: see {LOGS / step.name}")
        return {event["file"]: event.get("markers", []) for event in events}

    def _run_command(self, step: Step) -> None:
        argv = [word.format(seed=self.record.seed) for word in step.command]
        argv = on_release(step.release, argv, is_pytest=False) if step.release else argv
        started_at = time.monotonic()
        with self._started(step, argv, {}) as process:
            try:
                code = process.wait(60 * step.minutes_max)
                failed = [f"the exit code was {code}"] if code else []
            except subprocess.TimeoutExpired:
                failed = [f"it did not end within {step.minutes_max:g} minutes"]
            seconds = math.ceil(time.monotonic() - started_at)
            self._add(step, COMMAND, seconds=seconds, passed=int(not failed), failed=failed)

    def _run_files(self, step: Step, latest_starts: dict[str, float]) -> None:
        """Run the files in one pytest process. At least one gets a result or is postponed."""
        batch = _Batch(list(latest_starts), limit_s=60 * step.minutes_max)
        with self._started(step, self._pytest(step, batch.files), latest_starts) as process:
            for events in follow_events(process, self._root / EXCHANGE):
                for file, result in batch.apply(events):
                    self._add(step, file, **result)
                if batch.is_stuck():
                    break
            for file, reason in batch.unreported_failures(process.returncode).items():
                # The file has a result already if pytest has failed after its last test.
                result = batch.results.get(file, {"failed": []})
                self._add(step, file, **result | {"failed": [*result["failed"], reason]})

    def _pytest(self, step: Step, files: list[str]) -> list[str]:
        options = [*PYTEST, "-v", "--continue-on-collection-errors", "-m", step.marker_expression]
        if (workers := min(step.workers, len(files))) > 1:
            options += [f"--numprocesses={workers}", "--dist=loadfile", "--no-loadscope-reorder"]
            options += ["--max-worker-restart=0"]  # A new worker would retry the test that crashed.
        options += ["--show-capture=no"]  # The plugin stores the output of failed tests.
        settings = [x.format(seed=self.record.seed) for x in (*ENVIRONMENT, *step.environment)]
        options += [*(each.format(seed=self.record.seed) for each in step.options), *files]
        if step.release in {"", local_release()}:
            temporary = f"--basetemp={temporary_directory()}/t"
            return ["env", *settings, sys.executable, *options, temporary]
        argv = ["env", *settings, "python", *options]
        return on_release(step.release, argv, is_pytest=True)

    @contextmanager
    def _started(
        self, step: Step, argv: Sequence[str], latest_starts: dict[str, float]
    ) -> Iterator[subprocess.Popen[bytes]]:
        exchange, logs = self._root / EXCHANGE, self._root / LOGS / step.name
        shutil.rmtree(exchange, ignore_errors=True)
        for directory in (exchange / plugin.FAILURES, logs):
            directory.mkdir(parents=True, exist_ok=True)
        (exchange / plugin.EVENTS).touch()
        (exchange / plugin.LATEST_STARTS).write_text(json.dumps(latest_starts))
        try:
            with running(argv, self._root, log=logs / "output.log") as process:
                yield process
        finally:
            remove_leftovers([step.stop_command] if step.stop_command else [])

    def _add(self, step: Step, file: str, **result: Any) -> None:
        """Record a result, print it, and keep the output of the file's failed tests."""
        if self._suite.is_gate and self._commit() != self.record.commit:
            raise SystemExit(f"The commit has changed while {file} ran. Start the check again.")
        date = datetime.now(UTC).isoformat(timespec="minutes")
        entry = Entry(step=step.name, file=file, date=date, **result)
        entry.digest = self._digests[file]
        if entry.failed:  # An early failure says nothing about the duration of the next run.
            entry.seconds = max(entry.seconds, self.record.entries[step.name, file].seconds)
        reasons, entry.skipped = entry.skipped, {}
        for reason, count in reasons.items():
            text = DIRECTORIES.sub("", reason)
            entry.skipped[text] = entry.skipped.get(text, 0) + count
        entry.failed = [DIRECTORIES.sub("", each) for each in entry.failed]
        self.record.add(entry)
        self._unfinished = [each for each in self._unfinished if each != file]
        self.save()
        if (log := self._root / EXCHANGE / plugin.FAILURES / plugin.log_name(file)).exists():
            shutil.copy(log, self._root / LOGS / step.name)
        counts = (
            f"{entry.passed} passed, {len(entry.failed)} failed, {sum(reasons.values())} skipped"
        )
        details = [f"FAILED {x}" for x in entry.failed] + [f"skipped: {x}" for x in entry.skipped]
        print(
            f"{step.name}: {file}: {counts} in {entry.seconds} s",
            *details,
            sep="\n    ",
            flush=True,
        )


class _Batch:
    """The progress of one pytest process through its files."""

    def __init__(self, files: list[str], *, limit_s: float) -> None:
        self.files, self._limit_s = files, limit_s
        self._started_at: dict[str, float] = {}  # of the files in progress
        self.results: dict[str, dict[str, Any]] = {}
        self._restarted: set[str] = set()
        self._has_postponed = False
        self._last_event_at = time.monotonic()

    def apply(self, events: list[dict[str, Any]]) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield each file that has finished, with the fields of its entry."""
        for event in events:
            self._last_event_at = time.monotonic()
            kind, file = event.pop("kind"), event.pop("file")
            if kind == "started":
                if file in self._started_at:  # xdist has passed on the file of a crashed worker.
                    self._restarted.add(file)
                self._started_at[file] = time.monotonic()
            elif kind == "postponed":
                self._has_postponed = True
            elif kind == "finished" and file in self.files and file not in self._restarted:
                self._started_at.pop(file, None)
                self.results[file] = event
                yield file, event

    def is_stuck(self) -> bool:
        """Return whether a file has exceeded its limit, or no file has run for too long."""
        if self._started_at:
            return bool(self._overdue())
        return time.monotonic() - self._last_event_at > IDLE_TIMEOUT_S

    def unreported_failures(self, exit_code: int | None) -> dict[str, str]:
        """Return the files that have failed without a report from pytest, with the reasons.

        Args:
            exit_code: pytest's exit code, or None if it is stuck.
        """
        reason = "pytest hung" if exit_code is None else f"pytest exited with code {exit_code}"
        if exit_code is None and self._started_at:
            limit = f"it did not end within {self._limit_s / 60:g} minutes"
            return dict.fromkeys(self._overdue(), limit)
        if self._started_at:
            return dict.fromkeys(self._started_at, f"{reason} before the end of the file")
        if not self.results:
            is_postponed = self._has_postponed and exit_code == 0
            return {} if is_postponed else dict.fromkeys(self.files, f"{reason} and ran no test")
        if exit_code == 0 or (exit_code == 1 and any(x["failed"] for x in self.results.values())):
            return {}
        # pytest's exit code 5 means that every file has skipped itself.
        return {} if exit_code == 5 else {[*self.results][-1]: f"{reason} after this file"}

    def _overdue(self) -> list[str]:
        now = time.monotonic()
        return [file for file, at in self._started_at.items() if now - at > self._limit_s]
