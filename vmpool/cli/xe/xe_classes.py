"""The classes that xe commands start with, and the default parameters of their lists.

The classes come from the data model. xe adds "template" and "snapshot", which are subsets of VM.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from pool_master.core.schema.datamodel import ClassModel
from vmpool.cli.xe.api_model import CLASS_NAMES, model_of
from vmpool.cli.xe.object_params import SR_HOST, Param, params_of
from vmpool.cli.xe.values import fold
from vmpool.client.errors import UsageError

NAMES: Final = ("uuid", "name-label", "name-description")
# The parameters that <class>-list shows without params=. Other classes show NAMES.
LISTED: Final[dict[str, tuple[str, ...]]] = {
    "vm": ("uuid", "name-label", "power-state"),
    "snapshot": (*NAMES, "snapshot-of", "snapshot-time"),
    "pool": (*NAMES, "master", "default-sr"),
    "vmss": (*NAMES, "enabled", "type", "retained-snapshots", "frequency", "schedule", "vms"),
    "task": (*NAMES, "status", "progress"),
    "sr": (*NAMES, SR_HOST, "type", "content-type"),
    "vdi": (*NAMES, "sr-uuid", "virtual-size", "sharable", "read-only"),
    "vbd": ("uuid", "vm-uuid", "vm-name-label", "vdi-uuid", "empty", "device"),
    "vif": ("uuid", "vm-uuid", "device", "network-uuid"),
    "network": (*NAMES, "bridge"),
    "pbd": ("uuid", "host-uuid", "sr-uuid", "device-config", "currently-attached"),
    "pif": ("uuid", "device", "currently-attached", "vlan", "network-uuid"),
    "pci": ("uuid", "host-uuid", "vendor-name", "device-name", "pci-id"),
    "console": ("uuid", "vm-uuid", "vm-name-label", "protocol", "location"),
    "message": ("uuid", "name", "priority", "class", "obj-uuid", "timestamp", "body"),
}
# The classes that have a different name in xe.
CLASS_ALIASES: Final = {
    "appliance": "VM_appliance",
    "drtask": "DR_task",
    "patch": "pool_patch",
    "update": "pool_update",
}


@dataclass(frozen=True, slots=True)
class XeClass:
    """An API class under its xe name, limited to objects with the field values in `only`."""

    name: str
    class_name: str
    only: Mapping[str, bool] = field(default_factory=dict)

    @property
    def model(self) -> ClassModel:
        """The API class."""
        return model_of(self.class_name)

    @property
    def default_params(self) -> tuple[Param, ...]:
        """The parameters that <class>-list shows without params=."""
        known = {fold(param.name): param for param in params_of(self.model.name)}
        return tuple(known[name] for name in LISTED.get(self.name, NAMES) if name in known)

    def param(self, key: str) -> Param:
        """Return the parameter with this xe or API name.

        Raises:
            UsageError: The class has no such parameter.
        """
        if (found := self.find_param(key)) is None:
            raise UsageError(
                f"{self.model.name} has no field {key}. Run {self.name}-param-list to see its "
                "fields."
            )
        return found

    def find_param(self, key: str) -> Param | None:
        """Return the parameter with this xe or API name, or None. The suffix -uuid is optional."""
        params = params_of(self.model.name)
        named = {fold(param.field.name): param for param in params if param.is_own}
        named |= {fold(param.name): param for param in params}
        return named.get(fold(key)) or named.get(f"{fold(key)}-uuid")


def _xe_classes() -> dict[str, XeClass]:
    vm, kinds = "VM", ("is_a_template", "is_a_snapshot")
    classes = {fold(name): XeClass(fold(name), name) for name in CLASS_NAMES}
    return {
        **classes,
        **{name: XeClass(name, of) for name, of in CLASS_ALIASES.items()},
        "vm": XeClass("vm", vm, dict.fromkeys((*kinds, "is_control_domain"), False)),
        "template": XeClass("template", vm, {"is_a_template": True, "is_a_snapshot": False}),
        "snapshot": XeClass("snapshot", vm, {"is_a_snapshot": True}),
    }


XE_CLASSES: Final = _xe_classes()
# For the verbs that accept a VM or a template.
VM_OR_TEMPLATE: Final = XeClass("vm", "VM", {"is_a_snapshot": False, "is_control_domain": False})
