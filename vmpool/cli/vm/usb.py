"""`vmpool vm remove-usb`."""

import typer

from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import name_of


def remove_usb(context: typer.Context, vm: VmName, *, as_json: JsonFlag = False) -> None:
    """Remove all USB devices from a running or halted VM, so that it can leave their host."""
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        name, devices = name_of(client, ref), client.call("VM.get_VUSBs", ref)
        label = f"Removing the USB devices of {name}"
        run_command_task(client, terminal, "VUSB.uninstall_all", ref, label=label)
    terminal.print_json({"ref": ref, "removed": devices})
    terminal.print_text(f"{name} has no USB devices.")
