"""Compares the cost of every CLI command or web UI view in pools of 100 and 1,000 VMs.

The cost is the CPU time of the client and of the leader. A case about one object may cost 1.3 times
as much in the larger pool, and any other case ten times. Other work only adds CPU time, so each case
counts with its lowest cost in several rounds, each with new pools. The exit code is 1 if a command
has failed. The views need Chromium.
"""

import argparse
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from bench.commands import compile_byte_code
from bench.growth.cases import CASES, Scope
from bench.growth.commands import measure_commands
from bench.growth.meter import Cost, lowest_costs, print_comparison
from bench.growth.views import ADDRESSES, measure_views, scope_of
from bench.scale.cluster import running_realistic_pool
from bench.scale.pools import Size

SIZES: Final = (Size(3, 100), Size(30, 1_000))
ROUNDS: Final = 3
RATIO_MAX: Final = {Scope.ONE: 1.3, Scope.POOL: 10.0}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.growth", description=__doc__)
    parser.add_argument("kind", choices=("commands", "views"))
    parser.add_argument("prefixes", nargs="*", metavar="PREFIX", help="run only these cases")
    parser.add_argument("--rounds", type=int, choices=range(1, 10), default=ROUNDS, metavar="N")
    arguments = parser.parse_args()
    prefixes, is_cli = tuple(arguments.prefixes or [""]), arguments.kind == "commands"
    cases = [x for x in CASES if x.line.startswith(prefixes)]
    addresses = [x for x in ADDRESSES if x.startswith(prefixes)]
    scopes = {x.line: x.scope for x in cases} | {x: scope_of(x) for x in addresses}
    compile_byte_code()
    rounds: dict[Size, list[dict[str, Cost]]] = {size: [] for size in SIZES}
    for size in SIZES * arguments.rounds:
        with (
            TemporaryDirectory(prefix="v") as data,
            running_realistic_pool(Path(data), size, masters=1) as pool,
        ):
            rounds[size].append(
                measure_commands(pool, cases) if is_cli else measure_views(pool, addresses)
            )
    small, large = results = [lowest_costs(rounds[size]) for size in SIZES]
    print_comparison(small, large, {name: RATIO_MAX[scopes[name]] for name in small})
    sys.exit(any(cost.error for costs in results for cost in costs.values()))


if __name__ == "__main__":
    main()
