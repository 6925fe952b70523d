"""Scopes: the VMs for which a subject's role counts, named by selectors: `tag:web`, `folder:/shop`, `group:UUID`.

Rules: a folder includes those below it. Only a pool-admin puts a VM into a selector that some subject has, or takes it out
(I32); a revert does neither. A disk that no VM has is in the selector that its `other_config:scope` names.
"""

from collections.abc import Collection, Iterable
from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.state.changed import changed
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import VmConfig
from shared.protocol.settings import DISK_SCOPE
from shared.xenapi.enums import SCOPED_ROLES, Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, PermissionDenied
from shared.xenapi.refs import VdiRef, VmGroupRef, VmRef
from shared.xenapi.vm_keys import FOLDER, IN_FOLDER, IN_GROUP, WITH_TAG

SELECTORS_MAX: Final = 100
SELECTOR_CHARACTERS_MAX: Final = 256
_SORTING_FIELDS: Final = ("tags", "other_config")


def selectors_of(pool: Pool, config: VmConfig, groups: Iterable[VmGroupRef] = ()) -> list[str]:
    """Return the selectors that a VM with these settings and groups is in."""
    found = [WITH_TAG + tag for tag in config.tags]
    found += [IN_GROUP + pool.vm_groups[ref].uuid for ref in groups if ref in pool.vm_groups]
    return found + _folders(config.other_config.get(FOLDER, ""))


def _folders(path: str) -> list[str]:
    """Return the selectors of the folders above a folder, and its own; no selector has room for deeper ones."""
    parts = [part for part in path[: 2 * SELECTOR_CHARACTERS_MAX].split("/") if part]
    return [f"{IN_FOLDER}/{'/'.join(parts[: depth + 1])}" for depth in range(len(parts))]


def checked_scope(pool: Pool, scope: tuple[str, ...]) -> tuple[str, ...]:
    """Return a scope as subjects have it.

    Raises:
        InvalidValue: it is too long, or has what is no selector.
    """
    if len(scope) > SELECTORS_MAX:
        raise InvalidValue("scope", f"more than {SELECTORS_MAX} selectors")
    return tuple(dict.fromkeys(_checked(pool, selector) for selector in scope))


def _checked(pool: Pool, selector: str) -> str:
    if len(selector) < SELECTOR_CHARACTERS_MAX and selector.isprintable():
        folders = _folders(selector.removeprefix(IN_FOLDER))
        if selector.startswith(IN_FOLDER) and folders:
            return folders[-1]
        if (selector.startswith(WITH_TAG) and selector != WITH_TAG) or group_in(pool, selector):
            return selector
    forms = "tag:NAME, folder:/PATH, or group: and the uuid of a VM group"
    raise InvalidValue("scope", f"{selector[:SELECTOR_CHARACTERS_MAX]} (write {forms})")


def group_in(pool: Pool, selector: str) -> str:
    """Return the group that a selector names, "" if there is none."""
    if not selector.startswith(IN_GROUP):
        return ""
    return pool.uuids.get(("VM_group", selector.removeprefix(IN_GROUP)), "")


def assert_may_have(roles: Iterable[Role], scope: tuple[str, ...]) -> None:
    """Check that a subject can have these roles with this scope.

    Raises:
        OperationNotAllowed: one of them is not about VMs.
    """
    for role in roles if scope else ():
        if role not in SCOPED_ROLES:
            raise OperationNotAllowed(f"the role {role} cannot be limited to some VMs")


def selectors_given(pool: Pool) -> frozenset[str]:
    """Return the selectors that give rights to somebody."""
    return frozenset(each for subject in pool.subjects.values() for each in subject.scope)


def assert_scopes_kept(pool: Pool, events: Iterable[ev.Event], permission: str) -> None:
    """Check that what somebody does who is no pool-admin changes nobody's rights.

    Raises:
        PermissionDenied: it would.
    """
    for event in events:
        if moved := _moved(pool, event):
            rights = sorted(moved & selectors_given(pool))
            if rights:
                text = f"{rights[0]} gives rights, so that changing it needs {Role.POOL_ADMIN}"
                raise PermissionDenied(permission, text)


def _moved(pool: Pool, event: ev.Event) -> set[str]:
    """Return the selectors that an event takes something into or out of."""
    match event:
        case gev.VmGroupDestroyed(group=group) if group in pool.vm_groups:
            return {IN_GROUP + pool.vm_groups[group].uuid}
        case gev.VmGrouped(vm=ref, groups=groups) if vm := pool.vms.get(ref):
            return {*selectors_of(pool, vm.config, vm.groups)} ^ {
                *selectors_of(pool, vm.config, groups)
            }
        case ev.FieldSet() | ev.MapKeySet() | ev.MapKeyRemoved() if event.field in _SORTING_FIELDS:
            if vm := pool.vms.get(VmRef(event.ref)):
                after = _after(vm.config, event)
                return {*selectors_of(pool, vm.config)} ^ {*selectors_of(pool, after)}
            if vdi := pool.vdis.get(VdiRef(event.ref)):
                both = (vdi.config, _after(vdi.config, event))
                old, new = (DISK_SCOPE.of(each.other_config) for each in both)
                return {old} ^ {new}
    return set()


def _after(config: Any, event: ev.FieldSet | ev.MapKeySet | ev.MapKeyRemoved) -> Any:
    if isinstance(event, ev.FieldSet):
        return changed(config, **{event.field: event.value})
    value = event.value if isinstance(event, ev.MapKeySet) else ""
    return changed(config, other_config={**config.other_config, event.key: value})


def with_rights_of(pool: Pool, config: VmConfig, now: VmConfig) -> VmConfig:
    """Return settings that a VM goes back to, with what gives rights as it has that `now`."""
    given = selectors_given(pool)
    tags = [tag for tag in config.tags if WITH_TAG + tag not in given or tag in now.tags]
    tags += [tag for tag in now.tags if WITH_TAG + tag in given and tag not in tags]
    old, folder = (each.other_config.get(FOLDER, "") for each in (config, now))
    if given & ({*_folders(old)} ^ {*_folders(folder)}):
        config = _in_folder(config, folder)
    return changed(config, tags=tuple(tags))


def put_into(pool: Pool, made: ev.VmCreated, scope: tuple[str, ...]) -> list[ev.Event]:
    """Return the events that create a VM in its maker's scope, and in nobody else's by a tag or folder of its own.

    If it is in none of the selectors, it gets the first. Without a scope it is left as it is.
    """
    if not scope:
        return [made]
    config = _without(made.config, selectors_given(pool).difference(scope), scope)
    first, more = scope[0], list[ev.Event]()
    if {*scope}.isdisjoint(selectors_of(pool, config)):
        if first.startswith(WITH_TAG):
            config = changed(config, tags=(*config.tags, first.removeprefix(WITH_TAG)))
        elif first.startswith(IN_FOLDER):
            config = _in_folder(config, first.removeprefix(IN_FOLDER))
        elif group := group_in(pool, first):
            more = [gev.VmGrouped(vm=made.vm, groups=(VmGroupRef(group),))]
    return [changed(made, config=config), *more]


def _without(config: VmConfig, others: Collection[str], own: Collection[str]) -> VmConfig:
    folders = _folders(config.other_config.get(FOLDER, ""))
    # Who has a folder above one's own has all in that, too.
    given = [each for each in folders if each in others or each in own]
    if given and given[-1] not in own:
        config = _in_folder(config, "")
    return changed(config, tags=tuple(x for x in config.tags if WITH_TAG + x not in others))


def _in_folder(config: VmConfig, folder: str) -> VmConfig:
    rest = {key: value for key, value in config.other_config.items() if key != FOLDER}
    return changed(config, other_config={**rest, FOLDER: folder} if folder else rest)
