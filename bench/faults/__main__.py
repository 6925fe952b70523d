"""Injects faults into a pool of real processes, and checks that the pool recovers.

Run it with `python -m bench.faults`. The pool has three machines, each with a nats-server, a master
and an agent, in its own network namespace and with its own small disk. Clients call the API
continuously, and protected VMs are restarted when their host fails. The checks are in
docs/development/tests.md#inject-faults-into-real-processes.

Exit codes: 0 no errors; 1 errors found; 2 this machine cannot run the sandbox; 130 interrupted.
"""

import argparse
import contextlib
import random
import secrets
import shutil
import socket
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from bench.faults import sandbox
from bench.faults.draw import draw_damage_spec, draw_spec, parse_spec
from bench.faults.page import write_page
from bench.faults.pool import PoolUnderTest
from bench.faults.results import Results
from bench.faults.run import InjectionRunner
from bench.faults.table import format_line, summary_table
from bench.faults.world import CALL_TIMEOUT_S
from vmpool.simulator.checks.log_checks import REPORTED_TRACE_LINES
from vmpool.simulator.runs.simulation import suppress_logging

START_ATTEMPTS_MAX: Final = 3
TERMINAL: Final = Console(
    highlight=False, soft_wrap=True, width=None if sys.stdout.isatty() else 200
)


def main() -> int:
    arguments = _parser().parse_args()
    if arguments.results:
        show_results(Results.read(arguments.results), arguments.page)
        return 0
    if not sandbox.is_inside():
        if reason := sandbox.unavailable_reason():
            print(f"faults: {reason}", file=sys.stderr)
            return 2
        # Deleted by this process, after the sandbox and its mounts have ended.
        with _data_directory(arguments.data) as data:
            return sandbox.run_inside("bench.faults", [*sys.argv[1:], "--data", str(data)])
    sandbox.handle_interrupts()
    socket.setdefaulttimeout(CALL_TIMEOUT_S)  # The XenAPI SDK sets no timeout.
    results = Results.new(arguments.seed or secrets.token_hex(4), arguments.hypervisor)
    TERMINAL.print(f"seed {results.seed}, {arguments.faults} faults, in {arguments.data}")
    code = 0
    try:
        with suppress_logging():
            _run_injections(results, arguments)
    except KeyboardInterrupt:
        code = 130
    except AssertionError as error:
        TERMINAL.print(f"the run was aborted: {error}", style="red", markup=False)
        code = 1
    show_results(results, arguments.page)
    return code or int(not results.has_passed)


def show_results(results: Results, page: Path | None) -> None:
    """Print the summary table and all errors, and write the Markdown `page` if given."""
    TERMINAL.print(summary_table(results.rows))
    for row in results.rows:
        for text in row.wrong:
            TERMINAL.print(f"fault {row.number}, {row.name}: {text}", style="red", markup=False)
    if page is not None and results.rows:
        write_page(page, results)


def _run_injections(results: Results, arguments: argparse.Namespace) -> None:
    """Run the requested injections, and append each result to `results`.

    A pool that does not recover is replaced by a new one.
    """
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
    )
    rng = random.Random(results.seed)
    is_real = results.hypervisor == "lab"
    run: InjectionRunner | None = None
    with Progress(*columns, console=TERMINAL, disable=not TERMINAL.is_terminal) as progress:
        bar = progress.add_task("faults", total=arguments.faults)
        try:
            for number in range(1, arguments.faults + 1):
                only = arguments.only
                if only:
                    text = only[(number - 1) % len(only)]
                elif arguments.stores:
                    text = draw_damage_spec(rng)
                else:
                    text = draw_spec(rng, has_libvirt=is_real)
                run = run or _start_pool(
                    arguments.data / f"pool{number}",
                    results.seed,
                    masters=arguments.masters,
                    is_real=is_real,
                    is_light=arguments.stores,
                )
                row = run.run_one(number, parse_spec(text))
                results.rows.append(row)
                if arguments.json:
                    results.write(arguments.json)
                TERMINAL.print(format_line(row), markup=False)
                if row.wrong:
                    trace = run.pool_under_test.checks.trace_lines()[-REPORTED_TRACE_LINES:]
                    TERMINAL.print(
                        run.pool_under_test.cluster.logs(), *trace, sep="\n", markup=False
                    )
                if row.is_over:
                    _stop_pool(run)
                    run = None
                progress.advance(bar)
        finally:
            if run is not None:
                _stop_pool(run)


def _start_pool(data: Path, seed: str, **options: Any) -> InjectionRunner:
    """Start a new pool, with retries because the start can time out on a busy machine.

    `options` are passed to PoolUnderTest.

    Raises:
        AssertionError: all attempts failed.
    """
    for attempt in range(1, START_ATTEMPTS_MAX + 1):
        pool_under_test = PoolUnderTest(data.with_name(f"{data.name}.{attempt}"), seed, **options)
        run = InjectionRunner(pool_under_test)
        try:
            pool_under_test.start()
        except AssertionError as error:
            TERMINAL.print(
                f"the pool failed to start: {error}",
                pool_under_test.cluster.logs(),
                style="red",
                markup=False,
            )
            _stop_pool(run)
        except BaseException:
            _stop_pool(run)
            raise
        else:
            return run
    raise AssertionError(f"the pool failed to start in {START_ATTEMPTS_MAX} attempts")


def _stop_pool(run: InjectionRunner) -> None:
    with contextlib.suppress(AssertionError):
        run.pool_under_test.close()


@contextlib.contextmanager
def _data_directory(requested: Path | None) -> Iterator[Path]:
    """Yield the requested directory, or a temporary one that is deleted afterwards."""
    if requested is not None:
        requested.mkdir(parents=True, exist_ok=True)
        yield requested.resolve()
        return
    # The path of a Unix socket is limited to 107 characters.
    data = Path(tempfile.mkdtemp(prefix="vmpool-faults-"))
    try:
        yield data
    finally:
        shutil.rmtree(data, ignore_errors=True)


def _validate_fault_spec(text: str) -> str:
    """Return the argument of --only unchanged, or raise if it cannot be parsed."""
    try:
        parse_spec(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    return text


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.faults", description=__doc__)
    parser.add_argument(
        "--faults", type=int, default=20, help="number of injections (a pair counts as one)"
    )
    parser.add_argument(
        "--hypervisor",
        choices=("simulated", "lab"),
        default="simulated",
        help="lab uses libvirt and QEMU, and requires root (user namespaces are not enough)",
    )
    parser.add_argument(
        "--masters",
        type=int,
        choices=(1, 3),
        default=3,
        help="number of masters and nats-servers for the three hosts; use 1 only with "
        "--stores or --only",
    )
    parser.add_argument(
        "--stores",
        action="store_true",
        help="inject only log store damage, with few clients, so that several runs can share "
        "a machine",
    )
    parser.add_argument(
        "--seed",
        default="",
        help="repeat the faults of an earlier run (default: a new random seed)",
    )
    parser.add_argument(
        "--json", type=Path, help="save the results to this file after each injection"
    )
    parser.add_argument("--page", type=Path, help="write the results to this Markdown file")
    parser.add_argument(
        "--results",
        type=Path,
        nargs="+",
        default=[],
        help="print the results that earlier runs saved with --json, and inject no faults",
    )
    parser.add_argument(
        "--data", type=Path, help="keep logs and configuration files in this directory"
    )
    parser.add_argument(
        "--only",
        type=_validate_fault_spec,
        action="append",
        default=[],
        help="inject this fault instead of random ones, such as 'kill leader=5+pause "
        "host=9@2' or 'seed 4711'; may be repeated",
    )
    return parser


if __name__ == "__main__":
    sys.exit(main())
