"""Runs the fault matrix on installed machines, and optionally writes its table to a file.

The result and the logs of each cell are stored in a directory. A run skips the cells that have
passed, so it can be interrupted and resumed. Requires root, systemd-nspawn and bindfs.
"""

import argparse
import multiprocessing
import re
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import Empty, Queue
from typing import Final

import msgspec

from bench.faults.matrix.installed import InstalledPool, installed_pool
from bench.faults.matrix.procedure import CellResult
from bench.faults.matrix.real_faults import REAL_CELLS
from deploy.package.rootfs import run
from vmpool.client.errors import ClientError

PRINTED_LINES_MAX: Final = 60


class StoredResult(msgspec.Struct, frozen=True):
    """The last result of a cell. `version` is the checkout's commit, and `took_s` includes the reset."""

    result: CellResult
    version: str
    took_s: float


def main() -> int:
    """Run the selected cells, and return 1 unless all of them have passed."""
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name}", description=__doc__)
    parser.add_argument("results", type=Path, help="the directory for results and logs")
    parser.add_argument(
        "--package", type=Path, help="this checkout's package; without it, no cell runs"
    )
    parser.add_argument(
        "--only", action="append", help="run the cells with this text, even if passed"
    )
    parser.add_argument("--pools", type=int, default=1, help="the number of concurrent pools")
    parser.add_argument("--minutes", type=float, default=120, help="begin no cell after this time")
    parser.add_argument("--page", type=Path, help="write the table to this Markdown file")
    options = parser.parse_args()
    names = [x for x in REAL_CELLS if any(text in x for text in options.only or [""])]
    if not names:
        parser.error(f'no cell matches; a name is like "{next(iter(REAL_CELLS))}"')
    if options.package:
        due = [x for x in names if options.only or not has_passed(options.results, x)]
        deadline = time.monotonic() + 60 * options.minutes
        run_cells(due, options.package, options.results, pools=options.pools, deadline=deadline)
    table = format_table(options.results)
    print(table)
    if options.page:
        options.page.write_text(table)
    return int(not all(has_passed(options.results, x) for x in names))


def run_cells(
    names: Sequence[str], package: Path, results: Path, *, pools: int, deadline: float
) -> None:
    """Run the cells on concurrent pools, and begin none after the monotonic time `deadline`."""
    results.mkdir(parents=True, exist_ok=True)
    with multiprocessing.get_context("fork").Manager() as manager:
        queue: Queue[str] = manager.Queue()
        for name in names:
            queue.put(name)
        # After Ctrl-C, an executor would kill its processes while they remove their machines.
        runs = [
            multiprocessing.get_context("fork").Process(
                target=_run_queue, args=(queue, package, results, f"matrix{n}-", deadline)
            )
            for n in range(min(pools, len(names)))
        ]
        for each in runs:
            each.start()
        for each in runs:
            each.join()
    if any(each.exitcode for each in runs):
        raise ChildProcessError("a pool has failed; its traceback is printed above")


def _run_queue(queue: Queue[str], package: Path, results: Path, lab: str, deadline: float) -> None:
    """Run cells on one pool. That pool is replaced only if it does not recover after a cell."""
    version = run(
        "git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty"
    ).strip()
    pool: InstalledPool | None = None
    with ExitStack() as stack:
        for name in _take(queue, deadline):
            began_at = time.monotonic()
            if pool is None or not _try_reset(pool):
                stack.close()
                pool = stack.enter_context(installed_pool(package, lab))
                pool.reset()
                print(f"A pool was ready after {time.monotonic() - began_at:.0f} s.", flush=True)
                began_at = time.monotonic()
            result, logs = pool.run(REAL_CELLS[name])
            stored = StoredResult(result, version, time.monotonic() - began_at)
            _file(results, name, ".json").write_bytes(msgspec.json.encode(stored))
            _file(results, name, ".log").write_text(logs)
            details = logs.splitlines()[:PRINTED_LINES_MAX] if result.problems else ()
            print(f"{name}: {result}", *result.problems, *details, sep="\n  ", flush=True)


def _take(queue: Queue[str], deadline: float) -> Iterator[str]:
    with suppress(Empty):
        while time.monotonic() < deadline:
            yield queue.get_nowait()


def _try_reset(pool: InstalledPool) -> bool:
    try:
        pool.reset()
    except (AssertionError, ClientError) as error:
        print(f"A pool is replaced: {error}", *pool.active_alerts(), sep="\n  ", flush=True)
        return False
    return True


def _file(results: Path, name: str, suffix: str) -> Path:
    return results / (re.sub(r"\W+", "-", name) + suffix)


def read_result(results: Path, name: str) -> StoredResult | None:
    """Return the last result of a cell, or None if it has not run."""
    file = _file(results, name, ".json")
    return msgspec.json.decode(file.read_bytes(), type=StoredResult) if file.exists() else None


def has_passed(results: Path, name: str) -> bool:
    """Return whether the cell's last run has passed."""
    stored = read_result(results, name)
    return stored is not None and not stored.result.problems


def format_table(results: Path) -> str:
    """Return a summary and the Markdown table of the stored results."""
    rows, took_s = ["| Fault | Hosts | Injection | Times | Version |", "|---|---|---|--:|---|"], 0.0
    for name, (cell, method, _, _) in sorted(REAL_CELLS.items()):
        stored = read_result(results, name)
        outcome = f"{stored.result} | {stored.version}" if stored else "not run |"
        rows.append(f"| `{cell.fault.name}` | {cell.variant.capitalize()} | {method} | {outcome} |")
        took_s += stored.took_s if stored else 0
    passed = sum(has_passed(results, name) for name in REAL_CELLS)
    summary = (
        f"{passed} of {len(REAL_CELLS)} cells passed. Together they took {took_s / 60:.0f} minutes."
    )
    return "\n".join((summary, "", *rows, ""))


if __name__ == "__main__":
    sys.exit(main())
