"""Extends the generated setters of a VM's virtual hardware and PCI devices."""

import functools
from dataclasses import replace
from typing import Any, Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log.context import Context
from pool_master.core.rules.capacity.placement import growth_error
from pool_master.core.rules.hardware.pci import have_same_requests, validate_requests
from pool_master.core.schema.datamodel import ApiMethod
from pool_master.core.state.pool import Pool
from pool_master.core.vm.hardware_identity import complete_upgrade

_VERBS: Final = ("set", "add_to", "remove_from")
_PLATFORM_SETTERS: Final = frozenset(f"{verb}_platform" for verb in _VERBS)
_PCI_SETTERS: Final = frozenset({"set_PCI_bus", *(f"{verb}_other_config" for verb in _VERBS)})


def with_hardware_rules(class_name: str, method: ApiMethod) -> ApiMethod:
    """Wrap a setter of a VM's platform or PCI devices. Other methods are returned unchanged.

    A setter that raises the hardware version also records the VM's device addresses.
    """
    decide = method.decide
    if class_name == "VM" and method.name in _PCI_SETTERS:
        return _with_pci_checks(method)
    if class_name != "VM" or method.name not in _PLATFORM_SETTERS or decide is None:
        return method

    @functools.wraps(decide)
    def decide_upgrade(pool: Pool, request: Any, context: Context) -> list[Any]:
        events = decide(pool, request, context)
        return [*events, *complete_upgrade(pool, pool.vms[request.self], events, context)]

    return replace(method, decide=decide_upgrade)


def _with_pci_checks(method: ApiMethod) -> ApiMethod:
    """Wrap a setter so that it checks a change of the VM's PCI devices.

    A request for a device ends the VM's `memory_overcommit`, so its host must have that memory.
    """
    decide = method.decide
    assert decide is not None

    @functools.wraps(decide)
    def decide_checked(pool: Pool, request: Any, context: Context) -> list[Any]:
        events, draft = decide(pool, request, context), Draft(pool, context)
        draft.add(*events)
        old, new = pool.vms[request.self], draft.pool.vms[request.self]
        if have_same_requests(old.config, new.config):
            return events
        validate_requests(pool, new.config, old.config)
        if error := growth_error(pool, old, new):
            raise error
        return events

    return replace(method, decide=decide_checked)
