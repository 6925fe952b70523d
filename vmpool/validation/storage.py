"""The checks of SRs. One guest's disk passes through every step, and is verified after each."""

import json
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from pool_master.core.rules.storage.pull_crash import always_pulls
from shared.storage.sr_types import SrType
from shared.xenapi.validation import Area
from vmpool.backup.jobs.operations import back_up
from vmpool.backup.restore.vm import restore
from vmpool.backup.store.description import Backup
from vmpool.backup.store.directory import Store
from vmpool.backup.store.images import backing_image
from vmpool.backup.store.space import NoSpace
from vmpool.client.disks import destroy_with_disks, disks_of
from vmpool.client.errors import ApiError, ignore_deleted
from vmpool.client.pool_client import NULL
from vmpool.validation.checks import (
    CHECK_TIMEOUT_S,
    Check,
    CheckFailed,
    CheckSkipped,
    Context,
    Series,
    poll,
)
from vmpool.validation.guest import DISK_BYTES, RECORD_BYTES, Records
from vmpool.validation.plan import Place
from vmpool.validation.probe import RECORDS_PER_WRITE, Probe

WRITE: Final = "write"
SNAPSHOT: Final = "snapshot"
RESTART: Final = "restart"
FULL_BACKUP: Final = "full backup"
MERGE_TIMEOUT_S: Final = 300.0
# For a check with two merges, or two starts.
LONG_CHECK_TIMEOUT_S: Final = 1.5 * CHECK_TIMEOUT_S
CHAIN_DEPTH_MAX: Final = 30
# The `kind` of a storage operation in the event log that a running guest's QEMU performs.
_LIVE_MERGE: Final = "merge"


def write_series(places: Sequence[Place]) -> Series:
    """Return the checks in which guests on one host write to shared SRs, one after another."""

    def write(place: Place, context: Context) -> str:
        probe = Probe.create(context, place)
        probe.boot()
        probe.write()
        probe.destroy()
        return "a guest on this host has written and read its records"

    checks = (_check_at(x)(name=WRITE, action=partial(write, x)) for x in places)
    return Series(tuple(checks), (places[0].host,))


def sr_series(place: Place, sr_type: SrType) -> Series:
    """Return the full test of an SR, with a guest at `place`."""
    steps = _SrSteps(place, sr_type)
    check = partial(_check_at(place), subject=place.sr_name, needs=(WRITE,))
    merge_remedy = (
        f"Snapshots on this SR cannot be deleted properly. See `journalctl -k -g apparmor` and the "
        f"agent's service log on {place.host_name}, and docs/how-to/runbook/disk-chains.md."
    )
    long_check = partial(check, timeout_s=LONG_CHECK_TIMEOUT_S)
    deletion = (
        check(name="snapshot deletion", action=steps.delete_snapshot, needs=(SNAPSHOT,))
        if sr_type.has_linked_disks
        else long_check(name="merge", action=steps.merge, needs=(SNAPSHOT,), remedy=merge_remedy)
    )
    checks = (
        check(name=WRITE, action=steps.write, needs=()),
        check(name=SNAPSHOT, action=steps.snapshot),
        check(name=RESTART, action=steps.restart),
        deletion,
        long_check(name="clone", action=steps.clone),
        check(name="resize", action=steps.resize),
        check(name=FULL_BACKUP, action=steps.full_backup),
        check(name="incremental backup", action=steps.incremental_backup, needs=(FULL_BACKUP,)),
        check(name="restore", action=steps.restore, needs=(FULL_BACKUP,)),
    )
    return Series(checks, (place.host,))


def _check_at(place: Place) -> partial[Check]:
    remedy = (
        f"Check that {place.host_name} can write to {place.sr_name} (mount options, permissions, "
        "free space), and see the service log of its agent."
    )
    subject = f"{place.sr_name} on {place.host_name}"
    return partial(Check, area=Area.STORAGE, subject=subject, remedy=remedy)


class _SrSteps:
    _probe: Probe
    _first_snapshot: str
    _store: Store
    # The latest backup, and the records that the disk had at that time.
    _backup: Backup
    _backed_up: dict[int, Records]

    def __init__(self, place: Place, sr_type: SrType) -> None:
        self._place, self._type = place, sr_type

    def write(self, context: Context) -> str:
        self._probe = Probe.create(context, self._place)
        self._probe.boot()
        self._probe.write()
        return f"a guest on {self._place.host_name} has written and read its records"

    def snapshot(self, context: Context) -> str:
        self._first_snapshot = self._take_snapshot(context)
        return "the guest has continued to write after a snapshot of the running VM"

    def restart(self, context: Context) -> str:
        self._ensure_running(context)
        self._probe.stop()
        self._probe.boot()
        return "the records have survived a stop and a start"

    def merge(self, context: Context) -> str:
        self._ensure_running(context)
        second = self._take_snapshot(context)
        # The first deletion causes a commit into a backing image, for which a confined QEMU needs
        # additional rights. The second one causes a pull into the active image.
        call, before = context.client.call, self._probe.console.status()
        settings = call("pool.get_other_config", *call("pool.get_all"))
        self._merge_after_deleting(context, self._first_snapshot)
        if always_pulls(call("host.get_software_version", self._place.host), settings):
            self._merge_after_deleting(context, second)
        else:
            destroy_with_disks(context.client, [second])
        self._probe.verify_uninterrupted(before)
        return "two snapshots were deleted, and images were merged under the running guest"

    def delete_snapshot(self, context: Context) -> str:
        self._ensure_running(context)
        before = self._probe.console.status()
        destroy_with_disks(context.client, [self._first_snapshot])
        self._probe.verify_uninterrupted(before)
        return "a snapshot was deleted under the running guest"

    def clone(self, context: Context) -> str:
        self._ensure_running(context)
        self._probe.stop()
        clone = self._probe.copy_in(context.tasks.VM.clone(self._probe.vm, "validation clone"))
        clone.boot()
        clone.write()
        clone.destroy()
        self._probe.boot()
        return "a clone has the same records, and its writes do not change the original"

    def resize(self, context: Context) -> str:
        self._ensure_running(context)
        size = 2 * DISK_BYTES
        if not self._type.has_overlays:
            self._probe.stop()  # Only a qcow2 image can grow while it is in use.
        context.tasks.VDI.resize(self._disk(context), size)
        self._ensure_running(context)
        self._probe.console.wait_until(lambda x: x.disks.get(0, 0) >= size, "found the new size")
        self._probe.write(size - RECORDS_PER_WRITE * RECORD_BYTES)
        return "the guest has written to the end of its enlarged disk"

    def full_backup(self, context: Context) -> str:
        self._ensure_running(context)
        directory = Path(tempfile.mkdtemp(prefix="backups-"))
        context.defer(lambda _client: shutil.rmtree(directory))
        self._store = Store(directory)
        self._store.initialize()
        self._back_up(context)
        return "the running VM was backed up to a temporary store"

    def incremental_backup(self, context: Context) -> str:
        self._back_up(context)
        (disk,) = self._backup.disks
        if backing_image(self._store.path(self._backup) / disk.file) is not None:
            return "only the changes were backed up"
        raise CheckFailed("the whole disk was backed up again, instead of its changes")

    def restore(self, context: Context) -> str:
        if context.api.VM.get_power_state(self._probe.vm) != "Halted":
            self._probe.stop()
        vm = restore(
            context.client,
            context.progress,
            self._store,
            self._backup,
            name="validation restored",
            sr=self._place.sr,
            job=self._place.owner(context.job),
        )
        restored = self._probe.copy_in(vm)
        restored.written = self._backed_up
        restored.boot()
        return "the restored VM has booted, and has all records of the latest backup"

    def _ensure_running(self, context: Context) -> None:
        """Boot the guest if an earlier step has left it halted."""
        if context.api.VM.get_power_state(self._probe.vm) == "Halted":
            self._probe.boot()

    def _disk(self, context: Context) -> str:
        return disks_of(context.client, self._probe.vm)[0]

    @contextmanager
    def _capturing(self) -> Iterator[None]:
        """Let the block take a snapshot, and then let the guest verify its records and write."""
        before = self._probe.console.status()
        yield
        self._probe.verify_uninterrupted(before)

    def _take_snapshot(self, context: Context) -> str:
        with self._capturing():
            return context.tasks.VM.snapshot(self._probe.vm, "validation snapshot")

    def _back_up(self, context: Context) -> None:
        client, vm = context.client, self._probe.vm
        try:
            with self._capturing():
                self._backup = back_up(client, context.progress, vm, self._store)
                self._backed_up = dict(self._probe.written)
        except NoSpace as error:
            remedy = f"Free some space in {self._store.directory.parent} on the leader's machine."
            raise CheckSkipped(str(error), remedy) from error

    def _merge_after_deleting(self, context: Context, snapshot: str) -> None:
        """Delete a snapshot, and wait until a live merge has removed its image from the chain.

        The pool retries a failed merge within a second, so the merges are found in the event log.

        Raises:
            ApiError: The error of the first merge that has failed.
            CheckFailed: No merge has finished within MERGE_TIMEOUT_S.
        """
        disk, earlier = self._disk(context), _live_merges(context, self._probe.vm)
        depth = _chain_depth(context, disk)
        destroy_with_disks(context.client, [snapshot])

        def has_merged() -> bool:
            is_shorter = _chain_depth(context, disk) < depth
            tasks = [x for x in _live_merges(context, self._probe.vm) if x not in earlier]
            records = [context.api.task.get_record(task) for task in tasks]
            for record in records:
                if record["status"] == "failure":
                    raise ApiError(record["error_info"])
            return is_shorter and any(record["status"] == "success" for record in records)

        if not poll(has_merged, MERGE_TIMEOUT_S):
            raise CheckFailed(
                f"no live merge has finished within {MERGE_TIMEOUT_S:.0f} s after the deletion of "
                "a snapshot"
            )


def _live_merges(context: Context, vm: str) -> list[str]:
    """Return the tasks of all live merges that the pool has started for a VM."""
    entries = context.api.event.get_log({"ref": vm, "type": "StorageOperationAccepted"})
    operations = (json.loads(entry["detail"]) for entry in entries)
    return [each["task"] for each in operations if each["kind"] == _LIVE_MERGE]


def _chain_depth(context: Context, vdi: str) -> int:
    """Return the number of images in a disk's chain, or CHAIN_DEPTH_MAX if it is just changing."""
    with ignore_deleted():
        for depth in range(1, CHAIN_DEPTH_MAX):
            if (vdi := context.api.VDI.get_parent(vdi)) == NULL:
                return depth
    return CHAIN_DEPTH_MAX
