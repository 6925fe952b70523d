"""Changes the VM of a `vmpool_vm` in place. Only the attributes that the plan changes are set.

Changes are collected in one request. It is sent early only before a step that a host must execute,
such as an unplug or a new disk. Each such step is one request too.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from vmpool.client.changes import Changes
from vmpool.client.errors import ApiError, OperationError, undo_on_error
from vmpool.client.pool_client import NULL
from vmpool.client.uninstallation import uninstalled_objects, wait_for_deletion
from vmpool.provider.disks import GIB, Disk, add_disk, own_disks
from vmpool.provider.power import STARTS, shut_down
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

# A host responds with the last one for a SATA or IDE disk.
_UNPLUG_REFUSALS: Final = ("DEVICE_DETACH_TIMEOUT", "VBD_NOT_UNPLUGGABLE", "OPERATION_NOT_ALLOWED")
# This pending change ends once the device is attached, or the VM is halted.
_NOT_PLUGGED: Final = "not plugged"


def update_vm(session: Session, ref: str, state: State, plan: State) -> None:
    """Apply a plan to a VM, and record new disks and pending changes in `state`."""
    guest_record(session, ref)
    update, changes = _Update(session, ref, state, plan), changed(state, plan)
    goal = changes.get("power_state")
    update.change_fields(changes)
    if goal == HALTED and update.power_state != "Halted":
        update.send()
        shut_down(session, ref)
    elif goal == RUNNING and update.power_state != "Halted":
        update.send()
        update.start()
    with undo_on_error(update.restart):
        update.change_nics()
        update.change_disks()
        # The protection and the size depend on the devices, so they follow them.
        if changes.get("ha") == "restart":
            update.request.add("VM.set_ha_restart_priority", ref, HA_PRIORITIES["restart"])
        if size := changes.keys() & {"memory_mib", "cpus"}:
            memory = plan["memory_mib"] * MIB if "memory_mib" in size else 0
            update.request.add("VM.resize", ref, memory, changes.get("cpus", 0))
        update.send()
    update.restart()
    if goal == RUNNING:
        update.start()
    if plan["pending_changes"] is UNKNOWN:
        update.finish_pending_changes()
    if plan["addresses"] is UNKNOWN and update.power_state == "Running":
        wait_for_address(session, ref, plan["wait_for_address_s"])


@dataclass(slots=True)
class _Update:
    """The steps of an update.

    Attributes:
        was_stopped: whether a step has shut the VM down.
        request: the changes that have not been sent yet.
        follow_ups: the actions that follow the success of that request.
    """

    session: Session
    vm: str
    state: State
    plan: State
    was_stopped: bool = False
    request: Changes = field(init=False)
    follow_ups: list[Callable[[], None]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.request = self.new_changes()

    @property
    def power_state(self) -> str:
        return str(self.session.call("VM.get_power_state", self.vm))

    def start(self) -> None:
        if start := STARTS.get(self.power_state):
            self.session.run(start[0], self.vm, *start[1])

    def restart(self) -> None:
        if self.was_stopped:
            self.start()

    def new_changes(self) -> Changes:
        """Return an empty request. A VM that is planned to be halted need not be able to start."""
        return Changes(force=self.plan["power_state"] == HALTED)

    def send(self) -> None:
        """Send the collected changes, if there are any."""
        request, follow_ups = self.request, self.follow_ups
        self.request, self.follow_ups = self.new_changes(), []
        try:
            self.session.apply(request)
        except ApiError as error:
            if error.code != "VM_PCI_BUS_FULL":  # All changes are made, but a new NIC has no slot.
                raise
        for follow_up in follow_ups:
            follow_up()

    def change_fields(self, changes: State) -> None:
        """Collect the changed names, tags, settings and firmware."""
        request, vm, state = self.request, self.vm, self.state
        if changes.get("ha") in {"off", "best-effort"}:  # Protection would forbid some changes.
            request.add("VM.set_ha_restart_priority", vm, HA_PRIORITIES[changes["ha"]])
        names = TEXT_FIELDS | {"tags": "tags"}
        for name, value in to_fields(changes, names).items():
            if name in (before := to_fields(state, names)):
                request.expect("VM", vm, name, before[name])
            request.add(f"VM.set_{name}", vm, value)
        for key, value in changed(state["settings"], self.plan["settings"]).items():
            request.add("VM.add_to_other_config", vm, key, value)
        for key in sorted(state["settings"].keys() - self.plan["settings"]):
            request.add("VM.remove_from_other_config", vm, key)
        if "firmware" in changes:
            no_entries: State = {"HVM_boot_params": {}, "platform": {}}
            for name, entries in firmware_fields(no_entries, changes["firmware"]).items():
                for key, value in entries.items():
                    request.set_key("VM", vm, f"{name}:{key}", value)
        self.follow_ups.append(lambda: state.update(settings=self.plan["settings"]))
        if "firmware" in changes and self.power_state != "Halted":
            boot = current_boot(self.session, self.session.call("VM.get_record", vm))
            self.follow_ups.append(partial(self._defer, "firmware", boot))
            if changes.keys() & {"nics", "disks"}:  # A failed plug would hide that it is pending.
                self.send()

    def change_nics(self) -> None:
        session, planned, vifs = self.session, self.plan["nics"], vifs_of(self.session, self.vm)
        for device in sorted((self.state["nics"].keys() - planned) & vifs.keys()):
            self._change_device(f"nic {device}", "VIF.uninstall", vifs[device]["ref"])
        for device, nic in changed(self.state["nics"], planned).items():
            network, mac = session.ref("network", nic["network"]), known(nic["mac"], "")
            groups = known(nic["security_groups"])
            if not (vif := vifs.get(device)):
                record = {"VM": self.vm, "network": network, "device": device, "MAC": mac}
                self._add_nic(record | {"security_groups": groups or []})
                continue
            # It must have the groups before it enters another network.
            if groups and {*groups} != {*vif["security_groups"]}:
                session.run("VIF.set_security_groups", vif["ref"], groups)
            if (network, (mac or vif["MAC"]).lower()) != (vif["network"], vif["MAC"].lower()):
                call = ("VIF.reconfigure", vif["ref"], network, mac or vif["MAC"])
                self._change_device(f"nic {device}", *call)
            # A move can give it the new network's default groups.
            is_moved = groups is not None and network != vif["network"] and "security_groups" in vif
            if is_moved or (groups == [] and vif.get("security_groups")):
                self.request.add("VIF.set_security_groups", vif["ref"], groups)

    def _add_nic(self, record: State) -> None:
        vif = self.request.add("VIF.create", record)
        self.request.expect("VM", self.vm, "power_state", power_state := self.power_state)
        if power_state != "Halted":
            self.follow_ups.append(partial(self._defer, f"nic {record['device']}", _NOT_PLUGGED))
        if power_state == "Running":
            self.request.add("VIF.plug", vif)
            self.send()

    def change_disks(self) -> None:
        """Add and grow disks, and delete others only if that has succeeded."""
        session, planned = self.session, self.plan["disks"]
        disks = own_disks(session, self.vm, self.state)
        for device, disk in changed(self.state["disks"], planned).items():
            if device not in disks:
                sr = next((x.vdi["SR"] for x in disks.values()), "") or default_sr(session)
                sr = session.ref("SR", disk["sr"]) if known(disk["sr"]) else sr
                self.send()
                size, force = disk["size_gib"], self.request.force
                vbd = add_disk(session, self.vm, device=device, size_gib=size, sr=sr, force=force)
                self.state["vbd_ids"] |= {device: session.call("VBD.get_uuid", vbd)}
                if self.power_state != "Halted":
                    self._defer(f"disk {device}", _NOT_PLUGGED)
            elif disk["size_gib"] > disks[device].size_gib:
                self._grow_disk(device, disks[device], disk["size_gib"])
        for device in sorted((self.state["disks"].keys() - planned) & disks.keys()):
            self._remove_disk(device, disks[device])

    def _remove_disk(self, device: str, disk: Disk) -> None:
        """Delete a disk, or only detach it if another VM has it too."""
        session, vdi = self.session, disk.vbd["VDI"]
        is_deletable = vdi in uninstalled_objects(session, self.vm)[self.vm]

        def finish() -> None:
            self.state["disks"] = {k: x for k, x in self.state["disks"].items() if k != device}
            if is_deletable:
                wait_for_deletion(session, session.progress, vdi)

        call = ("VBD.uninstall", disk.ref, vdi if is_deletable else NULL)
        self._change_device(f"disk {device}", *call)
        self.follow_ups.append(finish)

    def _change_device(self, name: str, method: str, ref: str, *parameters: Any) -> None:
        """Collect a change of a VBD or VIF, or make it now if the guest must release the device."""
        if self.session.call(f"{method.partition('.')[0]}.get_currently_attached", ref):
            alone = self.new_changes()
            alone.add(method, ref, *parameters)
            if self._run_or_stop(name, _UNPLUG_REFUSALS, *alone.call):
                return
        self.request.add(method, ref, *parameters)

    def _grow_disk(self, device: str, disk: Disk, size_gib: int) -> None:
        call = ("VDI.resize", disk.vbd["VDI"], size_gib * GIB)
        if not self._run_or_stop(f"disk {device}", ("VDI_IN_USE",), *call):  # as for a raw disk
            self.session.run(*call)

    def _run_or_stop(self, name: str, refusals: tuple[str, ...], *call: Any) -> bool:
        """Change the device `name`. After one of the `refusals`, stop the VM and return False."""
        self.send()  # The refusal of another change must not stop the VM.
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
