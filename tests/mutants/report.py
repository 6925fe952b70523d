"""The report of a run, in Markdown: the scores, each survivor's diff, and the skipped tests."""

import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from tests.mutants.campaign import Result
from tests.mutants.verdicts import Verdict


def score(results: Sequence[Result], harmless: Mapping[str, str]) -> float:
    """Return the caught share of the mutants that are not harmless survivors, in percent."""
    counted = [x for x in results if x.verdict.is_caught or x.mutant.key not in harmless]
    return 100 * sum(x.verdict.is_caught for x in counted) / len(counted) if counted else 100.0


def score_table(results: Sequence[Result], harmless: Mapping[str, str]) -> Iterator[str]:
    """Yield the table of scores. `harmless` has the reason for each harmless mutant, by key."""
    generated = [x for x in results if x.area != "planted"]
    rows = {
        area: [x for x in results if x.area == area] for area in sorted({x.area for x in results})
    }
    rows["**all generated**"] = generated
    rows["the same without type errors"] = [
        x for x in generated if x.verdict is not Verdict.TYPE_ERROR
    ]
    yield "| Area | Mutants | Caught | By timeout | Harmless | Raw score | Without harmless |"
    yield "|---|--:|--:|--:|--:|--:|--:|"
    for name, row in rows.items():
        caught = sum(x.verdict.is_caught for x in row)
        timeouts = sum(x.verdict is Verdict.TIMEOUT for x in row)
        excused = sum(not x.verdict.is_caught and x.mutant.key in harmless for x in row)
        scores = f"{score(row, {}):.0f} % | {score(row, harmless):.0f} %"
        if row:
            yield f"| {name} | {len(row)} | {caught} | {timeouts} | {excused} | {scores} |"


def report(
    results: Sequence[Result], harmless: Mapping[str, str], skipped: Mapping[str, str]
) -> Iterator[str]:
    yield from ("# Mutation testing", "", *score_table(results, harmless), "", "## Survivors")
    survivors = [x for x in results if not x.verdict.is_caught]
    for result in sorted(
        survivors, key=lambda x: (x.mutant.key in harmless, x.mutant.file, x.mutant.offset)
    ):
        mutant = result.mutant
        reason = harmless.get(mutant.key)
        yield f"\n### {mutant.key}: {mutant.file}:{mutant.lines[0]}, {mutant.place}\n"
        yield f"Harmless: {reason}" if reason else f"{result.verdict} {result.test}".strip()
        yield "\n```diff"
        for sign, code in (("-", mutant.old), ("+", mutant.new)):
            yield from (f"{sign} {line}" for line in textwrap.dedent(code).splitlines())
        yield "```"
    yield "\n## Tests that are skipped in the sandbox\n"
    reasons = Counter((test.partition("::")[0], reason) for test, reason in skipped.items())
    yield from (f"- {count} in `{file}`: {reason}" for (file, reason), count in reasons.items())
