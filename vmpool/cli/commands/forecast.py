"""`vmpool ha forecast`: predicts which VMs are down for how long when machines fail."""

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec
import typer

from shared.forecast.results import TIME_LIMIT_S_DEFAULT, Forecast, ForecastRequest
from shared.process.files import write_atomically
from vmpool.cli.commands.forecast_output import print_forecast
from vmpool.client.errors import OperationError, UsageError, interruptible, wrap_os_error
from vmpool.client.forecast import repeat_command, run_forecast
from vmpool.client.log_location import locate_log
from vmpool.client.options import JsonFlag, options_of, pool_session
from vmpool.client.output.progress_bar import ProgressBar, progress_bar
from vmpool.client.output.render import Terminal

TIME_LIMIT_S_MAX: Final = 86_400
REPLICA_ADVICE: Final = "run the command as root on one of the pool's masters, or use --from-log"
KillOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="HOST",
        help="Simulate only the failure of this machine, and show each VM. Repeat the option for "
        "simultaneous failures.",
    ),
]
CaseOption = Annotated[
    str,
    typer.Option(
        metavar="NAME",
        help="Simulate only this case, and show each VM: A, A+B (simultaneously), A,B (in "
        "sequence), switch-outage or power-failure.",
    ),
]
SaveOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE.toml", help="Save the case of --kill or --case as a scenario."),
]
LogOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Use this file from `vmpool log savepoint` or `vmpool log export`. Default: the log "
        "replica of this machine's master.",
    ),
]
TimeLimit = Annotated[
    int,
    typer.Option(
        metavar="SECONDS",
        min=0,
        max=TIME_LIMIT_S_MAX,
        help="Begin no further pair of machines after this time. Other cases get 50 minutes more.",
    ),
]


class LivePool(NamedTuple):
    """The local log replica, and the leader's view of the pool before the forecast.

    `vms` has the references of the VMs that the user may see.
    """

    replica: Path
    ref: str
    sequence: int
    vms: frozenset[str]


def forecast(
    context: typer.Context,
    *,
    kill: KillOption = None,
    case: CaseOption = "",
    save: SaveOption = None,
    from_log: LogOption = None,
    time_limit: TimeLimit = TIME_LIMIT_S_DEFAULT,
    as_json: JsonFlag = False,
) -> None:
    """Predict which VMs are down for how long if machines, the switch or the power fail.

    The command simulates the failures on a copy of the pool's state, and changes nothing. Run it on
    a machine with a master, or use --from-log.
    """
    terminal = Terminal(is_json=as_json)
    if kill and case:
        raise UsageError("--kill cannot be combined with --case")
    if save is not None and not (kill or case):
        raise UsageError("--save needs a single case: add --kill or --case")
    if save is not None and save.suffix != ".toml":
        raise UsageError(f"invalid --save {save}: the name of a scenario file must end in .toml")
    if options_of(context).at:
        raise UsageError("--at cannot be combined with a forecast: use --from-log")
    live = None if from_log else _live_pool(context)
    log = from_log if live is None else live.replica
    request = ForecastRequest(
        log=str(log), kill=tuple(kill or ()), case=case, time_limit_s=time_limit
    )
    result = _run_with_progress(request, terminal)
    if live is not None:
        result = _for_user(result, live)
    terminal.print_json(_as_record(result))
    if not terminal.is_json:
        print_forecast(terminal, result, is_detailed=bool(kill or case))
    if save is not None:
        with wrap_os_error(f"the scenario cannot be saved to {save}"):
            write_atomically(save, result.cases[0].scenario.encode(), mode=0o600)
        terminal.print_note(f"Saved the scenario to {save}.")
    if defective := [each for each in result.cases if each.defects]:
        raise OperationError(
            f"the forecast is incomplete, because vmpool violated an invariant in {len(defective)} "
            "of its cases. This is a bug in vmpool, not a fault of your pool. Please report it "
            "with the file from `vmpool log savepoint FILE`. To repeat it: "
            f"{repeat_command(defective[0], str(from_log or ''))}"
        )


def _live_pool(context: typer.Context) -> LivePool:
    """Locate the local log replica, and ask the leader what the user may see.

    Raises:
        OperationError: This machine has no readable log replica.
    """
    try:
        path = locate_log(options_of(context).data, None).replica_path
    except OperationError as error:
        raise OperationError(f"this machine has no master: {REPLICA_ADVICE}") from error
    if not os.access(path, os.R_OK):
        raise OperationError(f"the log replica {path} cannot be read: {REPLICA_ADVICE}")
    with pool_session(context) as client:
        (pool,) = client.call("pool.get_all")
        sequence = int(client.call("event.get_current_id"))
        return LivePool(path, pool, sequence, frozenset(client.call("VM.get_all")))


def _for_user(result: Forecast, live: LivePool) -> Forecast:
    """Return the part of the forecast that the user may see.

    Raises:
        OperationError: The log replica belongs to another pool, or is out of date.
    """
    if result.pool != live.ref:
        raise OperationError(
            f"the log replica {live.replica} belongs to another pool than the server: "
            f"{REPLICA_ADVICE}"
        )
    if result.sequence < live.sequence:
        raise OperationError(
            f"the log replica {live.replica} is {live.sequence - result.sequence} events behind "
            "the leader: check `vmpool master list`, or run the command on the leader's machine"
        )
    return result.restricted_to(live.vms)


def _run_with_progress(request: ForecastRequest, terminal: Terminal) -> Forecast:
    bars: list[ProgressBar] = []
    with interruptible("the pool is unchanged"), ExitStack() as stack:

        def show(done: int, total: int) -> None:
            if done:
                bars[0].advance("simulating failures")
            else:
                bars.append(stack.enter_context(progress_bar(total, terminal)))

        return run_forecast(request, show)


def _as_record(result: Forecast) -> object:
    """Return the JSON output, in which each VM also has `stays_down` and `misses_objective`."""
    record = msgspec.to_builtins(result)
    record["assumptions"] = result.assumptions
    record["assumed"] = list(map(msgspec.structs.asdict, result.assumed))
    for case, case_record in zip(result.cases, record["cases"], strict=True):
        for vm, vm_record in zip(case.vms, case_record["vms"], strict=True):
            vm_record.update(stays_down=vm.stays_down, misses_objective=vm.misses_objective)
    return record
