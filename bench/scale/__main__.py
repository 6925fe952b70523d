"""Measures the limits in docs/reference/limits.md with the realistic pool.

Usage: python -m bench.scale [PART ...] [--size HOSTS/VMS] [--steps] [--profile]

The part `leader` runs one real master, and `masters` runs three. `events` uses a model of a day.
The other parts run in the simulator, with the masters' CPU time charged, and `simulated` selects
them. Without a PART, everything runs. The exit code is 1 if a goal is missed.
"""

import argparse
import sys
import tempfile
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.results import results_table
from bench.scale.pools import LARGEST, Size, parse_size
from bench.scale.real import measure_leader, measure_masters
from bench.scale.simulated import Options
from bench.scale.targets import PARTS, measure_events, measure_simulated

# The function and the default size of each part that runs real masters.
REAL_PARTS: Final = {
    "leader": (measure_leader, LARGEST),
    "masters": (measure_masters, Size(64, 2_400)),
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.scale", description=__doc__)
    add, parts = parser.add_argument, (*REAL_PARTS, "events", *PARTS)
    add("parts", nargs="*", metavar="PART", help=", ".join(parts))
    add("--size", type=parse_size, metavar="HOSTS/VMS", help="default: 100/5000; masters: 64/2400")
    add("--idle-minutes", type=float, default=60, help="the simulated duration of the part idle")
    add("--seconds", type=float, default=120, help="the duration of a phase with real masters")
    add("--steps", action="store_true", help="print the simulated leader's most expensive steps")
    add("--profile", action="store_true", help="profile the simulated leader; charges no CPU time")
    add("--budget", type=float, default=1_800, help="the most CPU seconds for a simulated run")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - {*parts, "simulated"}:
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}")
    arguments.parts = {*(arguments.parts or parts), *(PARTS * ("simulated" in arguments.parts))}
    return arguments


def main() -> None:
    arguments, console, results = parse_arguments(), Console(), []
    for name, (measure, size) in REAL_PARTS.items():
        if name in arguments.parts:
            with tempfile.TemporaryDirectory(prefix="v") as directory:
                results.append(measure(Path(directory), arguments.size or size, arguments.seconds))
            console.print(results_table(results[-1]))
    if "events" in arguments.parts:
        results.append(measure_events(arguments.size or LARGEST))
        console.print(results_table(results[-1]))
    if arguments.parts & set(PARTS):
        options = Options(
            shows_steps=arguments.steps, is_profiled=arguments.profile, budget_s=arguments.budget
        )
        size, idle_s = arguments.size or LARGEST, 60 * arguments.idle_minutes
        results.append(measure_simulated(size, arguments.parts, options, idle_s=idle_s))
        console.print(results_table(results[-1]))
    sys.exit(any(result.meets_goal is False for part in results for result in part))


if __name__ == "__main__":
    main()
