"""Reports the results of simulated seeds as text, JSON or an SVG timeline."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.console import Group
from rich.text import Text

from vmpool.client.errors import OperationError
from vmpool.client.output.progress_bar import progress_bar
from vmpool.client.output.render import Terminal, details_table, table

if TYPE_CHECKING:
    from vmpool.simulator.runs.campaign import Summary
    from vmpool.simulator.runs.shrink import ShrunkFailure
    from vmpool.simulator.runs.simulation import Outcome
    from vmpool.simulator.world.config import SimulationConfig

NO_RESTART_TESTED: Final = (
    "No restart was tested: no VM was restarted after a host failure. Run more seeds, or add --ha "
    "if no VM is protected."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultReporter:
    """Prints the results of a run of seeds.

    Attributes:
        first_seed: The first seed, whose timeline is drawn if no seed fails.
        reruns: The maximum number of reruns for shrinking a failure.
        timeline: The SVG file for the timeline, if one was requested.
    """

    config: SimulationConfig
    first_seed: int
    reruns: int
    timeline: Path | None

    def show(self, summary: Summary, terminal: Terminal, *, took_s: float) -> None:
        """Print the summary, shrink the lowest failing seed, and write the requested timeline.

        Shrinking reruns the seed up to `reruns` times, and the faults that it needs to fail are
        printed. The timeline shows that failure. If no seed failed, `first_seed` is simulated again
        for it.

        Raises:
            OperationError: The timeline cannot be written.
        """
        if not terminal.is_json:
            terminal.out.print(render_summary(summary, took_s))
            for note in self._notes(summary):
                terminal.out.print(Text(note, style="yellow"))
        failed = min(summary.failed, key=lambda outcome: outcome.seed, default=None)
        shrunk = None if failed is None else self._shrink(failed, terminal)
        if terminal.is_json:
            record = None if shrunk is None else shrunk.as_record()
            totals, notes = summary.as_record(took_s=took_s), self._notes(summary)
            terminal.print_json({**totals, "reduced_run": record, "notes": notes})
        elif shrunk is not None:
            terminal.out.print(render_shrunk_failure(shrunk))
        if self.timeline is not None:
            self._draw(self.timeline, failed if shrunk is None else shrunk.outcome)

    def _notes(self, summary: Summary) -> list[str]:
        """Return the assumptions about a real pool, and a warning if no failover was tested."""
        from vmpool.simulator.checks.coverage import Situation
        from vmpool.simulator.runs.incident_run import load_cached

        notes = list(load_cached(self.config.log).assumptions) if self.config.log else []
        if summary.seeds and not summary.situations[Situation.VM_RESTARTED]:
            notes.append(NO_RESTART_TESTED)
        return notes

    def _shrink(self, failed: Outcome, terminal: Terminal) -> ShrunkFailure | None:
        from vmpool.simulator.runs.shrink import shrink_failure

        if not failed.faults or not self.reruns:
            return None
        with progress_bar(self.reruns, terminal) as bar:
            return shrink_failure(
                failed,
                self.config,
                reruns_max=self.reruns,
                on_progress=lambda left: bar.advance(
                    f"seed {failed.seed} fails with {left} faults"
                ),
            )

    def _draw(self, path: Path, outcome: Outcome | None) -> None:
        from vmpool.simulator.runs.incident_run import run_seed
        from vmpool.simulator.runs.picture import draw

        try:
            drawn = draw(outcome or run_seed(self.first_seed, self.config))
            path.write_text(drawn, encoding="utf-8")
        except OSError as error:
            raise OperationError(f"the timeline cannot be written: {error}") from error


def render_summary(summary: Summary, took_s: float) -> Group:
    """Return the final report: statistics, faults, coverage, invariants and failures."""
    from vmpool.simulator.checks.coverage import Situation
    from vmpool.simulator.runs.campaign import INVARIANTS
    from vmpool.simulator.world.config import S_PER_HOUR

    hours = summary.simulated_s / S_PER_HOUR
    statistics = details_table(
        (
            ("seeds", summary.seeds),
            ("simulated", f"{hours:.2f} h in {took_s:.1f} s: {hours * S_PER_HOUR / took_s:.0f} x"),
            ("events in the logs", summary.events),
            ("acknowledged to clients", summary.acknowledged),
            ("responses checked", describe_checked_operations(summary)),
            ("recovered", f"at most {summary.recovered_s_max:.1f} s after the last fault"),
        )
    )
    injected = table("FAULT", "TIMES", right=("TIMES",))
    for name, times in summary.faults.most_common():
        injected.add_row(name, str(times))
    occurred = table("SITUATION", "TIMES", right=("TIMES",))
    for situation in Situation:
        times = summary.situations[situation]
        occurred.add_row(Text(situation.value, style="" if times else "dim"), str(times))
    invariants = table("INVARIANT", "")
    for invariant in INVARIANTS:
        number = invariant.split(" ", 1)[0]
        is_broken = any(_violates(text, number) for x in summary.failed for text in x.violations)
        result = Text("violated", style="bold red") if is_broken else Text("holds", style="green")
        invariants.add_row(invariant, result)
    return Group(statistics, "", injected, "", occurred, "", invariants, "", *_failures(summary))


def describe_checked_operations(summary: Summary) -> str:
    """Return a text with the number of VM operations that were checked for linearizability.

    The text also counts the VMs for which that check was abandoned, if there are any.
    """
    abandoned = (
        f"; the search was abandoned for {summary.aborted_searches} VMs"
        if summary.aborted_searches
        else ""
    )
    return f"{summary.checked_operations} operations on VMs{abandoned}"


def _violates(violation: str, number: str) -> bool:
    """Return whether the message of a violation concerns the invariant with this number.

    A message starts with the time and one or two invariant numbers, as in "12.250 5, 9 recovered…".
    """
    words = violation.split(" ")[1:3]
    return number in [word.rstrip(",") for word in words]


def _failures(summary: Summary) -> list[Text]:
    if not summary.failed and not summary.failed_before:
        return [Text("no violation", style="green")]
    lines = [
        Text(
            f"seed {x['seed']} failed in an earlier run: {x['violations'][0]}; {x['replay']}",
            style="red",
        )
        for x in summary.failed_before
    ]
    for outcome in sorted(summary.failed, key=lambda outcome: outcome.seed):
        lines.append(Text(f"seed {outcome.seed} failed", style="bold red"))
        lines += [Text(f"  {violation}") for violation in outcome.violations]
        lines.append(Text(f"  replay: {outcome.replay}", style="bold"))
    return lines


def render_shrunk_failure(shrunk: ShrunkFailure) -> Text:
    """Return the faults that a seed needs to fail, and the command that replays only those."""
    left = len(shrunk.numbers) or "none"
    text = Text(
        f"seed {shrunk.outcome.seed} needs {left} of its {shrunk.total} faults to fail this way:"
    )
    for number, fault in zip(shrunk.numbers, shrunk.outcome.faults, strict=True):
        text.append(f"\n  {number} {fault}")
    text.append(f"\n  replay: {shrunk.outcome.replay}", style="bold")
    return text
