"""Changes the VM of a `vmpool_vm` in place. Only the attributes that the plan changes are set."""

from dataclasses import dataclass
from typing import Any, Final

from vmpool.client.changes import Changes
from vmpool.client.errors import ApiError, OperationError, undo_on_error
from vmpool.client.uninstallation import uninstalled_objects
from vmpool.provider.disks import GIB, Disk, add_disk, own_disks
from vmpool.provider.schema import UNKNOWN, State, changed, known, to_fields
from vmpool.provider.session import Session
from vmpool.provider.vm_creation import default_sr
from vmpool.provider.vm_state import (
    HA_PRIORITIES,
    HALTED,
    MIB,
    RUNNING,
    TEXT_FIELDS,
    current_boot,
    firmware_fields,
    guest_record,
    read_vm,
    vifs_of,
    wait_for_address,
)

# The call that makes a VM run, by its power state.
_STARTS: Final[dict[str, tuple[str, tuple[bool, ...]]]] = {
    "Halted": ("VM.start", (False, False)),
    "Suspended": ("VM.resume", (False, False)),
    "Paused": ("VM.unpause", ()),
}
# A host responds with the last one for a SATA or IDE disk.
_UNPLUG_REFUSALS: Final = ("DEVICE_DETACH_TIMEOUT", "VBD_NOT_UNPLUGGABLE", "OPERATION_NOT_ALLOWED")


def update_vm(session: Session, ref: str, state: State, plan: State) -> None:
    """Apply a plan to a VM, and record new disks and pending changes in `state`."""
    guest_record(session, ref)
    update, changes = _Update(session, ref, state, plan), changed(state, plan)
    goal = changes.get("power_state")
    fields = update.field_changes(changes)
    has_steps = bool(changes.keys() & {"power_state", "nics", "disks"})
    if has_steps:  # They need the new fields, and the size and the protection need their result.
        update.apply_fields(fields, changes)
        fields = update.new_changes()
    if goal == HALTED and update.power_state != "Halted":
        session.run("VM.shutdown", ref)
    elif goal == RUNNING and update.power_state != "Halted":
        update.start()
    with undo_on_error(update.restart):
        update.change_nics()
        update.change_disks()
        if changes.get("ha") == "restart":
            fields.add("VM.set_ha_restart_priority", ref, HA_PRIORITIES["restart"])
        if size := changes.keys() & {"memory_mib", "cpus"}:
            memory = plan["memory_mib"] * MIB if "memory_mib" in size else 0
            fields.add("VM.resize", ref, memory, changes.get("cpus", 0))
        update.apply_fields(fields, {} if has_steps else changes)
    update.restart()
    if goal == RUNNING:
        update.start()
    if plan["pending_changes"] is UNKNOWN:
        update.finish_pending_changes()
    if plan["addresses"] is UNKNOWN and update.power_state == "Running":
        wait_for_address(session, ref, plan["wait_for_address_s"])


@dataclass(slots=True)
class _Update:
    """The steps of an update. `was_stopped` is true if one of them has shut the VM down."""

    session: Session
    vm: str
    state: State
    plan: State
    was_stopped: bool = False

    @property
    def power_state(self) -> str:
        return str(self.session.call("VM.get_power_state", self.vm))

    def start(self) -> None:
        if start := _STARTS.get(self.power_state):
            self.session.run(start[0], self.vm, *start[1])

    def restart(self) -> None:
        if self.was_stopped:
            self.start()

    def new_changes(self) -> Changes:
        """Return an empty request. A VM that is planned to be halted need not be able to start."""
        return Changes(force=self.plan["power_state"] == HALTED)

    def field_changes(self, changes: State) -> Changes:
        """Return the request for the changed names, tags, settings and firmware."""
        request, vm, state = self.new_changes(), self.vm, self.state
        if changes.get("ha") in {"off", "best-effort"}:  # Protection would forbid some changes.
            request.add("VM.set_ha_restart_priority", vm, HA_PRIORITIES[changes["ha"]])
        names = TEXT_FIELDS | {"tags": "tags"}
        for field, value in to_fields(changes, names).items():
            if field in (before := to_fields(state, names)):
                request.expect("VM", vm, field, before[field])
            request.add(f"VM.set_{field}", vm, value)
        for key, value in changed(state["settings"], self.plan["settings"]).items():
            request.add("VM.add_to_other_config", vm, key, value)
        for key in sorted(state["settings"].keys() - self.plan["settings"]):
            request.add("VM.remove_from_other_config", vm, key)
        if "firmware" in changes:
            no_entries: State = {"HVM_boot_params": {}, "platform": {}}
            for field, entries in firmware_fields(no_entries, changes["firmware"]).items():
                for key, value in entries.items():
                    request.set_key("VM", vm, f"{field}:{key}", value)
        return request

    def apply_fields(self, request: Changes, changes: State) -> None:
        """Send a request, and record the settings and the firmware that `changes` has."""
        record = self.session.call("VM.get_record", self.vm)
        self.session.apply(request)
        self.state["settings"] = self.plan["settings"]
        if "firmware" in changes and record["power_state"] != "Halted":
            self._defer("firmware", current_boot(self.session, record))

    def change_nics(self) -> None:
        session, planned, vifs = self.session, self.plan["nics"], vifs_of(self.session, self.vm)
        for device in sorted((self.state["nics"].keys() - planned) & vifs.keys()):
            self._run(f"nic {device}", _UNPLUG_REFUSALS, "VIF.uninstall", vifs[device]["ref"])
        for device, nic in changed(self.state["nics"], planned).items():
            network, mac = session.ref("network", nic["network"]), known(nic["mac"], "")
            if (vif := vifs.get(device)) is None:
                record = {"VM": self.vm, "network": network, "device": device, "MAC": mac}
                request = self.new_changes()
                request.add("VIF.create", record)
                session.apply(request)
                self._plug("VIF", vifs_of(session, self.vm)[device]["ref"], f"nic {device}")
                continue
            request = self.new_changes()
            request.add("VIF.reconfigure", vif["ref"], network, mac or vif["MAC"])
            self._run(f"nic {device}", _UNPLUG_REFUSALS, *request.call)

    def change_disks(self) -> None:
        """Add and grow disks, and delete others only if that has succeeded."""
        session, planned = self.session, self.plan["disks"]
        disks = own_disks(session, self.vm, self.state)
        for device, disk in changed(self.state["disks"], planned).items():
            if device not in disks:
                sr = next((x.vdi["SR"] for x in disks.values()), "") or default_sr(session)
                sr = session.ref("SR", disk["sr"]) if known(disk["sr"]) else sr
                size, force = disk["size_gib"], self.new_changes().force
                vbd = add_disk(session, self.vm, device=device, size_gib=size, sr=sr, force=force)
                self.state["vbd_ids"] |= {device: session.call("VBD.get_uuid", vbd)}
                self._plug("VBD", vbd, f"disk {device}")
            elif disk["size_gib"] > disks[device].size_gib:
                self._grow_disk(device, disks[device], disk["size_gib"])
        for device in sorted((self.state["disks"].keys() - planned) & disks.keys()):
            self._remove_disk(device, disks[device])
            self.state["disks"] = {k: x for k, x in self.state["disks"].items() if k != device}

    def _remove_disk(self, device: str, disk: Disk) -> None:
        """Delete a disk, or only detach it if another VM has it too."""
        is_deletable = disk.vbd["VDI"] in uninstalled_objects(self.session, self.vm)[self.vm]
        self._unplug("VBD", disk.ref, f"disk {device}")
        # The VBD remains until the disk is gone, so that a failed deletion is planned again.
        if is_deletable:
            self.session.run("VDI.destroy", disk.vbd["VDI"])
        if disk.ref in self.session.call("VM.get_VBDs", self.vm):
            self.session.run("VBD.destroy", disk.ref)

    def _plug(self, kind: str, ref: str, name: str) -> None:
        if self.power_state == "Running":
            self._defer(name, "not plugged")  # This ends once the device is attached.
            try:
                self.session.run(f"{kind}.plug", ref)
            except ApiError as error:
                if error.code != "VM_PCI_BUS_FULL":
                    raise
        elif self.power_state != "Halted":
            self._defer(name, "not plugged")

    def _unplug(self, kind: str, ref: str, name: str) -> None:
        if self.session.call(f"{kind}.get_currently_attached", ref):
            self._run_or_stop(name, _UNPLUG_REFUSALS, f"{kind}.unplug", ref)

    def _grow_disk(self, device: str, disk: Disk, size_gib: int) -> None:
        call = ("VDI.resize", disk.vbd["VDI"], size_gib * GIB)
        self._run(f"disk {device}", ("VDI_IN_USE",), *call)  # as for a raw disk

    def _run(self, name: str, refusals: tuple[str, ...], *call: Any) -> None:
        if not self._run_or_stop(name, refusals, *call):
            self.session.run(*call)

    def _run_or_stop(self, name: str, refusals: tuple[str, ...], *call: Any) -> bool:
        """Change the device `name`. After one of the `refusals`, stop the VM and return False."""
        try:
            self.session.run(*call)
        except ApiError as error:
            if error.code not in refusals:
                raise
            record = self.session.call("VM.get_record", self.vm)
            if record["power_state"] != "Running" or record["current_operations"]:
                raise
            if not self.plan["allow_reboot"]:
                raise OperationError(
                    f"{error.code}: the {name} of {self.plan['name']} cannot be changed while the "
                    "guest uses it: set allow_reboot, or stop the VM, and apply again"
                ) from error
            self.session.run("VM.clean_shutdown", self.vm)
            self.was_stopped = True
            return False
        return True

    def _defer(self, name: str, value: str) -> None:
        self.state["pending_changes"] = self.state["pending_changes"] | {name: value}

    def finish_pending_changes(self) -> None:
        """Reboot the VM if it has pending changes and may be rebooted, and warn of the rest."""
        pending = read_vm(self.session, self.vm, self.state)["pending_changes"]
        if pending and self.plan["allow_reboot"] and self.power_state == "Running":
            self.session.run("VM.clean_reboot", self.vm)
            self.state["pending_changes"] = {}
            pending = self.session.call("VM.get_pending_changes", self.vm)
        if pending:
            self.session.warnings.append(
                f"These changes of {self.plan['name']} are pending until it boots on a host with "
                f"room for them: {', '.join(pending)}. Run `vmpool vm reboot {self.plan['id']}`, "
                "or set allow_reboot."
            )
