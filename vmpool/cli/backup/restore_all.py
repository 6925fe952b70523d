"""`vmpool backup restore --all`: restores the VMs of a store, and accounts for each one.

See docs/design/backups.md#after-a-total-loss.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final

from vmpool.backup.restore.empty_vms import without_empty_backups
from vmpool.backup.restore.recovery import StoreRecovery
from vmpool.backup.store.damage import abbreviate
from vmpool.backup.store.listing import vm_name_of
from vmpool.backup.targets.view import StoreView
from vmpool.cli.backup.options import print_nested_stores
from vmpool.cli.disks.contents import print_import_notes
from vmpool.client.alerts import describe_error
from vmpool.client.errors import (
    ClientError,
    Interrupted,
    NotFound,
    OperationError,
    interruptible,
    is_leader_unavailable,
    wrap_os_error,
)
from vmpool.client.output.render import Terminal


class DeletedVms(StrEnum):
    """The choices of `--destroyed`, for VMs that the store records as deleted."""

    RESTORE = "restore"
    SKIP = "skip"


class _Outcome(Enum):
    """The result for one VM, in the order of the report."""

    RESTORED = auto()
    PRESENT = auto()
    EXCLUDED = auto()
    DELETED = auto()
    FAILED = auto()


_STYLES: Final = {_Outcome.RESTORED: "green", _Outcome.DELETED: "yellow", _Outcome.FAILED: "red"}


@dataclass(frozen=True, slots=True)
class _Result:
    outcome: _Outcome
    text: str
    uuid: str = ""
    restore_point: str = ""


@dataclass(frozen=True, slots=True)
class Scope:
    """The user's choice of VMs and backups.

    Attributes:
        restore_point: A prefix of the backups' timestamps.
        made_by: The ID of the only pool whose backups to use, or "".
        excluded: The UUIDs of the VMs to leave out.
        deleted: What to do with deleted VMs. With None, they are left out, and the command fails.
    """

    restore_point: str
    made_by: str
    excluded: frozenset[str]
    deleted: DeletedVms | None


def check_store(view: StoreView, made_by: str) -> None:
    """Raise NotFound if the store has no backups, or none that the pool `made_by` has made."""
    if not (view.items or any(stray.may_hide_backup for stray in view.listing.strays)):
        raise NotFound(f"there are no backups in {view.target.name}")
    writers = sorted({item.writer for item in view.listing.items} - {""})
    if made_by and made_by not in writers:
        raise NotFound(
            f"{view.target.name} has no backups of pool {made_by}, but of {abbreviate(writers)}"
        )


def restore_all(recovery: StoreRecovery, terminal: Terminal, view: StoreView, scope: Scope) -> None:
    """Restore each VM of a store that the pool lacks, and end with one line for each VM.

    Raises:
        OperationError: The pool still lacks a VM that the user has not excluded, or an unreadable
            item may be the backup of another VM.
    """
    print_nested_stores(terminal, view.target)
    names = {vm: vm_name_of(items) or vm for vm, items in view.items.items()}
    unknown = [x for x in view.listing.strays if x.may_hide_backup and x.vm not in names]
    results = dict.fromkeys(names, _Result(_Outcome.EXCLUDED, "excluded by --made-by"))
    if scope.made_by:
        view = view.restricted_to(
            [x for x in view.listing.items if x.writer in {scope.made_by, ""}]
        )
    # The VMs with the most recent backups get the space and the MAC addresses first.
    order = sorted(view.items, key=lambda vm: view.items[vm][-1].made, reverse=True)
    with interruptible("repeat the command to restore the remaining VMs"):
        for vm in sorted(order, key=view.is_vm_deleted):
            try:
                with wrap_os_error(view.target.name):
                    results[vm] = _restore_one(recovery, terminal, view, vm, scope=scope)
            except ClientError as error:
                if isinstance(error, Interrupted) or is_leader_unavailable(error):
                    raise
                reason = describe_error(recovery.client, error).removeprefix(f"{names[vm]}: ")
                terminal.print_note(f"{names[vm]}: {reason}", "red")
                results[vm] = _Result(_Outcome.FAILED, f"failed: {reason}")
    for problem in unknown:
        terminal.print_note(problem.text, "red")
    _report(terminal, names, results, [problem.vm or view.target.name for problem in unknown])


def _restore_one(
    recovery: StoreRecovery, terminal: Terminal, view: StoreView, vm: str, *, scope: Scope
) -> _Result:
    if vm in scope.excluded:
        return _Result(_Outcome.EXCLUDED, "excluded by --exclude")
    with recovery.claim(vm) as present:
        if present:
            return _Result(_Outcome.PRESENT, f"already exists as {present}", present)
        # The store learns of a deletion only at the next scan, but the VM's own pool knows it now.
        is_own, replaces = view.has_reader_deleted(view.items[vm][-1]), recovery.replaces(vm)
        is_deleted = view.is_vm_deleted(vm) or (is_own and not replaces)
        if is_deleted and scope.deleted is not DeletedVms.RESTORE:
            last = view.items[vm][-1].made
            outcome = _Outcome.EXCLUDED if scope.deleted else _Outcome.DELETED
            text = f"not restored, because it was deleted after its backup {last}"
            return _Result(outcome, text, restore_point=last)
        if replaces:
            view = without_empty_backups(view, vm)
        backup = view.select(vm, scope.restore_point).require_description(force=recovery.force)
        uuid = recovery.restore(backup)
    print_import_notes(recovery.client, terminal, uuid)
    return _Result(_Outcome.RESTORED, f"restored from {backup.made} as {uuid}", uuid, backup.made)


def _report(
    terminal: Terminal, names: dict[str, str], results: dict[str, _Result], unknown: Sequence[str]
) -> None:
    """Print the result of each VM, and raise OperationError if the recovery is incomplete."""
    rows: dict[_Outcome, list[dict[str, str]]] = {outcome: [] for outcome in _Outcome}
    if any(result.outcome is _Outcome.RESTORED for result in results.values()):
        terminal.print_note(
            "Restored VMs are halted, and start automatically only after you have started them once."
        )
    for vm in sorted(names, key=lambda vm: (results[vm].outcome.value, names[vm])):
        result = results[vm]
        row = {"vm": vm, "name": names[vm], "uuid": result.uuid}
        rows[result.outcome].append(row | {"restore_point": result.restore_point})
        terminal.print_text(f"{names[vm]}: {result.text}", _STYLES.get(result.outcome, ""))
    failed = [*(row["name"] for row in rows[_Outcome.FAILED]), *unknown]
    terminal.print_json(
        {
            "restored": rows[_Outcome.RESTORED],
            "skipped": rows[_Outcome.PRESENT],
            "excluded": rows[_Outcome.EXCLUDED],
            "deleted": rows[_Outcome.DELETED],
            "failed": failed,
        }
    )
    problems = []
    if failed:
        problems.append(
            f"not restored completely: {abbreviate(failed)}. Correct the errors above and repeat the"
            " command, or restore these VMs by name. --exclude leaves a VM out, and --made-by uses"
            " only the backups of one pool"
        )
    if deleted := [row["name"] for row in rows[_Outcome.DELETED]]:
        problems.append(
            f"deleted VMs were not restored: {abbreviate(deleted)}. An attacker may have deleted"
            " them. Repeat the command with `--destroyed restore` or `--destroyed skip`"
        )
    if problems:
        raise OperationError(". Also, ".join(problems))
