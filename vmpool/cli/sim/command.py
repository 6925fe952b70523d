"""`vmpool sim`: simulates pools with injected faults, and checks the invariants.

A violation results in exit code 1, and is printed with the command line that reproduces it.
"""

import time
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from vmpool.cli.sim.results import ResultReporter
from vmpool.cli.sim.scenario import play_scenarios
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.exit_codes import EXIT_REFUSED
from vmpool.client.options import JsonFlag, given_options
from vmpool.client.output.progress_bar import progress_bar
from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from vmpool.simulator.runs.campaign import Summary
    from vmpool.simulator.world.config import SimulationConfig

TimelineFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE.svg",
        help="Write a timeline of the first failing seed, or of the first seed if none fails.",
    ),
]
ScenarioOption = Annotated[
    str,
    typer.Option(
        metavar="NAME|FILE|all",
        help="Run a hand-written scenario, or all scenarios, instead of random seeds.",
    ),
]
LogFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Simulate the real pool in this file from `vmpool log savepoint` or `vmpool log "
        "export`.",
    ),
]
Hours = Annotated[
    float,
    typer.Option(
        metavar="HOURS",
        show_default=False,
        min=0.0,
        max=1_000.0,
        help="Simulated hours of fault injection per seed. Default: 40 seconds.",
    ),
]
LedgerFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Record finished seeds in this file, and skip the seeds that it already contains.",
    ),
]
Masters = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=0,
        max=9,
        help="Number of masters. 0 selects one to three, depending on the seed.",
    ),
]
FaultKinds = Annotated[
    str,
    typer.Option(
        metavar="LIST",
        help="Comma-separated kinds of faults, 'none', or 'swarm' for a random half per seed. "
        "Default: all.",
    ),
]
FaultNumbers = Annotated[
    str,
    typer.Option(
        metavar="LIST", help="Inject only the seed's faults with these comma-separated numbers."
    ),
]
Reruns = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=0,
        max=1_000,
        help="Maximum number of reruns for shrinking a failing seed to the faults that cause "
        "the failure.",
    ),
]
Operations = Annotated[
    int,
    typer.Option(metavar="N", min=0, help="Total client operations per hour. 0 means no limit."),
]
FaultRate = Annotated[
    int,
    typer.Option(
        metavar="N", min=0, help="Faults per hour. 0 selects 2 to 18 faults per 40 seconds."
    ),
]
HaFlag = Annotated[
    bool, typer.Option("--ha", help="Enable high availability, and protect every VM.")
]
SanFlag = Annotated[
    bool, typer.Option("--san", help="Put the disks on a SAN in every seed, not only in some.")
]
RestoreFlag = Annotated[
    bool,
    typer.Option(
        "--restore", help="Lose all masters in every seed, and restore an older pool backup."
    ),
]
RewindFlag = Annotated[
    bool,
    typer.Option(
        "--rewind", help="Start all masters from older images of their disks in every seed."
    ),
]
RollbackFlag = Annotated[
    bool, typer.Option("--rollback", help="Replace an SR by an earlier copy in every seed.")
]
InstallFlag = Annotated[
    bool, typer.Option("--install", help="Add clients that install and uninstall VMs.")
]
MoveFlag = Annotated[
    bool, typer.Option("--move", help="Add clients that move VMs with local disks between hosts.")
]
SituationsFlag = Annotated[
    bool,
    typer.Option(
        "--require-situations",
        help="Fail if a dangerous situation occurs neither in these seeds nor in any seed of the "
        "--resume file.",
    ),
]


# The options that can be combined with --scenario. The scenario defines everything else.
SCENARIO_OPTIONS: Final = (
    "--scenario",
    "--from-log",
    "--timeline",
    "--jobs",
    "--json",
)
JobsOption = Annotated[
    int,
    typer.Option(metavar="N", min=0, help="Number of parallel simulations. 0 means one per CPU."),
]
SeedsOption = Annotated[
    int, typer.Option(metavar="N", min=1, max=1_000_000, help="Number of seeds.")
]


def sim(
    context: typer.Context,
    *,
    seed: Annotated[int, typer.Option(metavar="N", min=0, help="First seed.")] = 1,
    seeds: SeedsOption = 1,
    hours: Hours = 0.0,
    hosts: Annotated[int, typer.Option(metavar="N", min=1, max=2_000, help="Number of hosts.")] = 3,
    masters: Masters = 0,
    vms: Annotated[int, typer.Option(metavar="N", min=1, max=200_000, help="Number of VMs.")] = 6,
    faults: FaultKinds = "",
    only: FaultNumbers = "",
    operations: Operations = 0,
    fault_rate: FaultRate = 0,
    ha: HaFlag = False,
    san: SanFlag = False,
    restore: RestoreFlag = False,
    rewind: RewindFlag = False,
    rollback: RollbackFlag = False,
    install: InstallFlag = False,
    move: MoveFlag = False,
    timeline: TimelineFile = None,
    resume: LedgerFile = None,
    require_situations: SituationsFlag = False,
    reruns: Reruns = 40,
    jobs: JobsOption = 0,
    scenario: ScenarioOption = "",
    from_log: LogFile = None,
    as_json: JsonFlag = False,
) -> None:
    """Simulate pools with random faults, and check for split brain and data loss."""
    terminal = _check_options(context, timeline, as_json=as_json)
    if scenario:
        play_scenarios(scenario, terminal, jobs=jobs, timeline=timeline, log=from_log)
        return
    sizes = {"hosts": hosts, "masters": masters, "vms": vms}
    config = _config(
        hours,
        **sizes | {"operations": operations, "fault_rate": fault_rate},
        kinds=parse_fault_kinds(faults),
        only=parse_fault_numbers(only),
        is_protected=ha,
        uses_san=san,
        **_older_state(restore=restore, rewind=rewind, rollback=rollback),
        installs_vms=install,
        moves_vms=move,
        log="" if from_log is None else validate_log_file(from_log),
    )
    reporter = ResultReporter(config=config, first_seed=seed, reruns=reruns, timeline=timeline)
    _run(seeds, reporter, terminal, jobs=jobs, resume=resume, require_situations=require_situations)


def _older_state(*, restore: bool, rewind: bool, rollback: bool) -> dict[str, bool]:
    """Return the fields of the configuration for the options that bring old state back."""
    return {
        "restores_pool": restore or rewind or rollback,
        "rewinds_masters": rewind,
        "rolls_back_srs": rollback,
        "keeps_log": rollback and not (restore or rewind),
    }


def _config(hours: float, **fields: Any) -> SimulationConfig:
    from vmpool.simulator.world.config import FAULT_PHASE_S, S_PER_HOUR, SimulationConfig

    return SimulationConfig(fault_phase_s=hours * S_PER_HOUR or FAULT_PHASE_S, **fields)


def _check_options(context: typer.Context, timeline: Path | None, *, as_json: bool) -> Terminal:
    """Refuse unusable options before a long run begins, and return the terminal for its output."""
    reject_conflicting_options(context)
    assert_writable(timeline)
    return Terminal(is_json=as_json)


def _run(
    count: int,
    reporter: ResultReporter,
    terminal: Terminal,
    *,
    jobs: int,
    resume: Path | None,
    require_situations: bool,
) -> None:
    """Run `count` seeds, and print the results. Exit with code 1 if a seed has failed."""
    started_at, seeds = time.monotonic(), range(reporter.first_seed, reporter.first_seed + count)
    summary = run_campaign(seeds, reporter.config, jobs, terminal, resume)
    reporter.show(summary, terminal, took_s=time.monotonic() - started_at)
    if summary.failed or summary.failed_before:
        raise typer.Exit(EXIT_REFUSED)
    if require_situations:
        assert_all_situations(summary)


def assert_all_situations(summary: Summary) -> None:
    """Raise an `OperationError` that names each required `Situation` that never occurred."""
    from vmpool.simulator.checks.coverage import SCRIPTED, Situation

    if missed := [
        x.name.lower() for x in Situation if not summary.situations[x] and x not in SCRIPTED
    ]:
        raise OperationError(
            f"no seed reached these situations, so they are untested: {', '.join(missed)}. "
            "Run more seeds, with all kinds of faults."
        )


def reject_conflicting_options(context: typer.Context) -> None:
    """Raise a `UsageError` if an option would have no effect in combination with another.

    The conflicts are --scenario with any option outside `SCENARIO_OPTIONS`, --from-log with
    --hosts or --masters, --restore or --rewind with --from-log, --operations, --install, --move or each
    other, --rollback with the first four, and --only with --seeds. Only options on the command line count.
    """
    given = given_options(context)
    others = [x for x in given if x not in SCENARIO_OPTIONS]
    if "--scenario" in given and others:
        raise UsageError(f"--scenario cannot be combined with {', '.join(others)}")
    for kind in ("hosts", "masters"):
        if "--from-log" in given and f"--{kind}" in given:
            raise UsageError(
                f"--{kind} cannot be combined with --from-log, which has its own {kind}"
            )
    for loss, option in product(
        ("--restore", "--rewind", "--rollback"), ("--from-log", "--operations")
    ):
        if loss in given and option in given:
            raise UsageError(f"{loss} needs a new pool: omit {option}")
    losses = ("--restore", "--rewind") if {"--restore", "--rewind"} & {*given} else ("--rollback",)
    if len(workloads := [x for x in ("--move", "--install", *losses) if x in given]) > 1:
        raise UsageError(f"{workloads[0]} cannot be combined with {workloads[1]}")
    if "--only" in given and "--seeds" in given:
        raise UsageError("--only needs a single seed: omit --seeds")


def assert_writable(timeline: Path | None) -> None:
    """Check in advance that the timeline file can be written, creating it if necessary.

    Nothing is done if `timeline` is None.

    Raises:
        OperationError: The file cannot be opened for writing.
    """
    if timeline is None:
        return
    try:
        timeline.open("a").close()
    except OSError as error:
        raise OperationError(f"the timeline cannot be written: {error}") from error


def parse_fault_numbers(words: str) -> tuple[int, ...]:
    """Parse the comma-separated numbers of --only into a sorted tuple without duplicates.

    Raises:
        UsageError: An item is not an integer.
    """
    try:
        return tuple(sorted({int(word) for word in words.split(",") if word.strip()}))
    except ValueError as error:
        raise UsageError(f"--only takes comma-separated numbers, not {words}") from error


def validate_fault_numbers(seed: int, config: SimulationConfig) -> None:
    """Raise a `UsageError` if --only names a fault that the seed does not generate.

    Otherwise the run could pass merely because no fault was injected.
    """
    from vmpool.simulator.faults.draw import draw_faults
    from vmpool.simulator.runs.incident_run import with_size_of_log

    drawn = len(draw_faults(seed, replace(with_size_of_log(config), only=())))
    if unknown := [number for number in config.only if not 0 < number <= drawn]:
        raise UsageError(
            f"seed {seed} has only {drawn} faults, so there is no fault number {unknown[0]}"
        )


def validate_log_file(file: Path) -> str:
    """Check that a simulation can start from this file, and return its path.

    Raises:
        OperationError: The log cannot be loaded.
    """
    from vmpool.simulator.runs.incident import IncidentError
    from vmpool.simulator.runs.incident_run import load_cached

    try:
        load_cached(str(file))
    except IncidentError as error:
        raise OperationError(str(error)) from error
    return str(file)


def parse_fault_kinds(words: str) -> tuple[str, ...]:
    """Parse the value of --faults into a tuple of fault kinds, in the order of `KINDS`.

    "" selects all kinds, and "none" selects no kind. "swarm" is returned as the only item.

    Raises:
        UsageError: A kind is unknown.
    """
    from vmpool.simulator.world.config import KINDS, SWARM

    if words in {"none", SWARM}:
        return () if words == "none" else (SWARM,)
    wanted = [word.strip() for word in words.split(",") if word.strip()]
    if unknown := [word for word in wanted if word not in KINDS]:
        raise UsageError(
            f"unknown fault kind: {', '.join(unknown)}; valid kinds are {', '.join(KINDS)}"
        )
    return tuple(kind for kind in KINDS if kind in wanted) if wanted else KINDS


def run_campaign(
    seeds: range, config: SimulationConfig, jobs: int, terminal: Terminal, resume: Path | None
) -> Summary:
    """Simulate the seeds in `jobs` processes with a progress bar, and return their summary.

    The first violation of each failing seed is printed. If a `resume` file is given, the seeds that
    it lists as finished are skipped, and new results are appended to it. Its earlier failures and
    situations are included in the summary.

    Raises:
        UsageError: --only names a fault that the first seed does not generate.
        OperationError: The `resume` file is not writable.
    """
    validate_fault_numbers(seeds[0], config)
    from vmpool.simulator.runs.campaign import Summary, run_seeds
    from vmpool.simulator.runs.ledger import Ledger

    try:
        ledger = Ledger(resume, config)
    except OSError as error:
        raise OperationError(f"--resume requires a writable file: {error}") from error
    summary = Summary(failed_before=ledger.failed_records(seeds), situations=ledger.situations)
    left = ledger.remaining(seeds)
    with progress_bar(len(left), terminal) as bar:
        for outcome in run_seeds(left, config, jobs=jobs, on_progress=bar.show):
            ledger.append(outcome)
            summary.add(outcome)
            if outcome.violations:
                terminal.print_note(f"seed {outcome.seed}: {outcome.violations[0].splitlines()[0]}")
            failed = f", {len(summary.failed)} failed" if summary.failed else ""
            bar.advance(f"simulating{failed}")
    return summary
