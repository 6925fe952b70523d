"""Checks a caller's role against the lowest role of a permission (docs/reference/xenapi.md#sessions-and-roles).

Scopes (scopes.py), protected settings (protected_settings.py) and the objects that a replicator
account may access (replicator.py) have additional checks.
"""

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Final

from pool_master.core.rules.access.replicator import ACCESS_CHECKS
from shared.xenapi.enums import Role
from shared.xenapi.errors import PermissionDenied, RoleNotFound
from shared.xenapi.refs import RoleRef, role_ref

ROLE_REFS: Final = {role: role_ref(role) for role in Role}


def is_allowed(held: Role, least: Role, permission: str) -> bool:
    """Return whether the role `held` includes `least`, the lowest role that has `permission`.

    The replicator role is outside the hierarchy, and has its own list of permissions.
    """
    return permission in ACCESS_CHECKS if held is Role.REPLICATOR else held.includes(least)


def assert_role(held: Role, least: Role, permission: str) -> None:
    """Check that the role `held` has `permission`, for which `least` is the lowest role.

    Raises:
        PermissionDenied: the role is insufficient.
    """
    if not is_allowed(held, least, permission):
        raise PermissionDenied(permission, f"requires the role {least}, but the caller has {held}")


def role_for(key: str, keys: Mapping[str, Role], default: Role) -> Role:
    """Return the role that is required to write a map key.

    `keys` maps glob patterns, such as `x.*`, to roles. The first match wins. If no pattern matches,
    the result is `default`.
    """
    fits = (role for name, role in keys.items() if fnmatchcase(key, name))
    return next(fits, default)


def highest(roles: Iterable[Role]) -> Role | None:
    """Return the highest of the roles, or None if there are none."""
    order = tuple(Role)
    return max(roles, key=order.index, default=None)


def role_of(ref: RoleRef) -> Role:
    """Return the role with this reference.

    Raises:
        RoleNotFound: the reference is not that of a role that users can have.
    """
    for role, known in ROLE_REFS.items():
        if known == ref:
            return role
    raise RoleNotFound()
