"""`vmpool backup restore`: restores one VM, or all VMs of a backup store (ADR 144)."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated, Any, Final

import typer

from vmpool.backup.jobs.operations import select_backup, select_newest_item
from vmpool.backup.restore.recovery import StoreRecovery, listings_by_vm
from vmpool.backup.restore.vm import PartialRestore, restore
from vmpool.backup.store.damage import abbreviate
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.store.listing import vm_name_of
from vmpool.cli.backup.options import (
    FromOption,
    RestorePointOption,
    print_nested_stores,
    reject_unused_options,
)
from vmpool.cli.backup.pool_backups import ScheduleOption, restore_in_pool
from vmpool.cli.disks.contents import print_import_notes, show_new_vm
from vmpool.cli.disks.vdi import SrOption
from vmpool.client.batch import Batch
from vmpool.client.confirmation import confirm
from vmpool.client.errors import NotFound, OperationError, UsageError, interruptible, wrap_os_error
from vmpool.client.lookup import find
from vmpool.client.options import DisconnectedFlag, JsonFlag, YesFlag, pool_session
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


def restore_vm(
    context: typer.Context,
    vm: VmArgument = "",
    *,
    is_all: AllFlag = False,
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
    if is_all == bool(vm) or (is_all and name):
        raise UsageError("specify either one VM, or --all without --name")
    terminal = Terminal(is_json=as_json)
    reject_unused_options(context, source, "--all", "--keep-identity")
    options: dict[str, Any] = {"name": name, "sr": sr, "network": network, "force": force}
    options["is_disconnected"] = disconnected
    if source is None:
        options |= {"restore_point": restore_point, "schedule_name": schedule_name}
        with pool_session(context) as client:
            restore_in_pool(client, terminal, vm, **options)
        return
    select = partial(select_backup, source, force=force, progress=terminal)
    backup = None if is_all else select(vm, restore_point)
    if keeps_identity:
        confirm(OLD_POOL_WARNING, is_confirmed=yes)
    with pool_session(context) as client, source.read_lock():
        options["sr"] = sr and find(client, "SR", sr)
        options["network"] = network and find(client, "network", network)
        start = partial(_restore_from, client, terminal, keeps_identity=keeps_identity, **options)
        if backup is None:
            recovery = StoreRecovery(
                client, source, start, keeps_identity=keeps_identity, force=force
            )
            _restore_all(recovery, terminal, restore_point)
            return
        with interruptible("nothing was restored"), _print_partial_restore(client, terminal):
            ref = source.with_local_backup(backup, start, force=force)
        show_new_vm(client, terminal, ref)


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


def _restore_all(recovery: StoreRecovery, terminal: Terminal, restore_point: str) -> None:
    """Restore each VM of a backup store that the pool lacks, and print the results.

    Raises:
        NotFound: The store has no backups.
        OperationError: A VM has failed, or an unreadable item may be the backup of another VM.
    """
    client, source = recovery.client, recovery.source
    listing = source.listing()
    listings = listings_by_vm(listing)
    unknown = [x for x in listing.strays if x.may_hide_backup and x.vm not in listings]
    print_nested_stores(terminal, source)
    if not (listings or unknown):
        raise NotFound(f"there are no backups in {source.name}")
    batch, restored, skipped = Batch(client, terminal, len(listings) + len(unknown)), [], []
    with interruptible("repeat the command to restore the remaining VMs"):
        for vm, own in listings.items():
            name = vm_name_of(own.items) or vm
            with batch.item(name), wrap_os_error(source.name):
                if present := recovery.resume(vm):
                    skipped.append({"vm": vm, "name": name, "uuid": present})
                    terminal.print_text(f"{name}: skipped, because it exists as {present}")
                    continue
                item = select_newest_item(own, vm, restore_point, source.name)
                backup = item.require_description(force=recovery.force)
                uuid = recovery.restore(backup)
                restored.append(
                    {"vm": vm, "name": name, "uuid": uuid, "restore_point": backup.made}
                )
                print_import_notes(client, terminal, uuid)
                terminal.print_text(f"{name}: restored from {backup.made} as {uuid}", "green")
    for problem in unknown:
        terminal.print_note(problem.text, "red")
    failed = [*batch.failed, *(problem.vm or source.name for problem in unknown)]
    terminal.print_json({"restored": restored, "skipped": skipped, "failed": failed})
    terminal.print_text(
        f"VMs restored: {len(restored)}, skipped: {len(skipped)}. Restored VMs are halted, and "
        "start automatically only after you have started them once."
    )
    if failed:
        raise OperationError(
            f"not restored completely: {abbreviate(failed)}. Correct the errors above, and repeat "
            "the command"
        )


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
