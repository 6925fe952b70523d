"""The command `vmpool vm accept-disk-loss`."""

import typer

from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, YesFlag, pool_session
from vmpool.client.output.render import Terminal


def accept_disk_loss(
    context: typer.Context, vm: VmName, *, yes: YesFlag = False, as_json: JsonFlag = False
) -> None:
    """Let a VM continue without the disks that have vanished with their SR or host.

    The VM can then start. The backups and replicas that have these disks expire as usual.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        record = client.call("VM.get_record", ref)
        name, lost = record["name_label"], record.get("lost_disks")
        if not lost:
            raise OperationError(f"{name} has lost no disk, so nothing was changed")
        disks = ", ".join(f"{device} ({label})" for device, label in lost.items())
        confirm(
            f"{name} will continue without these disks: {disks}. The backups and replicas that "
            "have their data will expire.",
            is_confirmed=yes,
        )
        client.call("VM.accept_disk_loss", ref, list(lost))
    terminal.print_json({"uuid": record["uuid"], "accepted": lost})
    terminal.print_text(f"{name} continues without these disks: {disks}")
