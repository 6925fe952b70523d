"""Runs the fault matrix in the simulator, and optionally writes its table to a file."""

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path

from bench.faults.matrix.cells import CELLS, FAULTS, Cell, Variant
from bench.faults.matrix.procedure import CellResult
from bench.faults.matrix.simulated import simulate_cell


def main() -> int:
    """Run the selected cells, and return 1 if any has failed."""
    parser = argparse.ArgumentParser(prog="python -m bench.faults.matrix", description=__doc__)
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--only", default="", help="run the cells whose name contains this text")
    selection.add_argument("--page", type=Path, help="write the table to this Markdown file")
    options = parser.parse_args()
    cells = [cell for name, cell in CELLS.items() if options.only in name]
    if not cells:
        parser.error(f'no cell matches "{options.only}"; a name is like "{next(iter(CELLS))}"')
    results: dict[Cell, CellResult] = {}
    for cell in cells:
        result = results[cell] = simulate_cell(cell)
        print(f"{cell}: {result}", *result.problems, sep="\n  ", flush=True)
    if options.page:
        options.page.write_text(format_table(results))
    return int(any(result.problems for result in results.values()))


def format_table(results: Mapping[Cell, CellResult]) -> str:
    """Return a summary and the Markdown table for the results of all cells."""
    rows = [
        ["Fault", "Alert", *(variant.capitalize() for variant in Variant)],
        ["---", "---", *["--:"] * len(Variant)],
        *(
            [f"`{x.name}`", f"`{x.alert}`", *(str(results[Cell(x, y)]) for y in Variant)]
            for x in FAULTS
        ),
    ]
    passed = sum(not result.problems for result in results.values())
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    return f"{passed} of {len(results)} cells passed in the simulator.\n\n{table}"


if __name__ == "__main__":
    sys.exit(main())
