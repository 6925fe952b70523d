"""Declares pool.apply_changes, and the methods that it combines.

The shell decides the call (shell/api/change_sets.py), because each change is authorized with the
caller's session.
"""

from dataclasses import dataclass
from typing import Final

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import ApiMethod, shell_call
from shared.xenapi.enums import Role

# Enough for two fields of each disk of a VM.
CHANGES_MAX: Final = 512
_EDITING_PREFIXES: Final = ("set_", "add_", "remove_")
_OTHER_METHODS: Final = frozenset(
    {
        *("VM.resize", "VM.cancel_pending_changes", "VIF.reconfigure", "pool.enable_ha"),
        *("VIF.create", "VIF.plug", "VBD.create", "VBD.plug", "VMSS.create", "subject.create"),
        *("VM.replicate", "VM.replicate_to_pool", "VBD.insert", "VDI.pool_migrate"),
        *("VIF.uninstall", "VBD.uninstall"),
    }
)
# The shell keeps the password in a device_config out of the event log. A task's setters end it.
_EXCLUDED_CLASSES: Final = ("PBD", "task")


@call(
    shell_call,
    name="apply_changes",
    role=Role.VM_OPERATOR,
    waits=True,
    errors=("CONCURRENT_CHANGE", "HANDLE_INVALID", "INVALID_VALUE", "VM_WOULD_NOT_START"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class ApplyChanges:
    """vmpool extension: make several changes in order, either all of them or none.

    Each member of `changes` is a JSON array of a method's name and its parameters, and needs that
    method's role. Each member of `expected` is a JSON array of a class, a reference, a field or
    FIELD:KEY, and the value that it must still have. Without `force`, the changes must not leave a
    VM unable to start. The call also fails with the errors of the methods.

    The call takes up to 512 changes. Each array is passed as a string:

    ```python
    session.xenapi.pool.apply_changes(
        [
            json.dumps(["VM.add_to_other_config", vm, "folder", "/shop"]),
            json.dumps(["VM.resize", vm, 0, 4]),
        ],
        [json.dumps(["VM", vm, "other_config:folder", None])],
    )
    ```

    The rules are:

    - A change is a call of a `set_`, `add_` or `remove_` method, or of VM.resize,
      VM.cancel_pending_changes, VM.replicate, VM.replicate_to_pool, VIF.reconfigure, VBD.insert,
      VDI.pool_migrate, pool.enable_ha, `create` of a VIF, VBD, VMSS or subject, or `plug` or
      `uninstall` of a VIF or VBD. Methods with secrets are excluded, and so are those of PBDs and
      tasks, except for `other_config`. Each change needs its method's scope too.
    - A generated `add_to_` method replaces an existing key here. The reference `$0` stands for the
      object that the first change has created.
    - In `expected`, `null` means an absent key. Another value than the expected one fails with
      CONCURRENT_CHANGE.
    - Without `force`, the call fails with VM_WOULD_NOT_START if a VM that some host could start
      would have no such host. Free memory is not counted.
    - Only one change may need a host, and the call waits for it. It must be the last, unless it is
      a setter. Several setters of one VIF count as one. If that host fails, the other changes
      remain. A device whose plug fails is destroyed again if the call has created it,
      except after VM_PCI_BUS_FULL.
    """

    changes: tuple[str, ...]
    expected: tuple[str, ...] = ()
    force: bool = False


def is_combinable(class_name: str, method: ApiMethod) -> bool:
    """Return whether a method can be one of the changes of pool.apply_changes."""
    is_excluded = class_name in _EXCLUDED_CLASSES and not method.name.endswith("_other_config")
    is_listed = (
        is_edit(method) and not is_excluded
    ) or f"{class_name}.{method.name}" in _OTHER_METHODS
    return is_listed and method.decide is not None and not method.queries_hosts


def is_edit(method: ApiMethod) -> bool:
    """Return whether a method sets a field, or adds or removes a member."""
    return method.name.startswith(_EDITING_PREFIXES)
