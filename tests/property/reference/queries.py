"""Model of the calls that change a running guest or query allowed operations.

See docs/api/VM.md.
"""

from collections.abc import Callable
from typing import Any, Final

from tests.property.reference.rules import (
    DEVICES_MAX,
    HALTED,
    STATES,
    Foreseen,
    Rules,
    nothing,
    refused,
)

SYSRQ_KEYS: Final = ("h", "s")
TRIGGERS: Final = ("nmi", "reset", "power")
PARAMETERS: Final = {"weight": ("512",), "mask": ("0", "0-1")}


class Asking(Rules):
    """What becomes of a running guest that is changed, and what is answered to those who ask."""

    # --- changes

    def vm_add_to_VCPUs_params_live(self, ref: str, key: str, value: str) -> Foreseen:
        vm = self.vms[ref]
        if error := self.operation_error(ref, "changing_VCPUs_live"):
            return refused(*error)
        errors: list[tuple[str, ...]] = []
        if value not in PARAMETERS.get(key, ()):
            errors.append(("INVALID_VALUE",))
        if key in vm.params:
            errors.append(("MAP_DUPLICATE_KEY", "VM", "VCPUs_params", ref, key))
        if errors:
            return Foreseen(refusals=errors)
        return Foreseen(effect=lambda _answer: setattr(vm, "params", {**vm.params, key: value}))

    def vm_send_sysrq(self, ref: str, key: str) -> Foreseen:
        if error := self.operation_error(ref, "send_sysrq"):
            return refused(*error)
        return Foreseen(effect=nothing) if key in SYSRQ_KEYS else refused("INVALID_VALUE")

    def vm_send_trigger(self, ref: str, trigger: str) -> Foreseen:
        if error := self.operation_error(ref, "send_trigger"):
            return refused(*error)
        if trigger not in TRIGGERS:
            return refused("INVALID_VALUE")
        # A guest that is asked to power off does so, and its VM is not to be restarted then.
        is_off = trigger == "power"
        return Foreseen(effect=lambda _answer: self.becomes(ref, HALTED) if is_off else None)

    # --- questions

    def vm_get_boot_record(self, ref: str) -> Foreseen:
        """What cannot change while the guest runs is as it was at its boot."""
        if error := self.operation_error(ref, "get_boot_record"):
            return refused(*error)
        vm = self.vms[ref]

        def is_right(answer: Any) -> None:
            said = (answer["power_state"], int(answer["memory_static_max"]))
            assert said == (vm.power_state, vm.memory[3])
            assert int(answer["VCPUs_max"]) == vm.vcpus_max

        return Foreseen(effect=is_right)

    def vm_assert_operation_valid(self, ref: str, operation: str) -> Foreseen:
        if operation not in STATES:
            return refused("INVALID_VALUE")
        error = self.operation_error(ref, operation)
        return refused(*error) if error else Foreseen(effect=nothing)

    def vm_assert_can_boot_here(self, ref: str, host: str) -> Foreseen:
        if host not in self.hosts:
            return refused("HANDLE_INVALID", "host", host)
        errors = [*self.boot_errors(ref, host), *self.disk_errors(ref)]
        return Foreseen(refusals=errors, effect=None if errors else nothing)

    def vm_get_possible_hosts(self, ref: str) -> Foreseen:
        has_disks = not self.disk_errors(ref)
        wanted = {host for host in self.hosts if has_disks and not self.boot_errors(ref, host)}
        return Foreseen(effect=is_any_order_of(wanted))

    def vm_get_allowed_VBD_devices(self, ref: str) -> Foreseen:
        return self.free_devices("VBD", [vbd.number for vbd in self.vbds_of(ref)])

    def vm_get_allowed_VIF_devices(self, ref: str) -> Foreseen:
        return self.free_devices("VIF", [vif.number for vif in self.vifs_of(ref)])

    def free_devices(self, kind: str, used: list[int]) -> Foreseen:
        free = {str(number) for number in range(DEVICES_MAX[kind]) if number not in used}
        return Foreseen(effect=is_any_order_of(free))


def is_any_order_of(wanted: set[str]) -> Callable[[Any], None]:
    """Return what looks whether an answer names all of them once."""

    def look(answer: Any) -> None:
        assert sorted(answer) == sorted(wanted)

    return look
