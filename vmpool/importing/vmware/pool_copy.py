"""The VM in the pool that receives the passes.

Only the state file selects that VM. Only the pool's state permits a write to it: the VM must have
the import's block, and must never have run. A lost or outdated state file thus endangers no VM.
"""

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from pool_master.core.schema.default_records import OWNED_BOOT_VBD
from pool_master.shell.transfers.import_choices import ImportChoices
from pool_master.shell.transfers.ovf import CORES_PER_SOCKET, OvfVm
from pool_master.shell.transfers.ovf_installation import installation_request
from shared.xenapi.start_blocks import ImportBlock, find_conversion_block, with_conversion_block
from shared.xenapi.virtual_hardware import HARDWARE_VERSION
from shared.xenapi.vm_keys import NIC_NAMES, VMWARE_SOURCE
from vmpool.client.disks import (
    create_disk,
    destroy_with_disks,
    disk_vbds,
    disks_of,
    ensure_destroyed,
    existing_vms,
    restore_tpm,
    snapshots_of,
)
from vmpool.client.errors import ApiError, OperationError, ignore_deleted
from vmpool.client.installation import Installation
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Progress
from vmpool.client.tables import Records, read_tables
from vmpool.client.tasks import run_task
from vmpool.importing.vms import import_vms
from vmpool.importing.vmware.hardware import Disk
from vmpool.importing.vmware.plan import ImportState, StateFile, TrackedDisk

_VM_FIELDS: Final = (
    "uuid",
    "name_label",
    "other_config",
    "blocked_operations",
    "power_state",
    "is_a_template",
)
# The wait for the operations that a failed run has left on the VM and its disks.
IDLE_TIMEOUT_S: Final = 180.0
POLL_INTERVAL_S: Final = 0.2


def await_idle(client: PoolClient, vm: str) -> None:
    """Wait for the VM's operations, and cancel unfinished uploads, whose disks a revert leaks."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while True:
        disks = (client.call("VDI.get_record", x) for x in disks_of(client, vm))
        uploads = [task for x in disks if x["missing"] for task in x["current_operations"]]
        if not uploads and not client.call("VM.get_current_operations", vm):
            return
        if time.monotonic() > deadline:
            raise OperationError(
                f"{client.call('VM.get_name_label', vm)} is busy: see `vmpool task list`"
            )
        for task in uploads:
            with suppress(ApiError):
                client.call("task.cancel", task)
        time.sleep(POLL_INTERVAL_S)


class PoolIndex:
    """One reading of the pool's VMs, without snapshots, by their mark and their MAC addresses."""

    def __init__(self, client: PoolClient) -> None:
        tables = read_tables(client, {"vm": _VM_FIELDS, "vif": ("VM", "MAC")})
        self.vms = {ref: x for ref, x in tables["vm"].items() if not x["is_a_template"]}
        self._refs: dict[str, list[str]] = {}
        for ref, vm in self.vms.items():
            mark = vm["other_config"].get(VMWARE_SOURCE, "")
            # The mark of a clone names another VM, so the clone is not found by the instance UUID.
            self._refs.setdefault(mark.removesuffix(f"/{vm['uuid']}"), []).append(ref)
        for vif in tables["vif"].values():
            self._refs.setdefault(vif["MAC"].lower(), []).append(vif["VM"])

    def find(self, *keys: str) -> Records:
        """Return the VMs with one of these instance UUIDs, tokens or MAC addresses."""
        return {x: self.vms[x] for key in keys for x in self._refs.get(key, ()) if x in self.vms}


def new_token() -> str:
    """Return a value for `ImportState.token`."""
    return os.urandom(8).hex()


def is_held(vm: Mapping[str, Any], block: ImportBlock) -> bool:
    """Return whether a VM is halted, and this block prevents its start."""
    return vm["power_state"] == "Halted" and block.is_in(vm["blocked_operations"])


class PoolCopy:
    """The copy of the original with the instance UUID `uuid`. It need not exist yet."""

    def __init__(
        self, client: PoolClient, progress: Progress, states: StateFile, uuid: str
    ) -> None:
        self._client, self._call, self._progress = client, client.call, progress
        self._save, self._uuid = states.save, uuid
        self.state = states.vms.setdefault(uuid, ImportState(token=new_token()))
        self.is_known_blocked = False

    @property
    def _snapshot_name(self) -> str:
        return f"vmware-pass-{self.state.token}"

    def record(self) -> Mapping[str, Any] | None:
        """Return the VM's record, or None if it does not exist."""
        return existing_vms(self._client, filter(None, [self.state.vm])).get(self.state.vm)

    def has_run(self) -> bool:
        """Return whether the VM has ever been started."""
        metrics = self._call("VM.get_metrics", self.state.vm)
        return not str(self._call("VM_metrics.get_start_time", metrics)).startswith("1970")

    def is_writable(self) -> bool:
        """Return whether the VM is blocked and has never run. `is_known_blocked` keeps the result."""
        is_blocked = is_held(self._call("VM.get_record", self.state.vm), ImportBlock.COPY)
        self.is_known_blocked = is_blocked and not self.has_run()
        return self.is_known_blocked

    def assert_writable(self) -> None:
        """Raise an `OperationError` if the VM may be in use."""
        if not self.is_writable():
            raise OperationError(
                "its copy in the pool was unblocked or has run, and is not overwritten: to import it "
                "again, first run `vmpool vmware rollback`"
            )

    def set_blocks(self, vm: str, block: ImportBlock | None) -> None:
        """Replace the import's block on a VM. That of a conversion stays."""
        old = self._call("VM.get_blocked_operations", vm)
        new = ImportBlock.COPY.removed_from(old) | (block.entries if block else {})
        new = with_conversion_block(new, find_conversion_block(old.values()))
        self._call("VM.set_blocked_operations", vm, new)

    # --- the VM and its settings

    def prepare(self, description: OvfVm, choices: ImportChoices) -> None:
        """Create the VM if necessary, and give it the original's current settings and NICs."""
        if self.record() is None:
            self._create(description, choices)
        self.assert_writable()
        vm, request = self.state.vm, installation_request(description, choices, source="")
        await_idle(self._client, vm)
        old, new = self._call("VM.get_record", vm), request.record
        if (old["HVM_boot_params"].get("firmware") == "uefi") != description.has_uefi:
            raise OperationError(
                f"its firmware has changed: run `vmpool vm destroy {old['uuid']} --disks`, and copy it again"
            )
        # The pool has chosen a hardware version that all its hosts support.
        changed = {k: x for k, x in new["platform"].items() if k != HARDWARE_VERSION}
        kept = {k: x for k, x in old["platform"].items() if k != CORES_PER_SOCKET}
        keys = {VMWARE_SOURCE: self._mark(), NIC_NAMES: "", **new["other_config"]}
        counts = ["VCPUs_max", "VCPUs_at_startup"]
        settings = {
            # The disks have been reverted, so they are not partly converted.
            "blocked_operations": with_conversion_block(old["blocked_operations"], None),
            "other_config": old["other_config"] | keys,
            "platform": kept | {"secureboot": "false"} | changed,
            **{
                x: str(new[x])
                for x in (counts if description.vcpus > int(old["VCPUs_max"]) else counts[::-1])
            },
        }
        for field, value in settings.items():
            if str(old[field]) != str(value):
                self._call(f"VM.set_{field}", vm, value)
        if int(old["memory_static_max"]) != description.memory:
            self._call("VM.set_memory", vm, description.memory)
        if description.has_vtpm:
            restore_tpm(self._client, vm, "")
        self._set_nics(request.VIFs)

    def _create(self, description: OvfVm, choices: ImportChoices) -> None:
        """Create and block the VM. It gets disks and NICs only later, so it is harmless until then."""

        def mark(new: Installation) -> Installation:
            return replace(
                new, record={**new.record, "other_config": {VMWARE_SOURCE: self.state.token}}
            )

        if self.state.vm:  # Other users may have seen the token of the deleted copy.
            self.state.vm, self.state.token = "", new_token()
        self.state.snapshot, self.state.disks = "", []
        self._save()
        bare = replace(description, networks=(), macs=(), nic_slots=())
        vm, *_ = PoolIndex(self._client).find(self.state.token) or import_vms(
            self._client,
            self._progress,
            [bare],
            ImportChoices(sr=choices.sr),
            upload=lambda *_: None,
            adapt=mark,
        )
        self.set_blocks(vm, ImportBlock.COPY)
        self.state.vm = vm
        self._save()

    def _mark(self) -> str:
        return f"{self._uuid}/{self._call('VM.get_uuid', self.state.vm)}"

    def _set_nics(self, entries: Sequence[Mapping[str, str]]) -> None:
        wanted = {x["device"]: {**x, "disconnected": x["disconnected"] == "true"} for x in entries}
        for ref in self._call("VM.get_VIFs", self.state.vm):
            vif = self._call("VIF.get_record", ref)
            if (entry := wanted.get(vif["device"])) and entry.items() <= vif.items():
                del wanted[vif["device"]]
            else:
                self._call("VIF.destroy", ref)
        for entry in wanted.values():
            self._call("VIF.create", entry | {"VM": self.state.vm})

    # --- disks and snapshots

    def disks(self) -> dict[int, dict[str, Any]]:
        """Return the records of the VM's disks, each with its `ref`, by device number."""
        found, mark = self._disks_of(self.state.vm), self._mark()
        for vdi in found.values():
            if vdi["other_config"].get(VMWARE_SOURCE) != mark or len(vdi["VBDs"]) > 1:
                raise OperationError(
                    f"the disk {vdi['name_label']} was added to its copy, or is also attached to "
                    "another VM: detach it there until the cutover"
                )
        return found

    def _disks_of(self, vm: str) -> dict[int, dict[str, Any]]:
        refs = {
            int(x["userdevice"]): x["VDI"] for x in disk_vbds(self._client, vm) if x["VDI"] != NULL
        }
        return {n: {**self._call("VDI.get_record", x), "ref": x} for n, x in refs.items()}

    def bases(self) -> dict[int, dict[str, Any]]:
        """Return the disks of the last pass's snapshot to which the VM's disks can be reverted."""
        if not (vm := self.record()) or self.state.snapshot not in vm["snapshots"]:
            return {}
        disks, saved = self.disks(), self._disks_of(self.state.snapshot)
        if sum(not x["missing"] for x in saved.values()) != len(self.state.disks):
            return {}
        return {
            n: x for n, x in saved.items() if n in disks and x["snapshot_of"] == disks[n]["ref"]
        }

    def change_ids(self, disks: Sequence[Disk]) -> dict[int, str]:
        """Return the change ID of each of the original's disks that has a base in the pool."""
        bases, pairs = self.bases(), enumerate(zip(self.state.disks, disks, strict=False))
        return {
            n: old.change_id
            for n, (old, new) in pairs
            if n in bases and old.identity == new.identity and old.change_id
        }

    def content_ids(self) -> dict[int, str]:
        """Return the UUID of each base with which a host can compare the disk's content."""
        disks = self.disks()
        return {
            number: saved["uuid"]
            for number, saved in self.bases().items()
            if saved["parent"] == disks[number]["parent"] != NULL and not disks[number]["missing"]
        }

    def mark_dirty(self) -> None:
        """Record that the disks may differ from the last pass's snapshot."""
        self.state.is_dirty = True
        self._save()

    def revert(self) -> bool:
        """Return to the last pass, unless a host can check that it is intact. Return whether it did."""
        if self.record() is None:
            return False
        self.assert_writable()
        await_idle(self._client, self.state.vm)
        bases = self.bases()
        if not bases or (not self.state.is_dirty and self.content_ids().keys() == bases.keys()):
            return False
        for number, vdi in self.disks().items():
            if number not in bases:  # The revert would only detach it.
                ensure_destroyed(self._call, "VDI", vdi["ref"])
        # Unlike VDI.revert, this copies no data.
        run_task(
            self._client,
            self._progress,
            "VM.revert",
            self.state.snapshot,
            label="Reverting to the last pass",
        )
        self.state.is_dirty = False
        self._save()
        return True

    def provide_disks(self, disks: Sequence[Disk], sr: str) -> list[str]:
        """Return a VDI for each of the original's disks. Delete the VDIs that no longer fit."""
        self.assert_writable()
        vm, kept, tracked = self.state.vm, {}, self.change_ids(disks)
        for number, vdi in self.disks().items():
            fits = number < len(disks) and (int(vdi["virtual_size"]), vdi["SR"]) == (
                disks[number].size,
                sr,
            )
            if number in tracked or (fits and not vdi["missing"]):
                kept[number] = vdi["ref"]
            else:
                ensure_destroyed(self._call, "VDI", vdi["ref"])
        for vbd in self._call("VM.get_VBDs", vm):
            if (self._call("VBD.get_type", vbd), self._call("VBD.get_VDI", vbd)) == ("Disk", NULL):
                self._call("VBD.destroy", vbd)
        return [kept.get(n) or self._add_disk(n, x.size, sr) for n, x in enumerate(disks)]

    def _add_disk(self, number: int, size: int, sr: str) -> str:
        vm, keys = self.state.vm, {VMWARE_SOURCE: self._mark()}
        name = f"{self._call('VM.get_name_label', vm)} disk {number + 1}"
        for ref in self._call("VDI.get_by_name_label", name):  # A crash may have left an empty one.
            with ignore_deleted():  # The pool merges hidden images at any time.
                old = self._call("VDI.get_record", ref)
                is_unused = old["managed"] and not old["VBDs"] and old["parent"] == NULL
                if is_unused and old["other_config"] == keys:
                    ensure_destroyed(self._call, "VDI", ref)
        vdi = create_disk(self._client, name, size, sr=sr, other_config=keys)
        device = {"VM": vm, "VDI": vdi, "userdevice": str(number), "bootable": not number}
        self._call("VBD.create", OWNED_BOOT_VBD | device)
        return vdi

    def commit(self, disks: list[TrackedDisk]) -> None:
        """Snapshot the VM, and record that snapshot and its change IDs in one write."""
        self.assert_writable()
        call = ("VM.snapshot", self.state.vm, self._snapshot_name, (), True)
        snapshot = run_task(self._client, self._progress, *call, label="Saving the pass").value
        self.state.snapshot, self.state.disks, self.state.is_dirty = snapshot, disks, False
        self._save()

    def prune(self) -> None:
        """Delete the snapshots of all passes but the last."""
        own = (
            x["ref"]
            for x in snapshots_of(self._client, self.state.vm)
            if x["name_label"] == self._snapshot_name
        )
        destroy_with_disks(self._client, [x for x in own if x != self.state.snapshot])
