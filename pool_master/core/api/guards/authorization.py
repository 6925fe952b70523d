"""Checks the effect of every call against the roles of protected settings (I37).

A role check in a setter does not cover `create`, an import, or an API method that is added later.
This module therefore applies a call's events to a fork of the pool, and compares each changed
record with its previous state. The check does not depend on the method, so no method can bypass it.

Methods that copy or import a VM remove forbidden settings themselves and report that
(rules/copying/adjustments.py, rules/copying/inheritance.py). If such a method misses a setting, the
call fails here.

See docs/design/access-control.md#authorization-by-effect.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

from pool_master.core.api.accessors import NO_RECORDS
from pool_master.core.api.guards.managed_copies import guard_managed_copies
from pool_master.core.api.guards.outdated_hosts import assert_no_work_for_outdated_hosts
from pool_master.core.api.guards.protected_limits import assert_limits_intact, assert_limits_outlast
from pool_master.core.apply.transaction import Draft
from pool_master.core.devices.removal import expected_removal
from pool_master.core.log.context import Context
from pool_master.core.log.events import DeviceOperationAccepted, Event
from pool_master.core.rules.access.managed_copies import MANAGED_COPY_ROLE
from pool_master.core.rules.access.protected_settings import (
    RESTRICTIONS,
    ProtectedSetting,
    forbidden_changes,
    reset_settings,
    role_of_actor,
)
from pool_master.core.rules.copying.adjustments import label_with_device, report_adjustments
from pool_master.core.rules.copying.inheritance import current_vm, inherited_vifs
from pool_master.core.rules.device_limits import LIMIT_ROLE
from pool_master.core.rules.hardware.pci import requests_devices
from pool_master.core.rules.hardware.sizes import resized
from pool_master.core.rules.networks.security_groups import FIELD, default_groups
from pool_master.core.rules.networks.vifs import (
    VIF_LOCK_ROLE,
    has_locked_vif,
    is_locked,
    nic_settings_events,
    vifs_of,
)
from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.schema.datamodel import ApiMethod, Kind
from pool_master.core.state.network import Vif, VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import Role
from shared.xenapi.errors import PermissionDenied
from shared.xenapi.refs import VifRef, VmRef


def decide_authorized(
    pool: Pool, context: Context, *, api_method: ApiMethod, request: Any, values: Sequence[Any]
) -> list[Event]:
    """Decide a call, and return its events if they change only what the caller's role may change.

    If `create` receives a record that was copied from another object, its forbidden settings are
    reset instead, and an alert about a VM or VIF reports that.

    Args:
        request: The call's typed parameters.
        values: The same parameters as the client sent them.

    Raises:
        PermissionDenied: The call would change a protected setting, bypass a VIF lock or a rate
            limit, change a replica or working snapshot, or obtain a template's PCI devices.
    """
    assert api_method.decide is not None
    role, method = role_of_actor(context.actor), context.label.removeprefix("Async.")
    adjustments: list[Adjustment] = []
    if api_method.name == "create" and api_method.parameters[0].type.kind is Kind.RECORD:
        request, adjustments = _without_copied_settings(pool, role, api_method, request, values[0])
    draft = Draft(pool, context)
    draft.add(*api_method.decide(pool, request, context))
    events = draft.events
    for event in events:  # These changes follow only when the guest has released the device.
        if isinstance(event, DeviceOperationAccepted) and event.replacement:
            draft.add(*nic_settings_events(draft.pool, VifRef(event.device), event.replacement))
        elif isinstance(event, DeviceOperationAccepted) and event.is_removal:
            draft.add(expected_removal(event))
    assert_no_work_for_outdated_hosts(pool, draft.pool)
    source = pool.vms.get(VmRef(values[0])) if values and isinstance(values[0], str) else None
    touched = dict.fromkeys(chain.from_iterable(draft.touched))
    releases: list[Event] = []
    for class_name, ref in touched:
        old, new = (each.tables.get(class_name, NO_RECORDS).get(ref) for each in (pool, draft.pool))
        for setting in _violations(pool, draft.pool, role, old=old, new=new, source=source):
            text = f"the call would set {setting.name}, which requires the role {setting.role}"
            raise PermissionDenied(method, f"{text}: use the default, or ask an administrator")
        if isinstance(old, Vm) and isinstance(new, Vm) and not role.includes(Role.POOL_OPERATOR):
            _assert_no_devices_from_template(old, new, method)
        if class_name == "VIF" and not role.includes(VIF_LOCK_ROLE) and (vif := new or old):
            _assert_vif_locks_intact(pool, draft.pool, vif.config.VM, method)
        if not role.includes(LIMIT_ROLE):
            assert_limits_intact(pool, draft.pool, old=old, new=new, method=method)
        if not role.includes(MANAGED_COPY_ROLE):
            releases += guard_managed_copies(pool, draft.pool, old=old, new=new, method=method)
    if not role.includes(LIMIT_ROLE):
        assert_limits_outlast(pool, draft.pool, events, method)
    return [*events, *releases, *_adjustment_alert(draft, request, adjustments)]


def _violations(
    before: Pool, after: Pool, role: Role, *, old: Any, new: Any, source: Vm | None
) -> Iterator[ProtectedSetting]:
    """Yield the protected settings of one record that `role` may not change from `old` to `new`.

    `before` and `after` are the pool states around the call. `old` is None for a created record,
    and `new` for a deleted one. `source` is the VM that the call names first, from which a new VM
    or VIF may inherit restrictions. Nothing is yielded for a deleted record, or for a new snapshot
    and its devices.
    """
    if new is None or new is old:
        return
    origin: Any = None
    if old is None and isinstance(new, Vm | Vif | Vbd):
        vm = new if isinstance(new, Vm) else after.vms[new.config.VM]
        if vm.is_a_snapshot and vm.ref not in before.vms:
            return  # A snapshot cannot run. Its settings are checked at a clone or a revert.
        if isinstance(new, Vif):
            # A revert replaces each VIF by a new object with the same device number.
            old = _vif_with_same_device(vifs_of(before, vm.ref), new)
            origin = source and _vif_with_same_device(inherited_vifs(before, source, role), new)
        elif isinstance(new, Vm):
            origin = source
    yield from forbidden_changes(role, new, old)
    if isinstance(old, Vif) and old.config.network != new.config.network:
        old = None  # An operator has granted the VIF's settings for its previous network only.
    if (config := getattr(new, "config", None)) is None:
        return
    origins = [origin, current_vm(before, origin)] if isinstance(origin, Vm) else [origin]
    # Any user's start may apply a pending size, which was authorized when it was requested.
    approved = resized(old.config, old.pending_size) if isinstance(old, Vm) else None
    for setting in forbidden_changes(role, config, old and old.config):
        if approved is not None and not setting.differs(config, approved):
            continue
        if setting.name == FIELD and _has_default_groups(after, config):
            continue
        is_inherited = any(x and not setting.differs(config, x.config) for x in origins)
        if not (is_inherited and setting.name in RESTRICTIONS):
            yield setting


def _has_default_groups(pool: Pool, vif: VifConfig) -> bool:
    return bool(vif.security_groups) and vif.security_groups == default_groups(pool, vif.network)


def _vif_with_same_device(vifs: list[Vif], other: Vif) -> Vif | None:
    return next((vif for vif in vifs if vif.config.device == other.config.device), None)


def _assert_vif_locks_intact(before: Pool, after: Pool, ref: VmRef, method: str) -> None:
    """Refuse to add, remove or move a VIF, or change its MAC, if the VM has a locked VIF.

    A lock on one VIF has no effect if the VM can use another VIF instead. The same holds for security
    groups. A VM whose VIFs all have only their networks' default groups may get another such VIF,
    unless it has run, and that VIF brings further groups.
    """
    if ref not in after.vms or not has_locked_vif(before, ref):
        return
    old, new, vifs = (
        _connections(before, ref),
        _connections(after, ref),
        [x.config for x in vifs_of(after, ref)],
    )
    has_lock = any(
        is_locked(with_changes(x.config, security_groups=())) for x in vifs_of(before, ref)
    )
    is_default = not has_lock and all(_has_default_groups(after, x) for x in vifs)
    held = {name for x in vifs_of(before, ref) for name in x.config.security_groups}
    if before.vms[ref].last_incarnation and any({*x.security_groups} - held for x in vifs):
        is_default = False
    if old != new and not (is_default and {*old} < {*new}):
        restriction = "a locked VIF" if has_lock else "security groups"
        raise PermissionDenied(
            method,
            f"{before.vms[ref].config.name_label} has {restriction}, so adding, removing or moving"
            f" its VIFs requires the role {VIF_LOCK_ROLE}: ask an administrator",
        )


def _assert_no_devices_from_template(old: Vm, new: Vm, method: str) -> None:
    """Refuse to turn a template into a VM with the PCI devices that its clones would lose."""
    if old.config.is_a_template and not new.config.is_a_template and requests_devices(new.config):
        raise PermissionDenied(
            method,
            f"{old.config.name_label} requests PCI devices, so making it a VM requires the role"
            f" {Role.POOL_OPERATOR}: clone the template, or ask an administrator",
        )


def _connections(pool: Pool, vm: VmRef) -> list[tuple[str, str, str]]:
    """Return (device, network, MAC address) for each VIF of a VM."""
    return [(x.config.device, x.config.network, x.config.MAC) for x in vifs_of(pool, vm)]


def _without_copied_settings(
    pool: Pool, role: Role, api_method: ApiMethod, request: Any, members: dict[str, Any]
) -> tuple[Any, list[Adjustment]]:
    """Return the request without the forbidden settings that were copied from another object.

    The second result lists the settings that were reset. `members` is the record as the client sent
    it. Clients pass the result of `get_record` to `create`, and such a record has a uuid. A value
    that the client has changed in the record stays in the request, and is refused. If the uuid
    names no object of this pool, all forbidden settings count as copied.
    """
    parameter, uuid = api_method.parameters[0], members.get("uuid")
    if not uuid or not isinstance(uuid, str):
        return request, []
    class_name, record = parameter.type.name, getattr(request, parameter.name)
    ref = pool.uuids.get((class_name, uuid))
    original = ref and pool.tables[class_name][ref]
    copied = [
        setting
        for setting in forbidden_changes(role, record)
        if not original or not setting.differs(record, getattr(original, "config", original))
    ]
    record, adjustments = reset_settings(record, copied)
    return replace(request, **{parameter.name: record}), adjustments


def _adjustment_alert(draft: Draft, request: Any, adjustments: list[Adjustment]) -> Sequence[Event]:
    """Return the alert about the removed settings, for the new VM or the new VIF's VM.

    The result is empty if there are no `adjustments`, or if the call touched no VM.
    """
    if not adjustments:
        return []
    if isinstance(request.args, VifConfig):
        adjustments = label_with_device(f"VIF {request.args.device}", adjustments)
    touched = chain.from_iterable(draft.touched)
    vm = next((draft.pool.vms[VmRef(ref)] for name, ref in touched if name == "VM"), None)
    if vm is None:
        return []
    return report_adjustments(vm.uuid, vm.config.name_label, adjustments, draft.context.command_id)
