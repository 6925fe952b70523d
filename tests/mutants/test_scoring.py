"""Mutants are generated only in code that has an effect, and no doubt raises the score."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import pytest

from tests.mutants.campaign import Result
from tests.mutants.mutant import Mutant
from tests.mutants.report import score
from tests.mutants.runs import Baseline, Run
from tests.mutants.verdicts import Verdict, judge

SOURCE: Final = '''
LIMIT = 1

class Guard:
    @cached(size=2)
    def check(self, left: int | None = 3) -> None:
        """Check."""
        size: int | None
        log.error("guard.failed", left=4)
        assert left != 5
        match left:
            case None:
                self.stop()
            case _ if left:
                self.stop()
                raise Failure("too late", 6)
'''
MUTANT: Final = Mutant(file="f", place="p", operator="", offset=0, old="a", new="b", lines=(1, 1))
TEST: Final = Baseline(test="tests/integration/test_x.py::test_x", seconds=1.0)
PASSES: Final = Run(tests=[TEST])
FAILS: Final = replace(PASSES, failure="failed", errors=["AssertionError"])
HANGS: Final = replace(PASSES, failure="time", is_aborted=True)
SLOW: Final = Run(tests=[replace(TEST, seconds=TEST.timeout_s - 1.0)])


def test_only_statements_with_an_effect_are_mutated_and_keys_survive_other_edits() -> None:
    from tests.mutants.generated import generate

    mutants = generate("f.py", SOURCE)
    assert [(x.place, x.operator, x.lines) for x in mutants] == [
        *[("Guard.check", "match", (11, 17))] * 2,
        *(("Guard.check", "statement.deletion", (line, line)) for line in (13, 15, 16)),
    ]
    for mutant in mutants:
        assert SOURCE.startswith(mutant.old, mutant.offset)
        compile(SOURCE.replace(mutant.old, mutant.new), "f.py", "exec")
    edited = generate("f.py", "\n\n" + SOURCE.replace('"""Check."""', "ready = ..."))
    assert {x.key for x in mutants} < {x.key for x in edited}


@pytest.mark.parametrize(
    ("runs", "verdict"),
    [
        ([PASSES], Verdict.SURVIVED),
        ([FAILS, PASSES, FAILS], Verdict.FAILED),
        ([FAILS, PASSES, PASSES], Verdict.UNCONFIRMED),
        ([FAILS, FAILS], Verdict.UNCONFIRMED),
        ([HANGS, PASSES, HANGS], Verdict.TIMEOUT),
        ([HANGS, SLOW, HANGS], Verdict.UNCONFIRMED),
        ([HANGS, HANGS], Verdict.UNCONFIRMED),
        ([replace(FAILS, errors=["TypeError"])], Verdict.TYPE_ERROR),
    ],
)
def test_a_failure_counts_only_if_the_mutant_is_its_cause(
    runs: list[Run], verdict: Verdict
) -> None:
    mutants: list[Mutant | None] = []

    def run(_tests: Sequence[Baseline], mutant: Mutant | None) -> Run:
        mutants.append(mutant)
        return runs[len(mutants) - 1]

    assert judge(MUTANT, [TEST], run)[0] is verdict
    assert mutants == [MUTANT, None, MUTANT][: len(runs)]


def test_only_a_listed_survivor_is_left_out_of_the_score() -> None:
    verdicts = (Verdict.FAILED, Verdict.SURVIVED, Verdict.NOT_REACHED, Verdict.UNCONFIRMED)
    results = [
        Result(mutant=replace(MUTANT, new=x), area="a", verdict=x, test="", seconds=0.0)
        for x in (*verdicts, Verdict.TIMEOUT)
    ]
    assert score(results, {}) == 40.0
    assert score(results, {x.mutant.key: "reason" for x in results[:2]}) == 50.0
