"""The table of VM operations: the power states in which each is allowed, and its traits.

Every XenAPI operation has a row, with XenAPI's power states. Every advertised operation also has
traits, which may be empty. Code that needs all operations of one kind must call `operations_with`
instead of listing them.
"""

from enum import Flag, auto
from typing import Final, NamedTuple

from shared.xenapi.enums import PowerState, VmOperation


class Trait(Flag):
    """A property that some VM operations share."""

    # Carried out by the host that runs the domain, and impossible while that host is offline.
    NEEDS_HOST = auto()
    # The domain is about to stop, pause or move to another host, so its devices cannot change.
    ENDS_DOMAIN = auto()
    # Creates a domain with all disks that the VM has at that time, under the incarnation that was
    # assigned when the operation was accepted.
    BOOTS = auto()
    # Stops the existing domain before it boots a new one.
    REBOOTS = auto()
    # Creates a domain from a memory image, under the incarnation that was assigned at acceptance.
    RESTORES = auto()
    # Moves the guest to another host, or its disks to another SR.
    MIGRATES = auto()
    # Saves or transfers the guest's memory, which the platform flags nomigrate and nested-virt
    # forbid.
    MOVES_MEMORY = auto()
    # Until the operation ends, it is unknown whether the VM has a domain or a memory image. It
    # cannot be cancelled, so even a hard shutdown waits for it.
    STATE_UNCERTAIN = auto()
    # Reserves memory on the destination host (I8).
    RESERVES = auto()
    # Expresses the user's intent that the VM should run, or should not run.
    STARTS = auto()
    STOPS = auto()
    # Deletes the memory image if the VM is suspended.
    DISCARDS_IMAGE = auto()
    # Can be cancelled by task.cancel, a hard shutdown or a hard reboot.
    CANCELLABLE = auto()
    # Sends a key or a trigger to the guest. If the guest then stops, that counts as its own action.
    SIGNALS = auto()


class Row(NamedTuple):
    """The power states in which an operation is allowed, and its traits.

    `states` are in the order in which errors list them. `traits` is None for an operation that is
    not implemented, or that needs only the check of its preconditions, such as POWER_STATE_RESET.
    """

    states: tuple[PowerState, ...]
    traits: Trait | None = None


_H, _P, _R, _S = PowerState.HALTED, PowerState.PAUSED, PowerState.RUNNING, PowerState.SUSPENDED
_ALL: Final = (_H, _P, _R, _S)
_Op, _T = VmOperation, Trait
# No traits: the operation is complete once its events are logged, or changes only disks that no
# guest uses.
_PLAIN: Final = Trait(0)
_START: Final = _T.BOOTS | _T.RESERVES | _T.STARTS | _T.CANCELLABLE
_RESUME: Final = _T.RESTORES | _T.STATE_UNCERTAIN | _T.RESERVES | _T.STARTS
_SHUTDOWN: Final = _T.NEEDS_HOST | _T.ENDS_DOMAIN | _T.STOPS
_REBOOT: Final = _T.NEEDS_HOST | _T.ENDS_DOMAIN | _T.BOOTS | _T.REBOOTS
_COPY_MEMORY: Final = _T.NEEDS_HOST | _T.ENDS_DOMAIN | _T.MOVES_MEMORY
_MIGRATE: Final = _COPY_MEMORY | _T.MIGRATES | _T.RESERVES | _T.CANCELLABLE

ROWS: Final[dict[VmOperation, Row]] = {
    _Op.START: Row((_H,), _START),
    _Op.START_ON: Row((_H,), _START),
    _Op.PAUSE: Row((_R,), _T.NEEDS_HOST | _T.ENDS_DOMAIN),
    _Op.UNPAUSE: Row((_P,), _T.NEEDS_HOST),
    _Op.CLEAN_SHUTDOWN: Row((_R,), _SHUTDOWN | _T.CANCELLABLE),
    _Op.HARD_SHUTDOWN: Row((_P, _R, _S), _SHUTDOWN | _T.DISCARDS_IMAGE),
    _Op.SHUTDOWN: Row((_P, _R, _S), _SHUTDOWN | _T.DISCARDS_IMAGE | _T.CANCELLABLE),
    _Op.CLEAN_REBOOT: Row((_R,), _REBOOT | _T.CANCELLABLE),
    _Op.HARD_REBOOT: Row((_P, _R), _REBOOT),
    _Op.SUSPEND: Row((_R,), _COPY_MEMORY | _T.STATE_UNCERTAIN | _T.STOPS),
    _Op.RESUME: Row((_S,), _RESUME),
    _Op.RESUME_ON: Row((_S,), _RESUME),
    _Op.POOL_MIGRATE: Row((_R,), _MIGRATE),
    _Op.MIGRATE_SEND: Row((_H, _R, _S), _MIGRATE),
    _Op.CHANGING_DYNAMIC_RANGE: Row((_H, _R), _T.NEEDS_HOST),
    _Op.CHANGING_MEMORY_LIVE: Row((_R,), _T.NEEDS_HOST),
    _Op.CHANGING_VCPUS_LIVE: Row((_R,), _T.NEEDS_HOST),
    _Op.SEND_SYSRQ: Row((_R,), _T.NEEDS_HOST | _T.SIGNALS),
    _Op.SEND_TRIGGER: Row((_R,), _T.NEEDS_HOST | _T.SIGNALS),
    _Op.SNAPSHOT: Row(_ALL, _T.NEEDS_HOST),
    _Op.CHECKPOINT: Row((_P, _R, _S), _COPY_MEMORY),
    _Op.REVERT: Row(_ALL, _PLAIN),
    _Op.REVERTING: Row(_ALL, _PLAIN),
    _Op.CLONE: Row((_H,), _PLAIN),
    _Op.COPY: Row((_H,), _PLAIN),
    _Op.EXPORT: Row((_H, _S), _PLAIN),
    _Op.METADATA_EXPORT: Row(_ALL, _PLAIN),
    _Op.PROVISION: Row((_H,), _PLAIN),
    _Op.DESTROY: Row((_H, _S), _PLAIN),
    _Op.MAKE_INTO_TEMPLATE: Row((_H,), _PLAIN),
    _Op.CREATE_VTPM: Row((_H,), _PLAIN),
    _Op.CHANGING_MEMORY_LIMITS: Row((_H,), _PLAIN),
    _Op.CHANGING_STATIC_RANGE: Row((_H,), _PLAIN),
    _Op.CHANGING_SHADOW_MEMORY: Row((_H,), _PLAIN),
    _Op.CHANGING_NVRAM: Row((_H,), _PLAIN),
    _Op.CHANGING_VCPUS: Row((_H,)),
    _Op.AWAITING_MEMORY_LIVE: Row((_R,)),
    _Op.CHANGING_SHADOW_MEMORY_LIVE: Row((_R,)),
    _Op.SNAPSHOT_WITH_QUIESCE: Row((_R,)),
    _Op.GET_BOOT_RECORD: Row((_P, _R, _S)),
    _Op.CSVM: Row((_S,)),
    _Op.CREATE_TEMPLATE: Row((_H, _S)),
    _Op.CALL_PLUGIN: Row((_R,)),
    _Op.DATA_SOURCE_OP: Row((_R,)),
    _Op.QUERY_SERVICES: Row(_ALL),
    _Op.POWER_STATE_RESET: Row(_ALL),
    _Op.ASSERT_OPERATION_VALID: Row(_ALL),
    _Op.UPDATE_ALLOWED_OPERATIONS: Row(_ALL),
    _Op.IMPORT: Row(()),
}
TRAITS: Final = {name: row.traits for name, row in ROWS.items() if row.traits is not None}


def operations_with(trait: Trait) -> tuple[VmOperation, ...]:
    """Return the operations that have the trait."""
    return tuple(operation for operation, traits in TRAITS.items() if trait in traits)
