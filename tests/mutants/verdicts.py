"""Decides whether the tests catch a mutant.

Problem: a flaky test or a busy machine also fails a test, which would raise the score.

Mechanism: a failure counts only if the test then passes on the unmodified code, and fails again
with the mutant. A timeout also requires that the unmodified code needs less than half of the limit.
Two kinds of failure need no confirmation, because no timing causes them: type errors, and the
failures of tests that use no real clock.

Safety: a failure that is not confirmed counts as a survivor. So does a mutant whose tests were
left out by mistake. Every doubt lowers the score.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Final

from tests.mutants.mutant import Mutant
from tests.mutants.runs import Baseline, Run

TYPE_ERRORS: Final = {"TypeError", "AttributeError", "NameError", "UnboundLocalError"}
WITHOUT_REAL_CLOCK: Final = (
    *("tests/unit/pool_master/core/", "tests/unit/host_agent/core/"),
    *("tests/property/", "tests/sim/test_scenarios.py"),
)


class Verdict(StrEnum):
    FAILED = "caught"
    TYPE_ERROR = "caught (type error)"
    TIMEOUT = "caught (timeout)"
    SURVIVED = "SURVIVED"
    NOT_REACHED = "SURVIVED (no test reaches it)"
    UNCONFIRMED = "SURVIVED (a failure was not confirmed)"

    @property
    def is_caught(self) -> bool:
        return self.startswith("caught")


def judge(
    mutant: Mutant,
    tests: Sequence[Baseline],
    run: Callable[[Sequence[Baseline], Mutant | None], Run],
) -> tuple[Verdict, str]:
    """Run `tests` in their order. Return the verdict, and the ID of the test that has failed."""
    if not tests:
        return Verdict.NOT_REACHED, ""
    # Most mutants fail a test of the first file, so the other files need not be imported.
    first = [test for test in tests if test.file == tests[0].file]
    for stage in filter(None, (first, [test for test in tests if test.file != tests[0].file])):
        result = run(stage, mutant)
        if result.failure:
            started = [test.test for test in result.tests]
            failed = next((test for test in stage if test.test in started[-1:]), stage[0])
            return _confirm(mutant, failed, result, run), failed.test
    return Verdict.SURVIVED, ""


def _confirm(
    mutant: Mutant,
    test: Baseline,
    result: Run,
    run: Callable[[Sequence[Baseline], Mutant | None], Run],
) -> Verdict:
    if result.errors and TYPE_ERRORS.issuperset(result.errors):
        return Verdict.TYPE_ERROR
    if result.errors and test.test.startswith(WITHOUT_REAL_CLOCK):
        return Verdict.FAILED
    control = run([test], None)
    is_slow = sum(each.seconds for each in control.tests) > test.timeout_s / 2
    if control.failure or not (repeated := run([test], mutant)).failure:
        return Verdict.UNCONFIRMED
    if repeated.is_aborted:
        return Verdict.UNCONFIRMED if is_slow else Verdict.TIMEOUT
    return Verdict.FAILED
