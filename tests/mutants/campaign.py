"""Selects the tests of each mutant, and stores all results, so that an interrupted run resumes.

A stored result is used only while the product's code and the test files that it rests on are
unchanged. After a new test, only the survivors therefore run again.
"""

import json
import re
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final

from tests.mutants.areas import SOURCES
from tests.mutants.mutant import Mutant, digest
from tests.mutants.runs import Baseline, Copy
from tests.mutants.verdicts import Verdict, judge
from tests.source_files import ROOT

PACKAGES: Final = ("pool_master", "host_agent", "vmpool", "shared")
STORE: Final = ROOT / "build/mutants"


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """A mutant's verdict. `test` is the test that has failed, or empty."""

    mutant: Mutant
    area: str
    verdict: Verdict
    test: str
    seconds: float


@cache
def mutants_of(file: str) -> list[Mutant]:
    """Return the generated mutants of a source file."""
    text = (ROOT / file).read_text(encoding="utf-8")

    def generate() -> list[dict[str, Any]]:
        from tests.mutants import generated  # libcst takes a second to import

        return [asdict(mutant) for mutant in generated.generate(file, text)]

    generator = (Path(__file__).with_name("generated.py")).read_text(encoding="utf-8")
    stored = _stored("generated", digest(file, text, generator), generate)
    return [Mutant(**{**each, "lines": tuple(each["lines"])}) for each in stored]


class Campaign:
    """Tests mutants in one copy of the project. `skipped` has the reason for each skipped test."""

    def __init__(self, copy: Copy) -> None:
        self._copy = copy
        files = sorted(file for name in PACKAGES for file in (copy.root / name).rglob("*.py"))
        self._product = digest(*(file.read_text(encoding="utf-8") for file in files))
        self._baselines: dict[str, list[Baseline]] = {}
        self.skipped: dict[str, str] = {}

    def test_generated(self, mutant: Mutant) -> Result:
        group = SOURCES[mutant.file]
        # The module's own test file is the likeliest to fail.
        own = f"/test_{Path(mutant.file).name}"
        tests = self._runnable(sorted(group.tests, key=lambda entry: own not in entry))
        lines = set(range(mutant.lines[0], mutant.lines[1] + 1))
        reaching = [x for x in tests if not lines.isdisjoint(x.lines.get(mutant.file, ()))]
        if not group.is_traced:
            reaching += [test for test in tests if test not in reaching]
        return self._test(mutant, group.area, reaching)

    def test_planted(self, mutant: Mutant, tests: Iterable[str]) -> Result:
        entries = [re.sub(r"\[(.*)\]", r"\\[\1\\]", test) for test in tests]
        return self._test(mutant, "planted", self._runnable(entries))

    def _test(self, mutant: Mutant, area: str, tests: Sequence[Baseline]) -> Result:
        path = STORE / "results" / f"{mutant.key}.json"
        stored = json.loads(path.read_bytes()) if path.exists() else {}
        if not stored or stored["basis"] != self._basis(stored["test"], tests):
            began = time.monotonic()
            verdict, test = judge(mutant, tests, self._copy.run)
            stored = {"verdict": verdict, "test": test, "seconds": time.monotonic() - began}
            if verdict is not Verdict.UNCONFIRMED:
                _write(path, {**stored, "basis": self._basis(test, tests)})
        verdict, test, seconds = Verdict(stored["verdict"]), stored["test"], stored["seconds"]
        return Result(mutant=mutant, area=area, verdict=verdict, test=test, seconds=seconds)

    def _basis(self, failed: str, tests: Sequence[Baseline]) -> str:
        """Return a digest of the code that a verdict depends on."""
        files = {x.file for x in tests if not failed or x.test == failed}
        return digest(self._product, *map(self._read, sorted(files)))

    def _runnable(self, entries: Iterable[str]) -> list[Baseline]:
        """Return the tests that pass in the sandbox, with the fastest first within each entry."""
        for entry in (entries := list(entries)):
            if entry not in self._baselines:
                self._baselines[entry] = sorted(self._measure(entry), key=lambda x: x.seconds)
        tests = [test for entry in entries for test in self._baselines[entry]]
        self.skipped |= {test.test: test.skip_reason for test in tests if test.skip_reason}
        return [test for test in tests if not test.skip_reason]

    def _measure(self, entry: str) -> list[Baseline]:
        file = entry.partition("::")[0]

        def measure() -> list[dict[str, Any]]:
            print(f"running {entry[:80]} on the unmodified code", flush=True)
            run = self._copy.measure(file, entry, list(SOURCES))
            if run.failure:
                raise SystemExit(f"{entry} fails without a mutant:\n{run.failure}")
            return [asdict(test) for test in run.tests]

        key = digest(entry, self._read(file), self._product, *sorted(SOURCES))
        return [Baseline(**each) for each in _stored("baselines", key, measure)]

    def _read(self, file: str) -> str:
        return (self._copy.root / file).read_text(encoding="utf-8")


def _stored(kind: str, key: str, compute: Callable[[], Any]) -> Any:
    path = STORE / kind / f"{key}.json"
    if not path.exists():
        _write(path, compute())
    return json.loads(path.read_bytes())


def _write(path: Path, value: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    (draft := path.with_suffix(".new")).write_text(json.dumps(value), encoding="utf-8")
    draft.replace(path)
