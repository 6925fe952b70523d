"""Runs the release check or the slow tests, and resumes at the file where the last run stopped.

Exit codes: 0 if all selected steps have passed, 1 if one has failed, and otherwise 3.
See docs/development/releases.md#run-the-release-check.
"""

import argparse
import itertools
import math
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from deploy.release_check.processes import PROJECT, machine_lock, remove_leftovers
from deploy.release_check.record import Entry, status_of
from deploy.release_check.runner import Runner
from deploy.release_check.steps import Step, is_below
from deploy.release_check.suites import GATE, SLOW, Suite

EXIT_FAILED: Final = 1
EXIT_UNFINISHED: Final = 3
EXIT_INTERRUPTED: Final = 130


def main(argv: Sequence[str], root: Path = PROJECT, gate: Suite = GATE, slow: Suite = SLOW) -> int:
    """Run the command line `argv` for the project in `root`, and return the exit code."""
    arguments = _parser().parse_intermixed_args(argv)
    suite = slow if arguments.slow else gate
    names = [name.rstrip("/") for name in arguments.names]
    paths = [name for name in names if "/" in name]
    chosen = _choose_steps(suite.steps, [name for name in names if name not in paths])
    if arguments.list:
        (runner := Runner(root, suite)).discard_outdated()
        return _summarize(runner, _select(runner, chosen, paths))
    with machine_lock():
        remove_leftovers([step.stop_command for step in suite.steps if step.stop_command])
        runner = Runner(root, suite, deadline=time.time() + 60 * arguments.minutes)
        if arguments.discard:
            for entry in itertools.chain(*_select(runner, chosen, paths).values()):
                runner.record.discard(entry)
            if not names:
                runner.record.discard_all()
            runner.save()
            return 0
        runner.discard_outdated()
        runner.begin()
        runner.find_files(chosen)
        runner.save()
        for step, entries in _select(runner, chosen, paths).items():
            wanted = [x for x in entries if (x.failed if arguments.failed else x.is_pending)]
            runner.run(step, [entry.file for entry in wanted])
        return _summarize(runner, _select(runner, chosen, paths))


def _choose_steps(steps: Sequence[Step], names: list[str]) -> list[Step]:
    """Return the steps with these names or in these areas, or all steps if there is no name."""
    known = {name for step in steps for name in (step.name, step.area)}
    if unknown := [name for name in names if name not in known]:
        raise SystemExit(f"There is no step {unknown[0]}. Use one of: {', '.join(sorted(known))}.")
    return [step for step in steps if not names or step.name in names or step.area in names]


def _select(runner: Runner, steps: list[Step], paths: list[str]) -> dict[Step, list[Entry]]:
    """Return the entries of each step. With `paths`, return only the entries below them."""
    selection = {
        step: [x for x in runner.record.of_step(step.name) if not paths or is_below(x.file, paths)]
        for step in steps
    }
    if paths and not any(selection.values()):
        raise SystemExit(f"No selected step has a test file in {', '.join(paths)}.")
    return {step: entries for step, entries in selection.items() if entries or not paths}


def _summarize(runner: Runner, selection: dict[Step, list[Entry]]) -> int:
    """Print the result and the remaining time of each step, and return the exit code."""
    total_s = 0.0
    for step, entries in selection.items():
        pending = [entry for entry in entries if entry.is_pending]
        left_s = runner.plan(step, pending)[1] if entries else step.estimate_s
        total_s += left_s
        left = f"about {left_s / 60:3.0f} min remain" if left_s else ""
        print(f"{step.name:18} {status_of(entries):28} {left}".rstrip())
    print(f"About {total_s / 3_600:.1f} hours remain.")
    statuses = {status_of(entries) for entries in selection.values()}
    if any(status.startswith("failed") for status in statuses):
        return EXIT_FAILED
    return 0 if statuses == {"passed"} else EXIT_UNFINISHED


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m deploy.release_check", description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        metavar="STEP|AREA|PATH",
        help="select these steps, and of those only the test files below these paths",
    )
    parser.add_argument(
        "--minutes",
        type=float,
        default=math.inf,
        help="start no file that is expected to end later than this many minutes from now",
    )
    parser.add_argument("--slow", action="store_true", help="run the slow tests instead")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--list", action="store_true", help="only show the steps and their times")
    action.add_argument("--failed", action="store_true", help="run only the failed files again")
    action.add_argument(
        "--discard",
        action="store_true",
        help="only discard the selected results; without a selection, also discard the seed",
    )
    return parser


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        print("Interrupted. The next run resumes at the files that were running.", file=sys.stderr)
        sys.exit(EXIT_INTERRUPTED)
