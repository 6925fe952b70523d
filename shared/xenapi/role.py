"""The enumeration of roles. The `vmpool` command needs it, and enums.py is slow to import."""

from enum import StrEnum


class Role(StrEnum):
    """XenAPI's roles, from least to most privileged.

    Each role includes the permissions of the roles before it. REPLICATOR is a vmpool extension for
    another pool that replicates VMs to this one; core/rules/access/replicator.py defines its
    permissions.
    """

    REPLICATOR = "replicator"
    READ_ONLY = "read-only"
    VM_OPERATOR = "vm-operator"
    VM_ADMIN = "vm-admin"
    VM_POWER_ADMIN = "vm-power-admin"
    POOL_OPERATOR = "pool-operator"
    POOL_ADMIN = "pool-admin"

    def includes(self, other: Role) -> bool:
        """Return whether this role has all the permissions of `other`."""
        order = tuple(Role)
        return order.index(other) <= order.index(self)
