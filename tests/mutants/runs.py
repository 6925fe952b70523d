"""Runs tests in the sandbox, on a copy of the project with at most one mutant."""

import json
import os
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from tests.mutants.mutant import Mutant
from tests.mutants.sandbox import LimitExceeded, Limits, output_lines, sandboxed
from tests.source_files import ROOT

NOT_COPIED: Final = shutil.ignore_patterns(
    ".git", ".vmpool", ".*_cache", ".hypothesis", "build", "dist", "node_modules"
)
REQUEST: Final = Path("/run/request.json")
START_TIMEOUT_S: Final = 300.0
BASELINE_TIMEOUT_S: Final = 900.0  # for each test
# A test hangs if it takes this much longer than on the unmodified code.
TIMEOUT_FACTOR, TIMEOUT_MARGIN_S = 3.0, 10.0


@dataclass(slots=True, kw_only=True)
class Baseline:
    """A test on the unmodified code: its duration, and the lines that it runs in each source file."""

    test: str
    seconds: float = 0.0
    skip_reason: str = ""
    lines: dict[str, list[int]] = field(default_factory=dict)

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]

    @property
    def timeout_s(self) -> float:
        return TIMEOUT_FACTOR * self.seconds + TIMEOUT_MARGIN_S


@dataclass(slots=True, kw_only=True)
class Run:
    """The result of one pytest process, which stops at the first failure.

    Attributes:
        tests: the tests that have started. If the run has failed, the last one is the cause.
        failure: the end of the failure's message, or "" if all tests have passed.
        errors: the types of the exceptions that the failed test has raised.
        is_aborted: whether the run has exceeded a limit of time or memory.
    """

    tests: list[Baseline] = field(default_factory=list)
    failure: str = ""
    errors: list[str] = field(default_factory=list)
    is_aborted: bool = False


class Copy:
    """A copy of the project in `directory`, which the sandbox shows in place of the original.

    Every subprocess therefore runs the mutant, even one that ignores PYTHONPATH.
    """

    def __init__(self, directory: Path) -> None:
        def ignored(parent: str, names: list[str]) -> set[str]:
            return set(names) if Path(parent) == ROOT / ".venv" else NOT_COPIED(parent, names)

        self._directory, self.root = directory, directory / "project"
        shutil.copytree(ROOT, self.root, ignore=ignored)

    def measure(self, file: str, pattern: str, traced: Sequence[str]) -> Run:
        """Run the tests of `file` whose node IDs match `pattern`, and record their coverage."""
        return self._run({"files": [file], "pattern": pattern, "traced": traced}, None, {})

    def run(self, tests: Sequence[Baseline], mutant: Mutant | None) -> Run:
        files = list(dict.fromkeys(test.file for test in tests))
        request = {"files": files, "tests": [test.test for test in tests]}
        return self._run(request, mutant, {test.test: test.timeout_s for test in tests})

    def _run(
        self, request: Mapping[str, object], mutant: Mutant | None, timeouts_s: Mapping[str, float]
    ) -> Run:
        mounts = {ROOT: self.root, REQUEST: self._write("request", json.dumps(request))}
        if mutant:
            mounts[ROOT / mutant.file] = self._write("mutant", mutant.mutated_text(self.root))
        argv = [sys.executable, "-m", "tests.mutants.recorder", str(REQUEST)]
        command = sandboxed(argv, mounts, limits=Limits(), directory=ROOT)
        run, output, deadline = Run(), "", time.monotonic() + START_TIMEOUT_S
        try:
            with closing(output_lines(command, Limits())) as lines:
                for line in lines:
                    if not line.startswith('{"'):
                        output = (output + line + "\n")[-2000:] if line else output
                    elif _apply(run, event := json.loads(line)):
                        return run
                    elif test := event.get("started"):
                        deadline = time.monotonic() + timeouts_s.get(test, BASELINE_TIMEOUT_S)
                    if not line and time.monotonic() > deadline:
                        return replace(run, failure="exceeded its timeout", is_aborted=True)
        except LimitExceeded as limit:
            return replace(run, failure=f"exceeded the limit of {limit}", is_aborted=True)
        return replace(run, failure=f"pytest has ended without a result:\n{output}")

    def _write(self, name: str, text: str) -> Path:
        path = self._directory / name
        path.write_text(text, encoding="utf-8")
        path.chmod(0o644)
        os.utime(path, (0, 0))  # The bytecode of the original file must not match.
        return path


def _apply(run: Run, event: dict[str, Any]) -> bool:
    """Add one of the recorder's events to `run`, and return whether the result is complete."""
    match event:
        case {"started": test}:
            run.tests.append(Baseline(test=test))
        case {"seconds": seconds}:
            run.tests[-1].seconds += seconds
        case {"skipped": reason}:
            run.tests[-1].skip_reason = reason or "skipped"
        case {"lines": lines}:
            for each in run.tests:
                each.lines = lines.get(each.test, {})
        case {"failed": failure, "errors": errors}:
            run.failure, run.errors = failure or "failed", errors
            return True
        case _:
            return event.get("exit_code") == 0
    return False
