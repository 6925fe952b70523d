"""`vmpool vm upgrade-hardware`: gives a halted VM the pool's latest hardware version."""

from typing import Annotated, Any, Final

import typer

from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.virtual_hardware import (
    CURRENT_HARDWARE_VERSION,
    HARDWARE_CHANGES,
    HARDWARE_VERSION,
    hardware_version,
)
from vmpool.client.changes import Changes
from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError
from vmpool.client.lookup import find
from vmpool.client.options import JsonFlag, VmName, pool_session
from vmpool.client.output.render import Terminal

_WARNING: Final = (
    "BitLocker may ask for its recovery key. To undo the upgrade, revert to an earlier snapshot."
)
_ADOPTED_NOTE: Final = f"The devices and settings in platform:{HARDWARE} take precedence."
_WINDOWS_NOTE: Final = "If the guest is Windows, also set platform:viridian to true."


def upgrade_hardware(
    context: typer.Context,
    vm: VmName,
    *,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Give a halted VM the default devices of the pool's latest hardware version.

    The command lists the changes and asks for confirmation. Take a snapshot first: reverting to it
    also restores the old hardware.
    """
    terminal = Terminal(is_json=as_json)
    with pool_session(context) as client:
        ref = find(client, "VM", vm)
        record = client.call("VM.get_record", ref)
        name, version = record["name_label"], hardware_version(record["platform"])
        latest = max(version, int(client.call("VM.get_latest_hardware_version")))
        changes = [x for each in range(version, latest) for x in HARDWARE_CHANGES.get(each + 1, ())]
        if changes:
            _assert_upgradable(record)
            typer.echo(_describe_upgrade(record, latest, changes), err=True)
            confirm(_WARNING, is_confirmed=yes)
            request, path = Changes(), f"platform:{HARDWARE_VERSION}"
            request.expect("VM", ref, path, record["platform"].get(HARDWARE_VERSION))
            request.set_key("VM", ref, path, str(latest))
            request.apply(client)
    terminal.print_json(
        {"uuid": record["uuid"], "hardware_version": str(latest), "changes": changes}
    )
    verb = "now has" if changes else "already has"
    terminal.print_text(f"{name} {verb} hardware version {latest}.", "green")
    if latest < int(CURRENT_HARDWARE_VERSION):
        terminal.print_text("A later version is available once all machines are updated.")


def _assert_upgradable(record: dict[str, Any]) -> None:
    """Raise OperationError if the VM is a snapshot or is not halted."""
    failure = f"the hardware of {record['name_label']} cannot be upgraded"
    if record["is_a_snapshot"]:
        raise OperationError(f"{failure}, because it is a snapshot. Upgrade its VM instead.")
    if record["power_state"] != "Halted":
        state = record["power_state"].lower()
        raise OperationError(f"{failure} while it is {state}. Shut the VM down first.")


def _describe_upgrade(record: dict[str, Any], version: int, changes: list[str]) -> str:
    """Return the text that lists what the upgrade changes."""
    platform = record["platform"]
    return "\n".join(
        (
            f"{record['name_label']} gets hardware version {version} at its next start:",
            *(f"  - {change}" for change in changes),
            *([_ADOPTED_NOTE] if HARDWARE in platform else []),
            *([] if "viridian" in platform else [_WINDOWS_NOTE]),
        )
    )
