"""`vmpool vm update-certificates`: schedules the update of a VM's Secure Boot certificates."""

from typing import Annotated

import typer

from shared.xenapi.virtual_hardware import CERTIFICATE_UPDATE_WARNING
from vmpool.client.confirmation import confirm
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, pool_session
from vmpool.client.output.render import Terminal


def update_certificates(
    context: typer.Context,
    vm: VmName,
    *,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel a scheduled update.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Add Microsoft's Secure Boot certificates of 2023 at a VM's next start.

    All other UEFI variables are kept. BitLocker may then ask for its recovery key.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        if not cancel and client.call("VM.get_secureboot_certificates_state", ref) != "ok":
            confirm(CERTIFICATE_UPDATE_WARNING, is_confirmed=yes)
        client.call("VM.update_secureboot_certificates_on_boot", ref, not cancel)
        record = client.call("VM.get_record", ref)
    terminal.print_json({key: record[key] for key in ("uuid", "secureboot_certificates_state")})
    result = (
        "keeps its certificates."
        if cancel
        else "gets the certificates of 2023 at its next start. A reboot inside the guest is not "
        "sufficient."
    )
    terminal.print_text(f"{record['name_label']} {result}", "green")
