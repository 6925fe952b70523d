"""Scopes, which limit a subject's role to some VMs.

A scope is a list of selectors: `tag:web`, `folder:/shop` or `group:UUID`. A folder includes its
subfolders, but a tag does not include nested tags (docs/design/backups.md#schedules). Only a
pool-admin may move a VM into or out of a selector that is in some subject's scope (I32), and a
revert does neither. A disk without a VM matches the selector in its `other_config:scope`.

For a scoped user's `event.from`, the leader scans all objects only at a user's first call, and when
the user gains a VM or disk.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import VmConfig
from pool_master.core.state.with_changes import with_changes
from shared.settings.definitions import DISK_SCOPE
from shared.xenapi.enums import SCOPED_ROLES, Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, PermissionDenied
from shared.xenapi.refs import VdiRef, VmGroupRef, VmRef
from shared.xenapi.vm_keys import FOLDER, IN_FOLDER, IN_GROUP, WITH_TAG

SELECTORS_MAX: Final = 100
SELECTOR_CHARACTERS_MAX: Final = 256
_SELECTOR_FIELDS: Final = ("tags", "other_config")


def selectors_of(pool: Pool, config: VmConfig, groups: Iterable[VmGroupRef] = ()) -> list[str]:
    """Return the scope selectors that match a VM with these settings and groups.

    These are a `tag:` selector for each tag, a `group:` selector for each existing group, and
    `folder:` selectors for the VM's folder and its ancestors.
    """
    found = [IN_GROUP + pool.vm_groups[ref].uuid for ref in groups if ref in pool.vm_groups]
    return found + settings_selectors(config.tags, config.other_config)


def settings_selectors(tags: Iterable[str], other_config: Mapping[str, str]) -> list[str]:
    """Return the scope selectors that match a VM's tags and its folder."""
    return [WITH_TAG + tag for tag in tags] + _folder_selectors(other_config.get(FOLDER, ""))


def _folder_selectors(path: str) -> list[str]:
    """Return the selectors of a folder's ancestors and of the folder itself, outermost first.

    A very long path is truncated, because no selector could be long enough to name deeper folders.
    """
    parts = [part for part in path[: 2 * SELECTOR_CHARACTERS_MAX].split("/") if part]
    return [f"{IN_FOLDER}/{'/'.join(parts[: depth + 1])}" for depth in range(len(parts))]


def validate_scope(pool: Pool, scope: tuple[str, ...]) -> tuple[str, ...]:
    """Return the scope with its folder selectors normalized and duplicates removed.

    Raises:
        InvalidValue: the scope has too many selectors, or an invalid one.
    """
    if len(scope) > SELECTORS_MAX:
        raise InvalidValue("scope", f"more than {SELECTORS_MAX} selectors")
    return tuple(dict.fromkeys(_validate_selector(pool, selector) for selector in scope))


def _validate_selector(pool: Pool, selector: str) -> str:
    if len(selector) < SELECTOR_CHARACTERS_MAX and selector.isprintable():
        folders = _folder_selectors(selector.removeprefix(IN_FOLDER))
        if selector.startswith(IN_FOLDER) and folders:
            return folders[-1]
        if (selector.startswith(WITH_TAG) and selector != WITH_TAG) or group_in(pool, selector):
            return selector
    forms = "tag:NAME, folder:/PATH, or group:UUID of a VM group"
    raise InvalidValue("scope", f"{selector[:SELECTOR_CHARACTERS_MAX]} (expected {forms})")


def group_in(pool: Pool, selector: str) -> str:
    """Return the reference of the existing VM group that a `group:` selector names, or else ""."""
    if not selector.startswith(IN_GROUP):
        return ""
    return pool.uuids.get(("VM_group", selector.removeprefix(IN_GROUP)), "")


def assert_roles_allow_scope(roles: Iterable[Role], scope: tuple[str, ...]) -> None:
    """Check that these roles can be combined with this scope. An empty scope always passes.

    Raises:
        OperationNotAllowed: one of the roles cannot be limited to some VMs.
    """
    for role in roles if scope else ():
        if role not in SCOPED_ROLES:
            raise OperationNotAllowed(f"the role {role} cannot be limited to some VMs")


def granted_selectors(pool: Pool) -> frozenset[str]:
    """Return the selectors that are in the scope of any subject."""
    return frozenset(each for subject in pool.subjects.values() for each in subject.scope)


def assert_scopes_unchanged(pool: Pool, events: Iterable[ev.Event], permission: str) -> None:
    """Check that the events move no VM or disk into or out of any subject's scope.

    Call this for callers below pool-admin. `permission` names the call in the error.

    Raises:
        PermissionDenied: an event would change a user's access rights.
    """
    for event in events:
        if moved := _changed_selectors(pool, event):
            rights = sorted(moved & granted_selectors(pool))
            if rights:
                text = (
                    f"{rights[0]} grants access rights, so changing it requires the role "
                    f"{Role.POOL_ADMIN}"
                )
                raise PermissionDenied(permission, text)


def _changed_selectors(pool: Pool, event: ev.Event) -> set[str]:
    """Return the selectors that an event moves a VM or disk into or out of."""
    match event:
        case gev.VmGroupDestroyed(group=group) if group in pool.vm_groups:
            return {IN_GROUP + pool.vm_groups[group].uuid}
        case gev.VmGroupsSet(vm=ref, groups=groups) if vm := pool.vms.get(ref):
            return {*selectors_of(pool, vm.config, vm.groups)} ^ {
                *selectors_of(pool, vm.config, groups)
            }
        case ev.FieldSet() | ev.MapKeySet() | ev.MapKeyRemoved() if event.field in _SELECTOR_FIELDS:
            if vm := pool.vms.get(VmRef(event.ref)):
                after = _config_after(vm.config, event)
                return {*selectors_of(pool, vm.config)} ^ {*selectors_of(pool, after)}
            if vdi := pool.vdis.get(VdiRef(event.ref)):
                both = (vdi.config, _config_after(vdi.config, event))
                old, new = (DISK_SCOPE.value_in(each.other_config) for each in both)
                return {old} ^ {new}
    return set()


def _config_after(config: Any, event: ev.FieldSet | ev.MapKeySet | ev.MapKeyRemoved) -> Any:
    """Return a config after an edit of its tags or `other_config`. A removed key becomes ""."""
    if isinstance(event, ev.FieldSet):
        return with_changes(config, **{event.field: event.value})
    value = event.value if isinstance(event, ev.MapKeySet) else ""
    return with_changes(config, other_config={**config.other_config, event.key: value})


def create_in_scope(pool: Pool, created: ev.VmCreated, scope: tuple[str, ...]) -> list[ev.Event]:
    """Return the events that create a VM inside its creator's `scope`.

    Tags and folders that would put the VM into another user's scope are removed. If the VM then
    matches none of the creator's selectors, it is given the first one. With an empty scope, the
    event is returned unchanged.
    """
    if not scope:
        return [created]
    config = _without_foreign_selectors(
        created.config, granted_selectors(pool).difference(scope), scope
    )
    first, more = scope[0], list[ev.Event]()
    if {*scope}.isdisjoint(selectors_of(pool, config)):
        if first.startswith(WITH_TAG):
            config = with_changes(config, tags=(*config.tags, first.removeprefix(WITH_TAG)))
        elif first.startswith(IN_FOLDER):
            config = _with_folder(config, first.removeprefix(IN_FOLDER))
        elif group := group_in(pool, first):
            more = [gev.VmGroupsSet(vm=created.vm, groups=(VmGroupRef(group),))]
    return [with_changes(created, config=config), *more]


def _without_foreign_selectors(
    config: VmConfig, others: Collection[str], own: Collection[str]
) -> VmConfig:
    """Return the settings without the tags and folder that match the selectors of other users.

    `others` are those selectors, and `own` the creator's. The folder is retained if the innermost
    granted folder in its path is in `own`.
    """
    folders = _folder_selectors(config.other_config.get(FOLDER, ""))
    # A user whose scope has a parent of the creator's folder has access to its content anyway.
    granted = [each for each in folders if each in others or each in own]
    if granted and granted[-1] not in own:
        config = _with_folder(config, "")
    return with_changes(config, tags=tuple(x for x in config.tags if WITH_TAG + x not in others))


def _with_folder(config: VmConfig, folder: str) -> VmConfig:
    rest = {key: value for key, value in config.other_config.items() if key != FOLDER}
    return with_changes(config, other_config={**rest, FOLDER: folder} if folder else rest)
