"""Model of the calls for disks, drives and interfaces.

See XenAPI's classes VBD, VDI and VIF.
"""

from typing import Any

from tests.property.reference.rules import (
    DEVICES_MAX,
    PAUSED,
    RUNNING,
    SUSPENDED,
    Foreseen,
    Rules,
    Vbd,
    Vdi,
    Vif,
    refused,
)

AUTODETECT = "autodetect"


class Devices(Rules):
    """What becomes of VDIs, VBDs and VIFs."""

    def protection_errors(self, *vbds: Vbd) -> list[tuple[str, ...]]:
        """A VM that cannot be destroyed keeps its disks, except snapshots that it only reads."""
        errors: list[tuple[str, ...]] = []
        for vbd in (x for x in vbds if not x.is_drive):
            vm = self.vms[vbd.vm]
            is_borrowed = self.vdis[vbd.vdi].is_a_snapshot and not (vm.snapshot_of or vbd.writes)
            if "destroy" in vm.blocked and not is_borrowed:
                errors.append(("OPERATION_BLOCKED", vbd.vm, vm.blocked["destroy"]))
        return errors

    # --- VDI

    def vdi_create(self, record: dict[str, Any]) -> Foreseen:
        if int(record["virtual_size"]) <= 0:
            return refused("INVALID_VALUE")
        vdi = Vdi(size=int(record["virtual_size"]), read_only=record["read_only"])
        return Foreseen(effect=lambda ref: self.vdis.__setitem__(ref, vdi))

    def vdi_destroy(self, ref: str) -> Foreseen:
        """The devices without a disk go with it; drives are empty."""
        if errors := self.protection_errors(*(x for x in self.vbds.values() if x.vdi == ref)):
            return Foreseen(refusals=errors)
        if self.holders(ref):
            return refused("VDI_IN_USE", ref)

        def effect(_answer: Any) -> None:
            del self.vdis[ref]
            for name, vbd in list(self.vbds.items()):
                if vbd.vdi == ref and vbd.is_drive:
                    vbd.vdi = ""
                elif vbd.vdi == ref:
                    self.vms[vbd.vm].lost_disks += (vbd.number,)
                    del self.vbds[name]

        return Foreseen(effect=effect)

    def vdi_resize(self, ref: str, size: str) -> Foreseen:
        """It only grows; under a guest if that alone has it, and its hypervisor can."""
        vdi, holders = self.vdis[ref], self.holders(ref)
        in_use: list[tuple[str, ...]] = [("VDI_IN_USE", ref)] if holders else []
        grows_live = len(holders) == 1 and holders[0].writes
        errors: list[tuple[str, ...]] = [] if grows_live else [*in_use]
        if vdi.read_only:
            errors.append(("VDI_READONLY", ref))
        if int(size) < vdi.size:
            errors.append(("INVALID_VALUE",))
        if errors:
            return Foreseen(refusals=errors)
        return Foreseen(refusals=in_use, effect=lambda _answer: setattr(vdi, "size", int(size)))

    def vdi_copied(self, ref: str) -> Foreseen:
        refusals: list[tuple[str, ...]] = [("VDI_IN_USE", ref)] if self.holders(ref) else []
        if refusals and not self.copies_live:
            refusals.append(("OPERATION_NOT_ALLOWED",))

        def effect(new: Any) -> None:
            self.learn_disk(new)
            assert self.vdis[new].size == self.vdis[ref].size
            assert self.vdis[ref].read_only or not self.vdis[new].read_only

        return Foreseen(refusals=refusals, effect=effect)

    def vdi_clone(self, ref: str, _options: dict[str, str]) -> Foreseen:
        return self.vdi_copied(ref)

    def vdi_copy(self, ref: str, _sr: str) -> Foreseen:
        return self.vdi_copied(ref)

    def vdi_snapshot(self, ref: str, _options: dict[str, str]) -> Foreseen:
        foreseen, size = self.vdi_copied(ref), self.vdis[ref].size

        def effect(new: Any) -> None:
            self.vdis[new] = Vdi(size=size, read_only=True, is_a_snapshot=True)

        return Foreseen(refusals=foreseen.refusals, effect=effect)

    # --- VBD

    def vbd_create(self, record: dict[str, Any]) -> Foreseen:
        vm, vdi, is_drive = record["VM"], record["VDI"], record["type"] == "CD"
        if vm not in self.vms:
            return refused("HANDLE_INVALID", "VM", vm)
        writes, errors = record["mode"] == "RW", self.number_errors("VBD", vm, record["userdevice"])
        if is_drive and writes:
            errors.append(("VBD_CDS_MUST_BE_READONLY",))
        if not record["empty"] and vdi not in self.vdis:
            return Foreseen(refusals=[*errors, ("HANDLE_INVALID", "VDI", vdi)])
        if not record["empty"] and writes and self.vdis[vdi].read_only:
            errors.append(("VDI_READONLY", vdi))
        # Whether a disk that is in use already may have another device is left open: at the latest
        # it fails at start.
        may: list[tuple[str, ...]] = (
            [("VDI_IN_USE", vdi)] if self.is_taken(vdi, by=vm, writes=writes) else []
        )
        may += [("VDI_IN_USE", vdi)] if any(x.vdi == vdi for x in self.vbds_of(vm)) else []

        def effect(ref: Any) -> None:
            number = self.number("VBD", vm, record["userdevice"])
            self.vbds[ref] = Vbd(
                vm=vm,
                vdi="" if record["empty"] else vdi,
                number=number,
                is_drive=is_drive,
                writes=writes,
                unpluggable=record["unpluggable"],
            )

        return Foreseen(refusals=errors + may, effect=None if errors else effect)

    def number_errors(self, kind: str, vm: str, wanted: str) -> list[tuple[str, ...]]:
        used = self.numbers(kind, vm)
        if wanted == AUTODETECT and kind == "VBD":
            return [] if len(used) < DEVICES_MAX[kind] else [("INVALID_DEVICE",)]
        if not wanted.isdigit() or int(wanted) >= DEVICES_MAX[kind]:
            return [("INVALID_DEVICE", wanted)]
        return [("DEVICE_ALREADY_EXISTS", wanted)] if int(wanted) in used else []

    def numbers(self, kind: str, vm: str) -> list[int]:
        devices = self.vbds_of(vm) if kind == "VBD" else self.vifs_of(vm)
        return [device.number for device in devices]

    def number(self, kind: str, vm: str, wanted: str) -> int:
        if wanted != AUTODETECT:
            return int(wanted)
        return min(set(range(DEVICES_MAX[kind])) - set(self.numbers(kind, vm)))

    def vbd_destroy(self, ref: str) -> Foreseen:
        if errors := self.protection_errors(self.vbds[ref]):
            return Foreseen(refusals=errors)
        if self.vbds[ref].attached:
            return refused("OPERATION_NOT_ALLOWED")
        return Foreseen(effect=lambda _answer: self.vbds.__delitem__(ref))

    def vbd_plug(self, ref: str) -> Foreseen:
        vbd = self.vbds[ref]
        if self.vms[vbd.vm].power_state not in {RUNNING, PAUSED}:
            return refused("VM_BAD_POWER_STATE", vbd.vm)
        if vbd.attached:
            return refused("DEVICE_ALREADY_ATTACHED", ref)
        if vbd.is_drive:
            return refused("OPERATION_NOT_ALLOWED")
        if self.vdis[vbd.vdi].read_only and vbd.writes:
            return refused("VDI_READONLY", vbd.vdi)
        if self.is_taken(vbd.vdi, by=vbd.vm, writes=vbd.writes):
            return refused("VDI_IN_USE", vbd.vdi)
        return Foreseen(effect=lambda _answer: setattr(vbd, "attached", True))

    def vbd_unplug(self, ref: str) -> Foreseen:
        vbd = self.vbds[ref]
        errors = self.protection_errors(vbd)
        if self.vms[vbd.vm].power_state != RUNNING:
            errors.append(("VM_BAD_POWER_STATE", vbd.vm))
        if not vbd.attached:
            errors.append(("DEVICE_ALREADY_DETACHED", ref))
        if not vbd.unpluggable:
            errors.append(("VBD_NOT_UNPLUGGABLE", ref))
        if vbd.is_drive:
            errors.append(("OPERATION_NOT_ALLOWED",))
        if errors:
            return Foreseen(refusals=errors)
        return Foreseen(effect=lambda _answer: setattr(vbd, "attached", False))

    def vbd_insert(self, ref: str, vdi: str) -> Foreseen:
        vbd = self.vbds[ref]
        if vdi not in self.vdis:
            errors: list[tuple[str, ...]] = [("HANDLE_INVALID", "VDI", vdi)]
            return Foreseen(refusals=errors + self.medium_errors(ref, is_insert=True))
        errors = self.medium_errors(ref, is_insert=True)
        if self.is_taken(vdi, by=vbd.vm, writes=False) or vdi in [
            other.vdi for other in self.vbds_of(vbd.vm)
        ]:
            errors.append(("VDI_IN_USE", vdi))
        if errors:
            return Foreseen(refusals=errors)
        return Foreseen(effect=lambda _answer: setattr(vbd, "vdi", vdi))

    def vbd_eject(self, ref: str) -> Foreseen:
        if errors := self.medium_errors(ref, is_insert=False):
            return Foreseen(refusals=errors)
        return Foreseen(effect=lambda _answer: setattr(self.vbds[ref], "vdi", ""))

    def medium_errors(self, ref: str, *, is_insert: bool) -> list[tuple[str, ...]]:
        vbd = self.vbds[ref]
        if not vbd.is_drive:
            return [("VBD_NOT_REMOVABLE_MEDIA", ref)]
        if is_insert == bool(vbd.vdi):
            return [("VBD_NOT_EMPTY" if is_insert else "VBD_IS_EMPTY", ref)]
        if vbd.attached and self.vms[vbd.vm].power_state in {PAUSED, SUSPENDED}:
            return [("VM_BAD_POWER_STATE", vbd.vm)]
        return []

    # --- VIF

    def vif_create(self, record: dict[str, Any]) -> Foreseen:
        vm, network = record["VM"], record["network"]
        if vm not in self.vms:
            return refused("HANDLE_INVALID", "VM", vm)
        if network not in self.networks:
            return Foreseen(
                refusals=[
                    ("HANDLE_INVALID", "network", network),
                    ("INVALID_DEVICE",),
                    ("DEVICE_ALREADY_EXISTS",),
                ]
            )
        if errors := self.number_errors("VIF", vm, record["device"]):
            return Foreseen(refusals=errors)

        def effect(ref: Any) -> None:
            number = self.number("VIF", vm, record["device"])
            self.vifs[ref] = Vif(vm=vm, network=network, number=number)

        return Foreseen(effect=effect)

    def vif_destroy(self, ref: str) -> Foreseen:
        if self.vifs[ref].attached:
            return refused("OPERATION_NOT_ALLOWED")
        return Foreseen(effect=lambda _answer: self.vifs.__delitem__(ref))

    def vif_plug(self, ref: str) -> Foreseen:
        vif = self.vifs[ref]
        if self.vms[vif.vm].power_state != RUNNING:
            return refused("VM_BAD_POWER_STATE", vif.vm)
        if vif.attached:
            return refused("DEVICE_ALREADY_ATTACHED", ref)
        if not self.networks[vif.network]:
            return refused("VM_REQUIRES_NETWORK", vif.vm, vif.network)
        return Foreseen(effect=lambda _answer: setattr(vif, "attached", True))

    def vif_unplug(self, ref: str) -> Foreseen:
        vif = self.vifs[ref]
        if self.vms[vif.vm].power_state != RUNNING:
            return refused("VM_BAD_POWER_STATE", vif.vm)
        if not vif.attached:
            return refused("DEVICE_ALREADY_DETACHED", ref)
        return Foreseen(effect=lambda _answer: setattr(vif, "attached", False))

    def vif_move(self, ref: str, network: str) -> Foreseen:
        vif = self.vifs[ref]
        if network not in self.networks:
            return refused("HANDLE_INVALID", "network", network)
        is_on_host = vif.attached and self.vms[vif.vm].power_state != SUSPENDED
        if is_on_host and not self.networks[network]:
            return refused("VM_REQUIRES_NETWORK", vif.vm, network)
        if network != vif.network and self.vms[vif.vm].power_state in {PAUSED, SUSPENDED}:
            return refused("VM_BAD_POWER_STATE", vif.vm)
        return Foreseen(effect=lambda _answer: setattr(vif, "network", network))
