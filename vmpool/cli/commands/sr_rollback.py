"""`vmpool sr accept-rollback`: continues with an SR that was replaced by an older copy."""

import typer

from vmpool.cli.commands.sr import SrName
from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, YesFlag, pool_session
from vmpool.client.output.render import Terminal


def accept_rollback(
    context: typer.Context, sr: SrName, *, yes: YesFlag = False, as_json: JsonFlag = False
) -> None:
    """Continue with an SR that was replaced by an older copy, and lose its later changes.

    Stop its VMs first. The command shows how much time is lost, and asks for confirmation.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "SR", sr)
        record = client.call("SR.get_record", ref)
        name, loss = record["name_label"], record.get("data_loss")
        if not loss:
            raise OperationError(f"{name} is not an older copy, so there is nothing to accept")
        confirm(f"{name} was replaced by an older copy. {loss}", is_confirmed=yes)
        client.call("SR.accept_rollback", ref)
    terminal.print_json({"ref": ref, "name_label": name, "data_loss": loss})
    terminal.print_text(
        f"The pool continues with the copy of {name}, and verifies its disks. "
        "`vmpool pool restore-report` shows the result."
    )
