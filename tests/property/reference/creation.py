"""Model of the calls that create, copy, change and destroy VMs.

See docs/api/VM.md.
"""

from dataclasses import replace
from typing import Any

from tests.property.reference.rules import (
    HALTED,
    NULL,
    RUNNING,
    Foreseen,
    Rules,
    Vbd,
    Vif,
    Vm,
    nothing,
    refused,
)


class Making(Rules):
    """What becomes of VMs, beside their power."""

    def vm_create(self, record: dict[str, Any]) -> Foreseen:
        def effect(ref: Any) -> None:
            names = ("static_min", "dynamic_min", "dynamic_max", "static_max")
            low, least, most, high = (int(record[f"memory_{name}"]) for name in names)
            self.vms[ref] = Vm(
                is_template=record["is_a_template"],
                memory=(low, least, most, high),
                overhead=int(self.record("VM", ref)["memory_overhead"]),
                vcpus_max=int(record["VCPUs_max"]),
                vcpus=int(record["VCPUs_at_startup"]),
                is_immobile=record["platform"].get("nomigrate") == "true",
                disks_to_make=record["other_config"].get("disks", "").count("<disk "),
            )

        return Foreseen(effect=effect)

    def vm_destroy(self, ref: str) -> Foreseen:
        """The disks stay."""
        if error := self.operation_error(ref, "destroy"):
            return refused(*error)

        def effect(_answer: Any) -> None:
            del self.vms[ref]
            self.vbds = {name: vbd for name, vbd in self.vbds.items() if vbd.vm != ref}
            self.vifs = {name: vif for name, vif in self.vifs.items() if vif.vm != ref}

        return Foreseen(effect=effect)

    def copied(self, ref: str, operation: str, **changes: Any) -> Foreseen:
        """Clone, copy and snapshot: a VM of its own, with copies of the disks, and drives with the same media."""
        if error := self.operation_error(ref, operation):
            return refused(*error)
        source = self.vms[ref]
        disks = [vbd for vbd in self.vbds_of(ref) if not vbd.is_drive]
        # How much another VM's hold on a disk stands in the way depends on the storage.
        taken = [vbd.vdi for vbd in disks if self.holders(vbd.vdi, but=ref)]

        def effect(new: Any) -> None:
            values = {**vars(source), "power_state": HALTED, "host": NULL, "blocked": {}, **changes}
            self.vms[new] = replace(Vm(**values), overcommit=0, lost_disks=())
            self.learn_devices(new)
            numbers = [(x.number, x.is_drive, x.unpluggable) for x in self.vbds_of(new)]
            wanted = [(x.number, x.is_drive, x.unpluggable) for x in self.vbds_of(ref)]
            assert sorted(numbers) == sorted(wanted), "the new VM has other disks"
            assert len(self.vifs_of(new)) == len(self.vifs_of(ref)), "the new VM has other VIFs"
            self.can_write(new)

        return Foreseen(refusals=[("VDI_IN_USE", vdi) for vdi in taken], effect=effect)

    def can_write(self, vm: str) -> None:
        """A snapshot's disks are kept as they are; those of a VM that is made of it are its own."""
        for vbd in self.vbds_of(vm):
            is_kept = bool(vbd.vdi) and self.vdis[vbd.vdi].read_only
            assert not (vbd.writes and is_kept) or self.vms[vm].snapshot_of

    def learn_devices(self, vm: str) -> None:
        """Take over which disks and interfaces a VM has: their references cannot be foreseen."""
        record = self.record("VM", vm)
        for ref in record["VBDs"]:
            vbd = self.record("VBD", ref)
            self.vbds[ref] = Vbd(
                vm=vm,
                vdi="" if vbd["empty"] else vbd["VDI"],
                number=int(vbd["userdevice"]),
                is_drive=vbd["type"] == "CD",
                writes=vbd["mode"] == "RW",
                unpluggable=vbd["unpluggable"],
            )
            if not vbd["empty"] and vbd["VDI"] not in self.vdis:
                self.learn_disk(vbd["VDI"])
        for ref in record["VIFs"]:
            vif = self.record("VIF", ref)
            self.vifs[ref] = Vif(vm=vm, network=vif["network"], number=int(vif["device"]))

    def vm_clone(self, ref: str, _name: str) -> Foreseen:
        return self.copied(ref, "clone", snapshot_of="")

    def vm_copy(self, ref: str, _name: str, _sr: str) -> Foreseen:
        return self.copied(ref, "copy", snapshot_of="")

    def vm_snapshot(self, ref: str, _name: str, _ignored: list[str]) -> Foreseen:
        foreseen = self.copied(ref, "snapshot", snapshot_of=ref, is_template=True)
        is_used = any(vbd.attached and not vbd.is_drive for vbd in self.vbds_of(ref))
        is_live = is_used and self.vms[ref].host != NULL
        if is_live and foreseen.effect is not None and not self.copies_live:
            return refused("OPERATION_NOT_ALLOWED")
        return foreseen

    def vm_revert(self, ref: str) -> Foreseen:
        """The VM is again what it was, and Halted."""
        if error := self.operation_error(ref, "revert"):
            return refused(*error)
        vm = self.vms[ref].snapshot_of
        if vm not in self.vms:
            # Its VM is gone: a snapshot outlives what it was made of.
            return Foreseen(refusals=[("VM_REVERT_FAILED",), ("HANDLE_INVALID", "VM", NULL)])
        if self.vms[vm].is_template:
            return refused("VM_IS_TEMPLATE", vm, "reverting")
        own, saved = ({x.number for x in self.vbds_of(y) if not x.is_drive} for y in (vm, ref))
        if not (own - saved).isdisjoint(self.vms[ref].lost_disks):
            return refused("OPERATION_NOT_ALLOWED")
        is_up = self.vms[vm].power_state != HALTED
        if is_up and (error := self.operation_error(vm, "hard_shutdown")):
            return refused(*error)
        taken = [x.vdi for x in self.vbds_of(vm) + self.vbds_of(ref) if self.holders(x.vdi)]
        # Disks that were added since the snapshot stay, because nothing takes their place.
        copies = [x.vdi for x in self.vbds_of(ref) if not x.is_drive]
        replaced = {self.record("VDI", copy)["snapshot_of"] for copy in copies}

        def effect(_answer: Any) -> None:
            if is_up:
                self.becomes(vm, HALTED)
            kept, now = self.vms[ref], self.vms[vm]
            now.memory, now.vcpus, now.vcpus_max = kept.memory, kept.vcpus, kept.vcpus_max
            now.is_immobile, now.params = kept.is_immobile, kept.params
            old = [x.vdi for x in self.vbds_of(vm) if x.vdi in replaced]
            self.vbds = {name: vbd for name, vbd in self.vbds.items() if vbd.vm != vm}
            self.vifs = {name: vif for name, vif in self.vifs.items() if vif.vm != vm}
            self.learn_devices(vm)
            self.can_write(vm)
            self.forget_disks(old)

        return Foreseen(refusals=[("VDI_IN_USE", vdi) for vdi in taken], effect=effect)

    def forget_disks(self, refs: list[str]) -> None:
        """Of what a revert took the place of, that has gone which no other VM names."""
        for ref in refs:
            if not any(vbd.vdi == ref for vbd in self.vbds.values()):
                self.vdis.pop(ref, None)

    def vm_provision(self, ref: str) -> Foreseen:
        if error := self.operation_error(ref, "provision"):
            return refused(*error)
        # The disk that a template describes is always device 0.
        if self.vms[ref].disks_to_make and any(vbd.number == 0 for vbd in self.vbds_of(ref)):
            return refused("DEVICE_ALREADY_EXISTS", "0")

        def effect(_answer: Any) -> None:
            vm = self.vms[ref]
            before = len(self.vbds_of(ref))
            self.learn_devices(ref)
            assert len(self.vbds_of(ref)) == before + vm.disks_to_make
            vm.is_template, vm.disks_to_make = False, 0

        return Foreseen(effect=effect)

    def vm_set_is_a_template(self, ref: str, value: bool) -> Foreseen:
        """No check at all for false."""
        error = self.operation_error(ref, "make_into_template") if value else ()
        if error and not self.vms[ref].is_template:
            return refused(*error)

        def effect(_answer: Any) -> None:
            self.vms[ref].is_template = value

        # What is one already: whether that is refused or done is left open.
        return Foreseen(refusals=[error] if error else [], effect=effect)

    # --- what a VM is made of

    def vm_set_VCPUs_max(self, ref: str, value: str) -> Foreseen:
        vm = self.vms[ref]
        if error := self.operation_error(ref, "changing_VCPUs"):
            return refused(*error)
        if int(value) < max(1, vm.vcpus):
            return refused("INVALID_VALUE")
        return Foreseen(effect=lambda _answer: setattr(vm, "vcpus_max", int(value)))

    def vm_set_VCPUs_at_startup(self, ref: str, value: str) -> Foreseen:
        vm = self.vms[ref]
        if not 1 <= int(value) <= vm.vcpus_max:
            return refused("INVALID_VALUE")
        return Foreseen(effect=lambda _answer: setattr(vm, "vcpus", int(value)))

    def vm_set_VCPUs_number_live(self, ref: str, value: str) -> Foreseen:
        vm = self.vms[ref]
        if error := self.operation_error(ref, "changing_VCPUs_live"):
            return refused(*error)
        if not 1 <= int(value) <= vm.vcpus_max:
            return refused("INVALID_VALUE")
        return Foreseen(effect=lambda _answer: setattr(vm, "vcpus", int(value)))

    def vm_set_memory_dynamic_range(self, ref: str, least: str, most: str) -> Foreseen:
        return self.new_range(ref, "changing_dynamic_range", int(least), int(most))

    def vm_set_memory_dynamic_min_live(self, ref: str, least: str) -> Foreseen:
        return self.new_range(ref, "changing_memory_live", int(least), self.vms[ref].memory[2])

    def vm_set_memory_dynamic_max_live(self, ref: str, most: str) -> Foreseen:
        return self.new_range(ref, "changing_memory_live", self.vms[ref].memory[1], int(most))

    def new_range(self, ref: str, operation: str, least: int, most: int) -> Foreseen:
        """See docs/api/VM.md#memory-and-vcpus."""
        vm = self.vms[ref]
        if error := self.operation_error(ref, operation):
            return refused(*error)
        wanted = (vm.memory[0], least, most, vm.memory[3])
        if sorted(wanted) != list(wanted):
            return refused("MEMORY_CONSTRAINT_VIOLATION_ORDER")
        rise = self.needs(replace(vm, memory=wanted)) - self.needs(vm)
        if vm.power_state == RUNNING and rise > self.free(vm.host):
            return refused("HOST_NOT_ENOUGH_FREE_MEMORY")
        return Foreseen(effect=lambda _answer: setattr(vm, "memory", wanted))

    def vm_set_memory_overcommit(self, ref: str, amount: str) -> Foreseen:
        """See docs/api/VM.md#assert_can_boot_here."""
        vm = self.vms[ref]
        rise = self.needs(replace(vm, overcommit=int(amount))) - self.needs(vm)
        if vm.host in self.hosts and rise > self.free(vm.host):
            return refused("HOST_NOT_ENOUGH_FREE_MEMORY")
        return Foreseen(effect=lambda _answer: setattr(vm, "overcommit", int(amount)))

    def vm_set_memory_limits(
        self, ref: str, low: str, high: str, least: str, most: str
    ) -> Foreseen:
        vm = self.vms[ref]
        if error := self.operation_error(ref, "changing_memory_limits"):
            return refused(*error)
        wanted = (int(low), int(least), int(most), int(high))
        if sorted(wanted) != list(wanted):
            return refused("MEMORY_CONSTRAINT_VIOLATION_ORDER")

        def effect(_answer: Any) -> None:
            vm.memory = wanted
            vm.overhead = int(self.record("VM", ref)["memory_overhead"])

        return Foreseen(effect=effect)

    def vm_add_to_blocked_operations(self, ref: str, operation: str, text: str) -> Foreseen:
        blocked = self.vms[ref].blocked
        if operation in blocked:
            return refused("MAP_DUPLICATE_KEY", "VM", "blocked_operations", ref, operation)
        return Foreseen(effect=lambda _answer: blocked.__setitem__(operation, text))

    def vm_remove_from_blocked_operations(self, ref: str, operation: str) -> Foreseen:
        blocked = self.vms[ref].blocked

        def effect(_answer: Any) -> None:
            blocked.pop(operation, None)

        return Foreseen(effect=effect)

    def vm_set_name_label(self, _ref: str, _value: str) -> Foreseen:
        return Foreseen(effect=nothing)
