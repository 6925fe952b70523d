"""Prints a seed that detects each planted bug: `python -m tests.sim.planted.find_seeds [NAME...]`.

Run this when a change of the simulator or the product makes `test_checks_can_fail.py` fail or slow,
and copy each new value into `first` of the bug in `catalog.py`. If no seed is found, the check may
be broken.
"""

import sys
from dataclasses import replace
from typing import Final

from tests.sim.planted.catalog import BUGS, Bug, seeds_that_see

SEEDS_MAX: Final = 200


def main(names: list[str]) -> None:
    """Search for the named bugs, or for all bugs that have no scenario."""
    for bug in BUGS:
        if not bug.scenario and (not names or bug.name in names):
            seed = find_seed(bug)
            result = "unchanged" if seed == bug.first else f"first={seed}"
            print(f"{bug.name}: {'NOT FOUND' if seed is None else result}", flush=True)  # noqa: T201


def find_seed(bug: Bug) -> int | None:
    """Return the first seed from `bug.first` on in which the expected check detects the bug."""
    for seed in range(bug.first, bug.first + SEEDS_MAX):
        violations = seeds_that_see(replace(bug, first=seed, within=1))
        if any(text.startswith(bug.seen_by) for text in violations):
            return seed
    return None


if __name__ == "__main__":
    main(sys.argv[1:])
