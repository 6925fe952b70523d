"""`vmpool sim --scenario`: runs hand-written scenarios, and reports any deviations."""

import os
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer
from rich.text import Text

from vmpool.client.errors import OperationError, UsageError
from vmpool.client.exit_codes import EXIT_REFUSED
from vmpool.client.output.progress_bar import progress_bar
from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from vmpool.simulator.scenarios.player import ScenarioResult
    from vmpool.simulator.scenarios.scenario import Scenario

ALL_SCENARIOS = "all"


def play_scenarios(
    selection: str, terminal: Terminal, *, jobs: int, timeline: Path | None, log: Path | None
) -> None:
    """Run the scenario with this name or path, or "all", and exit with code 1 if any fails.

    The results are printed. `jobs` is the number of processes, or 0 for one per CPU. `timeline` is
    an SVG file to write for the first failed scenario, or for the first scenario if all pass. `log`
    is the file of a real pool on which the scenario runs.

    Raises:
        UsageError: A scenario cannot be loaded.
        OperationError: The real pool cannot be simulated, or the timeline cannot be written.
    """
    from vmpool.simulator.runs.incident import IncidentError

    results: list[ScenarioResult] = []
    try:
        scenarios = _load_scenarios(selection, log)
        with progress_bar(len(scenarios), terminal) as bar:
            for result in _play_in_parallel(scenarios, jobs):
                results.append(result)
                bar.advance()
                if not terminal.is_json:
                    bar.print(render_result(result))
    except IncidentError as error:
        raise OperationError(str(error)) from error
    if timeline is not None:
        _draw(timeline, results)
    failed = [one for one in results if not one.is_passed]
    if terminal.is_json:
        terminal.print_json([as_record(one) for one in results])
    else:
        simulated, real = (
            sum(getattr(x, name) for x in results) for name in ("simulated_s", "real_s")
        )
        passed = f"{len(results) - len(failed)} of {len(results)} scenarios passed"
        style = "bold red" if failed else "green"
        terminal.out.print(
            Text(f"{passed}; {simulated:.0f} s simulated in {real:.1f} s", style=style)
        )
    if failed:
        raise typer.Exit(EXIT_REFUSED)


def _load_scenarios(selection: str, log: Path | None) -> list[Scenario]:
    from vmpool.simulator.runs.incident import load_incident
    from vmpool.simulator.scenarios.reader import ScenarioError, load_scenario, scenario_names

    real_pool = None if log is None else load_incident(log)
    try:
        names = scenario_names() if selection == ALL_SCENARIOS else [selection]
        return [load_scenario(name, real_pool) for name in names]
    except ScenarioError as error:
        raise UsageError(str(error)) from error


def _play_in_parallel(scenarios: list[Scenario], jobs: int) -> Iterator[ScenarioResult]:
    from vmpool.simulator.scenarios.player import play

    workers = min(jobs or os.cpu_count() or 1, len(scenarios))
    if workers <= 1:
        yield from map(play, scenarios)
        return
    # Use spawn, because forking a multi-threaded process can deadlock.
    with ProcessPoolExecutor(workers, mp_context=get_context("spawn")) as processes:
        yield from processes.map(play, scenarios)


def render_result(results: ScenarioResult) -> Text:
    """Return a scenario's verdict and its deviations as text."""
    verdict, style = ("passed", "green") if results.is_passed else ("failed", "bold red")
    text = Text.assemble((f"{verdict:<12}", style), f"{results.name}: {results.title}")
    for difference in results.differences:
        text.append(f"\n            {difference}")
    return text


def as_record(results: ScenarioResult) -> dict[str, Any]:
    """Return a scenario's result for the JSON output."""
    return {
        "scenario": results.name,
        "title": results.title,
        "is_passed": results.is_passed,
        "differences": list(results.differences),
        "events": results.events,
        "digest": results.digest,
        "simulated_s": results.simulated_s,
        "took_s": results.real_s,
    }


def _draw(path: Path, results: list[ScenarioResult]) -> None:
    """Write the timeline of the first failed scenario, or of the first if all passed."""
    from vmpool.simulator.runs.picture import draw

    try:
        path.write_text(draw(min(results, key=lambda one: one.is_passed)), encoding="utf-8")
    except OSError as error:
        raise OperationError(f"the timeline cannot be written: {error}") from error
