"""`vmpool log savepoint`: saves the pool's current state for simulations."""

from pathlib import Path
from typing import Annotated

import typer

from vmpool.cli.log.restore import ConfigOption, DataOption
from vmpool.client.errors import OperationError
from vmpool.client.log_location import locate_log
from vmpool.client.options import JsonFlag, options_of
from vmpool.client.output.render import Terminal


def savepoint(
    context: typer.Context,
    file: Annotated[Path, typer.Argument(show_default=False, help="File to write.")],
    *,
    from_log: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Read this file from `vmpool log export` instead of the master's log replica.",
        ),
    ] = None,
    config: ConfigOption = None,
    data: DataOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Save the pool's current state, without password hashes, for `vmpool sim --from-log`."""
    from vmpool.simulator.runs.incident import IncidentError, load_incident, save_incident

    source = from_log or locate_log(data or options_of(context).data, config).replica_path
    try:
        incident = load_incident(source)
        save_incident(incident, file)
    except IncidentError as error:
        raise OperationError(str(error)) from error
    except OSError as error:
        raise OperationError(f"cannot write to {file}: {error}") from error
    text = f"Saved the state after event {incident.pool.sequence} to {file}"
    terminal = Terminal(is_json=as_json)
    terminal.print_json({"file": str(file), "sequence": incident.pool.sequence})
    terminal.print_text(text, "green")
