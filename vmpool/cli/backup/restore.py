"""`vmpool backup restore`: restores one VM, or all VMs of a backup store.

See docs/design/backups.md#after-a-total-loss.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated, Any, Final

import typer

from vmpool.backup.jobs.operations import select_backup
from vmpool.backup.restore.recovery import StoreRecovery
from vmpool.backup.restore.vm import PartialRestore, restore
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.view import StoreView
from vmpool.cli.backup.options import (
    FromOption,
    RestorePointOption,
    reject_unused_options,
)
from vmpool.cli.backup.pool_backups import ScheduleOption, restore_in_pool
from vmpool.cli.backup.restore_all import DeletedVms, Scope, check_store, restore_all
from vmpool.cli.backup.restore_in_place import InPlaceRestore
from vmpool.cli.backup.store_access import read_store, with_pins_of
from vmpool.cli.disks.contents import show_new_vm
from vmpool.cli.disks.vdi import SrOption
from vmpool.client.confirmation import confirm
from vmpool.client.errors import UsageError, interruptible
from vmpool.client.lookup import find
from vmpool.client.options import DisconnectedFlag, JsonFlag, YesFlag, given_options, pool_session
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient

OLD_POOL_WARNING: Final = (
    "The old pool, and any other pool that made these backups, must be permanently off. If an "
    "original VM runs again, two VMs will have the same UUID and MAC addresses (split brain)."
)

VmArgument = Annotated[
    str, typer.Argument(metavar="[VM]", help="Name or UUID of the VM at the time of the backup.")
]
AllFlag = Annotated[
    bool,
    typer.Option("--all", help="With --from, restore all VMs that this pool does not have yet."),
]
ExcludeOption = Annotated[
    list[str] | None, typer.Option(metavar="VM", help="With --all, leave out this VM (repeatable).")
]
DeletedOption = Annotated[
    DeletedVms | None,
    typer.Option(
        "--destroyed",
        help="With --all, what to do with VMs that were deleted after their last backup. Default: "
        "list them, leave them out, and exit with status 1.",
    ),
]
MadeByOption = Annotated[
    str,
    typer.Option(metavar="POOL_ID", help="With --all, use only the backups that this pool made."),
]
KeepIdentityFlag = Annotated[
    bool,
    typer.Option(
        "--keep-identity",
        help="With --from, keep the UUIDs, MAC addresses and HA settings of another pool's VMs. "
        "You must confirm that the other pool is off.",
    ),
]
NetworkOption = Annotated[
    str,
    typer.Option(
        metavar="NETWORK", help="Network for the VM's NICs. Default: the original networks."
    ),
]
ForceFlag = Annotated[
    bool,
    typer.Option(
        "--force",
        help="If the backup is damaged, restore the readable data, list the bad ranges, and "
        "exit with status 1.",
    ),
]
InPlaceFlag = Annotated[
    bool,
    typer.Option(
        "--in-place",
        help="Replace the disks of the existing VM, and keep its current state as a snapshot. The VM "
        "is shut down after the transfer. --sr applies only to disks that have lost their SR.",
    ),
]
DiskOption = Annotated[
    list[str] | None,
    typer.Option(
        "--disk",
        metavar="DISK",
        help="With --in-place, restore only this disk, by device number or name (repeatable).",
    ),
]
HardShutdownFlag = Annotated[
    bool,
    typer.Option(
        "--hard-shutdown",
        help="With --in-place, power a running VM off instead of shutting it down.",
    ),
]
_NEW_VM_OPTIONS: Final = ("--all", "--name", "--network", "--disconnected", "--keep-identity")


def restore_vm(
    context: typer.Context,
    vm: VmArgument = "",
    *,
    is_in_place: InPlaceFlag = False,
    devices: DiskOption = None,
    is_hard_shutdown: HardShutdownFlag = False,
    is_all: AllFlag = False,
    exclude: ExcludeOption = None,
    deleted: DeletedOption = None,
    made_by: MadeByOption = "",
    source: FromOption = None,
    restore_point: RestorePointOption = "",
    schedule_name: ScheduleOption = "",
    name: Annotated[str, typer.Option(metavar="NAME", help="Name of the restored VM.")] = "",
    sr: SrOption = "",
    network: NetworkOption = "",
    disconnected: DisconnectedFlag = False,
    keeps_identity: KeepIdentityFlag = False,
    force: ForceFlag = False,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Restore a backup as a halted VM, and print its UUID.

    If the original VM was in this pool and no longer exists, the restored VM takes over its
    identity. The pool does not start a restored VM automatically until you have started it once.

    With --all, a VM that fails does not stop the others. Repeat the command to restore the rest.
    """
    _check_scope(context, vm, is_all=is_all)
    terminal = Terminal(is_json=as_json)
    reject_unused_options(context, source, "--all", "--keep-identity")
    options: dict[str, Any] = {"name": name, "sr": sr, "network": network, "force": force}
    options["is_disconnected"] = disconnected
    if is_in_place:
        with pool_session(context) as client:
            chosen, target = [*dict.fromkeys(devices or ())], sr and find(client, "SR", sr)
            in_place = InPlaceRestore(client, terminal, chosen, target, yes, is_hard_shutdown)
            in_place.run(vm, source, schedule_name, restore_point)
    elif source is None:
        options |= {"restore_point": restore_point, "schedule_name": schedule_name}
        with pool_session(context) as client:
            restore_in_pool(client, terminal, vm, **options)
    else:
        view = read_store(source, vm)
        check_store(view, made_by)
        scope = Scope(restore_point, made_by, frozenset(map(view.find_vm, exclude or ())), deleted)
        options["keeps_identity"] = keeps_identity
        with pool_session(context) as client, source.read_lock():
            _restore_from_store(client, terminal, view, vm, scope=scope, yes=yes, options=options)


def _restore_from_store(
    client: PoolClient,
    terminal: Terminal,
    view: StoreView,
    vm: str,
    *,
    scope: Scope,
    yes: bool,
    options: dict[str, Any],
) -> None:
    """Restore `vm` as a new VM, or for "" all VMs in `scope`. `options` are those of `restore`."""
    source, force, keeps_identity = view.target, options["force"], options["keeps_identity"]
    view = with_pins_of(client, view)
    select = partial(select_backup, view, force=force, progress=terminal)
    backup = select(vm, scope.restore_point) if vm else None
    if keeps_identity:
        confirm(OLD_POOL_WARNING, is_confirmed=yes)
    for key, class_name in (("sr", "SR"), ("network", "network")):
        options[key] = options[key] and find(client, class_name, options[key])
    start = partial(_restore_from, client, terminal, **options)
    if backup is None:
        recovery = StoreRecovery(client, source, start, keeps_identity, force)
        restore_all(recovery, terminal, view, scope)
        return
    with interruptible("nothing was restored"), _print_partial_restore(client, terminal):
        ref = source.with_local_backup(backup, start, force=force)
    show_new_vm(client, terminal, ref)


def _check_scope(context: typer.Context, vm: str, *, is_all: bool) -> None:
    """Raise UsageError unless the options select either one VM or all."""
    given = given_options(context)
    if is_all == bool(vm) or (is_all and "--name" in given):
        raise UsageError("specify either one VM, or --all without --name")
    if vm and (unused := [x for x in given if x in {"--exclude", "--destroyed", "--made-by"}]):
        raise UsageError(f"{', '.join(unused)} cannot be used without --all")
    is_in_place = "--in-place" in given
    others = (*_NEW_VM_OPTIONS, "--force") if is_in_place else ("--disk", "--hard-shutdown")
    if unused := [x for x in given if x in others]:
        word = "with" if is_in_place else "without"
        raise UsageError(f"{', '.join(unused)} cannot be used {word} --in-place")


def _restore_from(
    client: PoolClient, terminal: Terminal, store: Store, backup: Backup, **options: Any
) -> str:
    """Call `restore` with `options`, after a warning if the VM was suspended."""
    if backup.record.get("power_state") == "Suspended":
        terminal.print_note(
            f"{backup.name} was suspended, but backups do not include memory. It will boot as "
            "after a power failure.",
            "yellow",
        )
    return restore(client, terminal, store, backup, **options)


@contextmanager
def _print_partial_restore(client: PoolClient, terminal: Terminal) -> Iterator[None]:
    """Print the VM's UUID if the block raises `PartialRestore`, and re-raise.

    The JSON output also lists all bad byte ranges.
    """
    try:
        yield
    except PartialRestore as error:
        uuid = client.call("VM.get_uuid", error.vm)
        terminal.print_json({"ref": error.vm, "uuid": uuid, "bad_ranges": error.bad_ranges})
        terminal.print_text(uuid)
        raise
