"""Mutation testing: checks that the tests detect bugs in safety-critical code.

Runs the planted mutants, and a random sample of the generated ones, each in a sandbox. Repeat the
command to resume it. The exit code is 1 if a planted mutant survives, or if the sample's score
without harmless mutants is below the target.

Only function bodies are mutated, without annotations, assertions, logs, metrics and messages. Code
whose tests need root, Ceph or a guest is left out. Only the tests that reach a statement run, and a
mutant that none reaches survives. A failure must be confirmed against the unchanged code, and a
timeout counts only if that needs less than half of it. The score is the caught share of a uniform
sample. Its target is 90 % without the harmless survivors. Most mutants cause a type error, so the
report also has the score without them.

See docs/development/tests.md#run-mutation-tests.
"""

import argparse
import compileall
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tests.mutants.areas import SOURCES
from tests.mutants.campaign import PACKAGES, STORE, Campaign, Result, mutants_of
from tests.mutants.mutant import Mutant, digest, read_harmless
from tests.mutants.planted import PLANTED, Planted
from tests.mutants.report import report, score, score_table
from tests.mutants.runs import Copy
from tests.source_files import ROOT

TARGET_PERCENT: Final = 90
# These operators drop a value or replace it with None, which mostly causes a type error.
TYPE_BREAKING_OPERATORS: Final = ("argument.removal", "assignment")
REPORT: Final = STORE / "report.md"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("words", nargs="*", help="parts of a mutant's area, file, function or key")
    parser.add_argument("--sample", type=int, default=100, help="how many generated mutants run")
    parser.add_argument("--seed", default="0", help="selects the sample")
    parser.add_argument("--no-planted", action="store_true", help="omit the planted mutants")
    parser.add_argument("--logic", action="store_true", help=f"omit {TYPE_BREAKING_OPERATORS}")
    options = parser.parse_args()
    _check_sandbox()
    planted = [x for x in PLANTED if _matches(x.as_mutant(), "planted", options.words)]
    sample = _sample(options) if options.sample else []
    harmless = {entry.key: entry.reason for entry in read_harmless()}
    for package in (*PACKAGES, "deploy", "tests"):  # The sandbox cannot write bytecode.
        compileall.compile_dir(ROOT / package, quiet=1)
    with tempfile.TemporaryDirectory(prefix="vmpool-mutants-") as directory:
        campaign = Campaign(Copy(Path(directory)))
        results = list(_run(campaign, [] if options.no_planted else planted, sample))
    STORE.mkdir(parents=True, exist_ok=True)
    REPORT.write_text("\n".join([*report(results, harmless, campaign.skipped), ""]), "utf-8")
    print("", *score_table(results, harmless), f"\nThe survivors are in {REPORT}.", sep="\n")
    for each in (x for x in results if x.verdict.is_caught and x.mutant.key in harmless):
        print(f"{each.mutant.key} fails {each.test}, so it can be removed from harmless.toml.")
    problems = list(_problems(results, harmless))
    print(*problems, sep="\n")
    return 1 if problems else 0


def _check_sandbox() -> None:
    """Exit unless every test of the sandbox passes on this machine. A skipped test does not."""
    argv = [sys.executable, "-m", "pytest", "-q", "--noconftest", "tests/mutants/test_sandbox.py"]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    if done.returncode or "skipped" in done.stdout:
        raise SystemExit(f"No mutant has run, because the sandbox does not work:\n{done.stdout}")


def _matches(mutant: Mutant, area: str, words: Sequence[str]) -> bool:
    text = f"{area} {mutant.file}::{mutant.place} {mutant.key}"
    return not words or any(word in text for word in words)


def _sample(options: argparse.Namespace) -> list[Mutant]:
    """Return a uniform sample. Edits of other code, or a larger size, keep a mutant in it."""
    mutants = [
        mutant
        for file, group in SOURCES.items()
        for mutant in mutants_of(file)
        if _matches(mutant, group.area, options.words)
        and not (options.logic and mutant.operator in TYPE_BREAKING_OPERATORS)
    ]
    size, seed = options.sample, options.seed
    print(
        f"sampling {min(size, len(mutants))} of {len(mutants)} generated mutants with seed {seed}"
    )
    return sorted(mutants, key=lambda mutant: digest(seed, mutant.key))[:size]


def _run(campaign: Campaign, planted: list[Planted], sample: list[Mutant]) -> Iterator[Result]:
    chosen: list[Planted | Mutant] = [*planted, *sample]
    for number, each in enumerate(chosen, 1):
        if isinstance(each, Planted):
            result = campaign.test_planted(each.as_mutant(), each.tests)
        else:
            result = campaign.test_generated(each)
        mutant, progress = result.mutant, f"{number:3}/{len(chosen)} {result.seconds:5.1f} s"
        print(
            f"{progress} {mutant.key} {result.verdict}: {mutant.file}, {mutant.place}", flush=True
        )
        yield result


def _problems(results: Sequence[Result], harmless: dict[str, str]) -> Iterator[str]:
    for result in results:
        if result.area == "planted" and not result.verdict.is_caught:
            yield f"A planted mutant has survived: {result.mutant.place}"
    if score([x for x in results if x.area != "planted"], harmless) < TARGET_PERCENT:
        yield f"The score is below the target of {TARGET_PERCENT} %."


if __name__ == "__main__":
    sys.exit(main())
