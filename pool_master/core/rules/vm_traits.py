"""One row for each operation on a VM: in which power states it is allowed, and what kind of operation it is.

Rules: all of XenAPI's operations have a row, with XenAPI's power states. It has traits if this version can do the operation,
by a message or by HTTP; what is advertised has them. Whoever needs those of one kind asks for them by `those`, and lists
none.
"""

from enum import Flag, auto
from typing import Final, NamedTuple

from shared.xenapi.enums import PowerState, VmOperation


class Trait(Flag):
    """Something that is true of some operations."""

    # The host that runs the domain carries it out: it is impossible while that host is lost.
    ON_ITS_HOST = auto()
    # The domain is about to end, or to move to another host: its devices stay as they are.
    ENDS_DOMAIN = auto()
    # Creates a domain with all disks that the VM has by then, under the incarnation that was assigned at acceptance.
    BOOTS = auto()
    # Ends the domain that there is before it boots another.
    REBOOTS = auto()
    # Creates a domain from a memory image, under the incarnation that was assigned at acceptance.
    RESTORES = auto()
    # Takes the guest to another host, or its disks to another SR.
    MIGRATES = auto()
    # Takes the guest's memory elsewhere, which the platform's nomigrate and nested-virt forbid.
    MOVES_MEMORY = auto()
    # Until it ends it is unknown whether the VM has a domain or an image. It cannot be cancelled (XenAPI reference 4.5), so
    # even a hard shutdown waits for it.
    HIDES_GUEST = auto()
    # Reserves memory on the host to which the guest comes (I8).
    RESERVES = auto()
    # By it, users say that the VM is to run, or not to run (XenAPI reference 6.4).
    STARTS = auto()
    STOPS = auto()
    # On a suspended VM it deletes the memory image.
    DISCARDS_IMAGE = auto()
    # task.cancel can end it early, and so does a hard shutdown or reboot (XenAPI reference 1.3).
    CANCELLABLE = auto()
    # Sends the guest a key or a trigger: a guest that ends upon it has done so itself.
    SIGNALS = auto()


class Row(NamedTuple):
    """In which power states an operation is allowed, in the order of the error's text, and what is true of it in flight."""

    states: tuple[PowerState, ...]
    traits: Trait | None = None


_H, _P, _R, _S = PowerState.HALTED, PowerState.PAUSED, PowerState.RUNNING, PowerState.SUSPENDED
_ALL: Final = (_H, _P, _R, _S)
_Op, _T = VmOperation, Trait
# Nothing of the above: it is done with its events, or changes only disks that no guest has.
_PLAIN: Final = Trait(0)
_START: Final = _T.BOOTS | _T.RESERVES | _T.STARTS
_RESUME: Final = _T.RESTORES | _T.HIDES_GUEST | _T.RESERVES | _T.STARTS
_SHUTDOWN: Final = _T.ON_ITS_HOST | _T.ENDS_DOMAIN | _T.STOPS
_REBOOT: Final = _T.ON_ITS_HOST | _T.ENDS_DOMAIN | _T.BOOTS | _T.REBOOTS
_COPY_MEMORY: Final = _T.ON_ITS_HOST | _T.ENDS_DOMAIN | _T.MOVES_MEMORY
_MIGRATE: Final = _COPY_MEMORY | _T.MIGRATES | _T.RESERVES | _T.CANCELLABLE

ROWS: Final[dict[VmOperation, Row]] = {
    _Op.START: Row((_H,), _START),
    _Op.START_ON: Row((_H,), _START),
    _Op.PAUSE: Row((_R,), _T.ON_ITS_HOST | _T.ENDS_DOMAIN),
    _Op.UNPAUSE: Row((_P,), _T.ON_ITS_HOST),
    _Op.CLEAN_SHUTDOWN: Row((_R,), _SHUTDOWN | _T.CANCELLABLE),
    _Op.HARD_SHUTDOWN: Row((_P, _R, _S), _SHUTDOWN | _T.DISCARDS_IMAGE),
    _Op.SHUTDOWN: Row((_P, _R, _S), _SHUTDOWN | _T.DISCARDS_IMAGE | _T.CANCELLABLE),
    _Op.CLEAN_REBOOT: Row((_R,), _REBOOT | _T.CANCELLABLE),
    _Op.HARD_REBOOT: Row((_P, _R), _REBOOT),
    _Op.SUSPEND: Row((_R,), _COPY_MEMORY | _T.HIDES_GUEST | _T.STOPS),
    _Op.RESUME: Row((_S,), _RESUME),
    _Op.RESUME_ON: Row((_S,), _RESUME),
    _Op.POOL_MIGRATE: Row((_R,), _MIGRATE),
    # In XenAPI also while Suspended. Here the memory image of a suspended guest names its disks.
    _Op.MIGRATE_SEND: Row((_H, _R), _MIGRATE),
    _Op.CHANGING_DYNAMIC_RANGE: Row((_H, _R), _T.ON_ITS_HOST),
    _Op.CHANGING_MEMORY_LIVE: Row((_R,), _T.ON_ITS_HOST),
    _Op.CHANGING_VCPUS_LIVE: Row((_R,), _T.ON_ITS_HOST),
    _Op.SEND_SYSRQ: Row((_R,), _T.ON_ITS_HOST | _T.SIGNALS),
    _Op.SEND_TRIGGER: Row((_R,), _T.ON_ITS_HOST | _T.SIGNALS),
    _Op.SNAPSHOT: Row(_ALL, _T.ON_ITS_HOST),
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


def those(trait: Trait) -> tuple[VmOperation, ...]:
    """Return the operations that have the trait."""
    return tuple(operation for operation, traits in TRAITS.items() if trait in traits)
