"""`vmpool backup restore --in-place`: stages a backup for its VM, and swaps the disks in."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from shared.backup.managed_state import RestoreEntry
from shared.xenapi.vm_keys import RESTORE_REQUEST
from vmpool.backup.jobs.operations import select_backup
from vmpool.backup.restore.in_place import plan_in_place, request_id, stage_backup
from vmpool.backup.store.description import Backup
from vmpool.backup.targets.target import BackupTarget
from vmpool.cli.backup.pool_backups import select_current_in_pool
from vmpool.cli.backup.store_access import read_store, with_pins_of
from vmpool.client.api import StringMap, api, task_api
from vmpool.client.confirmation import confirm
from vmpool.client.disks import disk_vbds
from vmpool.client.errors import (
    ApiError,
    ClientError,
    Interrupted,
    NotFound,
    OperationError,
    interruptible,
)
from vmpool.client.lookup import find_by_uuid
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.tasks import run_task

_VERBS: Final = {
    RestoreEntry.REPLACED: "Replaced",
    RestoreEntry.ADDED: "Attached again",
    RestoreEntry.FIRMWARE: "Also replaced",
    RestoreEntry.SKIPPED: "Unchanged",
}


@dataclass(frozen=True, slots=True)
class InPlaceRestore:
    """One run of the command. `devices` and `sr` are as in VM_backup.restore_in_place."""

    client: PoolClient
    terminal: Terminal
    devices: list[str]
    sr: str
    is_confirmed: bool
    is_hard_shutdown: bool
    # The names of the disks that were selected by name, by the reference of their VDI.
    _named: dict[str, str] = field(default_factory=dict)

    def run(self, vm: str, source: BackupTarget | None, schedule: str, restore_point: str) -> None:
        """Restore the VM with this name or UUID from `source`, or else from a pool's schedule."""
        if source is None:
            self._from_pool(vm, schedule, restore_point)
            return
        view = read_store(source, vm)
        with source.read_lock():
            view = with_pins_of(self.client, view)
            self._from_store(source, select_backup(view, vm, restore_point, progress=self.terminal))

    def _from_pool(self, vm: str, schedule_name: str, restore_point: str) -> None:
        backups = api(self.client).VM_backup
        ref, point = select_current_in_pool(
            self.client, self.terminal, vm, schedule_name, restore_point
        )
        self._resolve_disks(target := find_by_uuid(self.client, "VM", backups.get_VM_uuid(ref)))
        preview = backups.preview_restore_in_place(ref, point, self.devices)
        label = f"Restoring {backups.get_name_label(ref)}"
        start = task_api(self.client, self.terminal, label).VM_backup.restore_in_place
        stage = partial(start, ref, point, self.devices, self.sr or NULL)
        self._run(target, point, preview, stage, source=backups.get_schedule(ref))

    def _from_store(self, source: BackupTarget, backup: Backup) -> None:
        tasks = api(self.client).task
        self._resolve_disks(find_by_uuid(self.client, "VM", backup.vm))
        target, preview = plan_in_place(self.client, backup, self.devices, self.sr)

        def stage() -> str:
            task = tasks.create(f"Restoring {backup.name}", "")
            try:
                restore = partial(stage_backup, self.client, self.terminal, devices=self.devices)
                restore = partial(
                    restore, task=tasks.get_uuid(task), source=source.name, sr=self.sr
                )
                with interruptible("nothing was restored"):
                    return source.with_local_backup(backup, restore)
            finally:
                self.client.disconnect()
                with suppress(ClientError):
                    tasks.destroy(task)

        self._run(target, backup.made, preview, stage, source=source.name)

    def _resolve_disks(self, vm: str) -> None:
        """Replace the names of disks in `devices` with their device numbers, if the VM exists."""
        if not vm or all(x.isdecimal() for x in self.devices):
            return
        vbds, name_of = disk_vbds(self.client, vm), api(self.client).VDI.get_name_label
        for index, text in enumerate(self.devices):
            if text.isdecimal():
                continue
            if len(named := [x for x in vbds if name_of(x["VDI"]) == text]) != 1:
                raise NotFound(f"the VM has {len(named)} disks named {text!r}: use a device number")
            self.devices[index], self._named[named[0]["VDI"]] = named[0]["userdevice"], text

    def _assert_named_disks(self, staging: str) -> None:
        """Refuse a restore in which a name's current device number has selected another disk."""
        vms = api(self.client).VM
        replaced = vms.get_staged_restore(staging)["replaces"].split(",")
        for name in (name for vdi, name in self._named.items() if vdi not in replaced):
            raise OperationError(
                f"nothing was restored, because the backup has the disk {name!r} under another device"
                " number, or not at all. Select the disk by its number in the backup, and discard "
                f"this transfer with `vmpool vm destroy {vms.get_uuid(staging)} --disks`"
            )

    def _run(
        self,
        vm: str,
        point: str,
        preview: list[StringMap],
        stage: Callable[[], str],
        *,
        source: str,
    ) -> None:
        """Confirm the restore, `stage` it unless an earlier run has, and complete it."""
        vms, seen = api(self.client).VM, set[str]()
        name = vms.get_name_label(vm)
        resume = f"{name} is unchanged. Repeat the command to complete the restore"
        if not (staging := self._find_staged(vm, point, source)):
            firmware = "" if self.devices else " Any TPM state and UEFI variables are restored too."
            confirm(
                f"This restores {name} to its backup of {point}. {_describe(preview)}{firmware} "
                f"The current state is kept as a snapshot. If {name} is running, it keeps running "
                "during the transfer, and is then shut down.",
                is_confirmed=self.is_confirmed,
            )
            seen = {x["id"] for x in preview}
            try:
                staging = stage()
            except Interrupted as error:
                raise Interrupted(f"{error}. {resume}") from None
        self._assert_named_disks(staging)
        current = vms.preview_complete_restore(staging)
        if unseen := [x for x in current if x["id"] not in {"", *seen}]:
            try:
                self._confirm_swap(vm, point, current, unseen if seen else [])
            except OperationError as error:
                discard = f"vmpool vm destroy {vms.get_uuid(staging)} --disks"
                text = f"{str(error).rstrip('.')}. {resume}, or discard it with `{discard}`"
                raise OperationError(text) from None
        snapshot = run_task(
            self.client,
            self.terminal,
            "VM.complete_restore",
            *(staging, [x["id"] for x in current], self.is_hard_shutdown),
            label=f"Swapping the disks of {name}",
        )
        self._report(vm, snapshot.value)

    def _find_staged(self, vm: str, point: str, source: str) -> str:
        """Return the VM's usable staging VM for this request, or ""."""
        wanted = point, ",".join(self.devices), request_id(source, self.sr)
        for ref in api(self.client).VM.get_staging_VMs(vm):
            with suppress(ApiError):
                staged = api(self.client).VM.get_staged_restore(ref)
                request = api(self.client).VM.get_other_config(ref).get(RESTORE_REQUEST)
                if (staged["restore_point"], staged["devices"], request) == wanted:
                    api(self.client).VM.preview_complete_restore(ref)
                    return ref
        return ""

    def _confirm_swap(
        self, vm: str, point: str, entries: list[StringMap], changed: list[StringMap]
    ) -> None:
        record = api(self.client).VM.get_record(vm)
        name, sentences = record["name_label"], [f"The backup of {point} is ready."]
        if any(x["kind"] == RestoreEntry.WRITES for x in changed):
            sentences.append(f"{name} has run since you confirmed, and may have written data.")
        sentences += [_describe(entries), "The current state is kept as a snapshot."]
        if record["power_state"] != "Halted":
            sentences.append(
                f"{name} will be {'powered off' if self.is_hard_shutdown else 'shut down'}."
            )
        confirm(" ".join(sentences), is_confirmed=self.is_confirmed)

    def _report(self, vm: str, snapshot: str) -> None:
        record, saved = (api(self.client).VM.get_record(x) for x in (vm, snapshot))
        self.terminal.print_json({"ref": vm, "uuid": record["uuid"], "snapshot": saved["uuid"]})
        self.terminal.print_text(record["uuid"])
        self.terminal.print_note(
            f"{record['name_label']} is restored. Start it with `vmpool vm start {record['uuid']}`. "
            f"To undo the restore, run `vmpool vm revert {saved['uuid']}`. Delete that snapshot "
            "when you no longer need it."
        )


def _describe(entries: Sequence[StringMap]) -> str:
    """Return one sentence for each kind of entry in a preview."""
    texts = {verb: [x["text"] for x in entries if x["kind"] == k] for k, verb in _VERBS.items()}
    return " ".join(f"{verb}: {', '.join(found)}." for verb, found in texts.items() if found)
