"""xe commands that install a VM from a template, and uninstall VMs with their disks."""

from collections.abc import Callable
from typing import Final

from vmpool.cli.xe.arguments import Arguments
from vmpool.cli.xe.methods import run_with_progress
from vmpool.cli.xe.params import find_object
from vmpool.cli.xe.selection import for_each, select_vms
from vmpool.cli.xe.xe_classes import XE_CLASSES
from vmpool.client.errors import NotFound, OperationError, UsageError
from vmpool.client.installation import Installation, install_vms
from vmpool.client.lookup import find
from vmpool.client.output.render import Terminal, print_raw
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.uninstallation import (
    assert_destroyable,
    list_objects,
    uninstall,
    uninstalled_objects,
)

Command = Callable[[PoolClient, Terminal, Arguments], None]
TEMPLATE_KEYS: Final = ("template", "template-uuid", "template-name", "template-name-label")
SR_KEYS: Final = ("sr-uuid", "sr-name-label")
INSTALL_KEYS: Final = (*TEMPLATE_KEYS, *SR_KEYS, "new-name-label", "new-name-description")


def _install(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-install template=… new-name-label=… [sr-uuid=…]: create a VM from a template.

    The VM gets the template's disks, and its UUID is printed.
    """
    given = arguments.values
    if unknown := [key for key in (*given, *arguments.members) if key not in INSTALL_KEYS]:
        raise UsageError(
            f"vm-install has no parameter {unknown[0]} (it accepts {', '.join(INSTALL_KEYS)})"
        )
    name = arguments.require("new-name-label")
    template_name = next((given[key] for key in TEMPLATE_KEYS if key in given), "")
    if not template_name:
        raise UsageError("specify the template with template=…")
    try:
        template = find(client, "VM", template_name)
    except NotFound as error:
        raise NotFound(f"{error}; template-list shows all templates") from None
    if not client.call("VM.get_is_a_template", template):
        raise OperationError(f"{template_name} is not a template. Use vm-clone to copy a VM.")
    sr_name = next((given[key] for key in SR_KEYS if key in given), "")
    description = given.get("new-name-description", "Installed via xe CLI")
    installation = Installation(
        template=template,
        record={"name_label": name, "name_description": description},
        options={"SR": find(client, "SR", sr_name), "full_copy": True} if sr_name else {},
    )
    (vm,) = install_vms(client, terminal, installation)
    uuid = client.call("VM.get_uuid", vm)
    if terminal.is_json:
        terminal.print_json({"ref": vm, "uuid": uuid, "name_label": name})
    else:
        print_raw(uuid)


def default_sr(client: PoolClient) -> str:
    """Return the reference of the pool's default SR.

    Raises:
        OperationError: The pool has no default SR.
    """
    (pool,) = client.call("pool.get_all_records").values()
    if pool["default_SR"] == NULL:
        raise OperationError(
            "the pool has no default SR: set one with `vmpool sr default SR`, or specify an "
            "SR (sr-uuid=… in xe syntax)"
        )
    return str(pool["default_SR"])


def _uninstall_vms(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
    """vm-uninstall uuid=… [force=true]: destroy a VM, its snapshots and their own disks."""
    refs, rest = select_vms(client, arguments, "force")
    _uninstall(client, terminal, refs, is_forced=rest.is_set("force"))


def _uninstall_one(class_name: str) -> Command:
    """Return the uninstall handler for a "template" or a "snapshot".

    The handler destroys the object that uuid= names, with its own disks, and asks first unless
    force=true. It raises `OperationError` for an object of another kind.
    """
    xe_class = XE_CLASSES[class_name]

    def handle(client: PoolClient, terminal: Terminal, arguments: Arguments) -> None:
        ref = find_object(client, xe_class, arguments)
        vm = client.call("VM.get_record", ref)
        if any(vm[name] != value for name, value in xe_class.only.items()):
            raise OperationError(f"{vm['name_label']} is not a {class_name}")
        _uninstall(client, terminal, [ref], is_forced=arguments.is_set("force"))

    return handle


def _uninstall(client: PoolClient, terminal: Terminal, refs: list[str], *, is_forced: bool) -> None:
    """Power off and destroy VMs, templates or snapshots, with their snapshots and disks.

    The objects are listed first, except with --json, and the user must confirm unless `is_forced`.

    Raises:
        OperationError: The user did not confirm, or some of several VMs were not destroyed.
    """
    objects = {ref: uninstalled_objects(client, ref) for ref in refs}
    listed = [x for ref in refs for x in list_objects(client, objects[ref])]
    if not terminal.is_json:
        print_raw("The following items are about to be destroyed")
        for each in listed:
            print_raw(f"{each.class_name:3}: {each.uuid} ({each.name})")
    if not is_forced and not _is_confirmed():
        raise OperationError("nothing was destroyed: answer yes, or add force=true")

    def destroy(ref: str) -> None:
        if client.call("VM.get_power_state", ref) in {"Running", "Paused"}:
            # A VM that is protected from deletion must keep running.
            tolerated = ("VM_BAD_POWER_STATE", "OTHER_OPERATION_IN_PROGRESS")
            assert_destroyable(client, objects[ref], tolerated=tolerated)
            run_with_progress(client, terminal, "VM.hard_shutdown", ref)
        uninstall(client, terminal, ref, None if is_forced else objects[ref])

    for_each(client, XE_CLASSES["vm"], refs, destroy)
    if terminal.is_json:
        terminal.print_json({"destroyed": [x.uuid for x in listed if x.class_name == "VM"]})
    else:
        print_raw("All objects destroyed")


def _is_confirmed() -> bool:
    """Prompt on standard input, and return whether the answer is "yes" in any letter case.

    The input may be a pipe from a script. The end of the input counts as no.
    """
    try:
        return input("Type 'yes' to continue\n").strip().lower() == "yes"
    except EOFError:
        return False


VM_COMMANDS: Final[dict[str, Command]] = {
    "vm-install": _install,
    "vm-uninstall": _uninstall_vms,
    "snapshot-uninstall": _uninstall_one("snapshot"),
    "template-uninstall": _uninstall_one("template"),
}
