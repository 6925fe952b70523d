"""The table of the operation matrix: its dimensions, its refusals and its missing cells.

A cell is one operation on one kind of VM, in one power state, on one type of storage. Each cell
works with default options, unless REFUSALS or MISSING selects it. The tests run the cells, and
`poe docs` writes docs/reference/operations.md from this module.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import combinations, product
from typing import Final, NamedTuple


class Kind(Enum):
    """A kind of VM."""

    CLOUD = "cloud image"
    ISO = "ISO inserted"
    WINDOWS = "UEFI, TPM and SATA"
    SNAPSHOTS = "snapshots, also with memory"
    LINKED = "linked clone"
    TWO_SRS = "disks on two SRs"
    HUGE = "sparse disk of 4 TiB"
    PROTECTED = "backup schedule and replica"
    ADOPTED = "adopted"
    USB = "USB device"
    TEMPLATE = "template"


class State(Enum):
    """A power state, with XenAPI's name."""

    RUNNING = "Running"
    HALTED = "Halted"
    SUSPENDED = "Suspended"


class Storage(Enum):
    """The type of the SR that holds the VM's first disk, and is the pool's default SR."""

    LOCAL = "local storage"
    DIRECTORY = "shared directory"
    LVM = "shared LVM"
    CEPH = "Ceph"


class Operation(Enum):
    """An operation, and the commands that perform it."""

    MOVE_HOST = "Move to another host", "vm migrate VM --to HOST"
    MOVE_SR = "Move to another SR", "vm migrate VM --to HOST --sr SR", "vdi migrate VDI --sr SR"
    EVACUATE = "Evacuate the host", "host evacuate HOST --all"
    SNAPSHOT = "Take a snapshot", "vm snapshot VM NAME"
    REVERT = "Revert", "vm revert SNAPSHOT"
    CLONE = "Clone", "vm clone VM NAME"
    RESIZE = "Resize", "vm set VM --memory SIZE --vcpus N", "vdi resize VDI SIZE"
    BACKUP = "Back up and restore", "backup run --vm VM", "backup restore VM"
    RESTORE_IN_PLACE = "Restore in place", "backup restore VM --in-place"
    REPLICATE = "Replicate and fail over", "vm replicate VM", "vm failover VM"
    EXPORT = "Export and import", "vm export VM FILE", "vm import FILE"
    DELETE = "Delete", "vm destroy VM --disks"


class Cell(NamedTuple):
    """One value of each dimension."""

    storage: Storage
    kind: Kind
    state: State
    operation: Operation

    def __str__(self) -> str:
        return "-".join(value.name.lower() for value in self)


Value = Storage | Kind | State | Operation


@dataclass(frozen=True, slots=True)
class Cells:
    """The cells that have one of `values` in each dimension that `values` mentions."""

    values: tuple[Value, ...]

    def __contains__(self, cell: Cell) -> bool:
        return all(value in self.values or not self.of(type(value)) for value in cell)

    def of(self, dimension: type[Value]) -> list[Value]:
        """Return the selected values of a dimension, or [] if it is not restricted."""
        return [value for value in self.values if isinstance(value, dimension)]


def cells(*values: Value) -> Cells:
    return Cells(values)


@dataclass(frozen=True, slots=True)
class Refusal:
    """A justified refusal.

    Attributes:
        message: A part of the error message, such as the XenAPI error code.
        advice: The command or the option that the error message must name. The tests run that
            command or add that option, and then repeat the refused command, which must succeed.
    """

    cells: Cells
    message: str
    reason: str
    advice: str


@dataclass(frozen=True, slots=True)
class Missing:
    """Cells that should work, but do not. The tests fail if one of these cells works."""

    cells: Cells
    problem: str


K, S, O = Kind, State, Operation  # noqa: E741 - short names keep the lists readable

# The combinations that cannot exist.
IMPOSSIBLE: Final = {
    cells(K.TEMPLATE, S.RUNNING, S.SUSPENDED): "A template is always halted.",
    cells(K.USB, S.SUSPENDED): "A VM with a USB device cannot be suspended, because the device's "
    "state cannot be saved.",
}

REFUSALS: Final = (
    Refusal(
        cells(K.ISO, O.MOVE_HOST),
        "will be ejected",
        "The destination lacks the ISO, and the guest may still need it.",
        "--yes",
    ),
    Refusal(
        cells(K.USB, O.MOVE_HOST, O.EVACUATE, O.REPLICATE),
        "VUSB",
        "Only one host has the USB device.",
        "vm remove-usb VM",
    ),
    Refusal(
        cells(K.TEMPLATE, O.SNAPSHOT, O.REVERT, O.RESTORE_IN_PLACE, O.REPLICATE),
        "VM_IS_TEMPLATE",
        "A template never runs, so it has no changes to undo and no guest to fail over.",
        "template-param-set uuid=VM is-a-template=false",
    ),
    Refusal(
        cells(S.RUNNING, O.DELETE, O.REPLICATE),
        "VM_BAD_POWER_STATE",
        "A deletion or a failover would take the disks from a guest that is writing to them.",
        "vm stop VM",
    ),
    Refusal(
        cells(S.SUSPENDED, O.RESTORE_IN_PLACE, O.REPLICATE),
        "VM_BAD_POWER_STATE",
        "After a restore or a failover, the saved memory would not match the disks.",
        "vm poweroff VM",
    ),
)

MISSING: Final[tuple[Missing, ...]] = ()

EXCEPTIONS: Final = (*(x.cells for x in REFUSALS), *(x.cells for x in MISSING))


def all_cells() -> list[Cell]:
    """Return every possible cell, sorted by storage."""
    every = map(Cell._make, product(Storage, Kind, State, Operation))
    return [cell for cell in every if not any(cell in each for each in IMPOSSIBLE)]


def spread(storage_count: int) -> list[Cell]:
    """Return the cells of each kind, state and operation on this many types of storage.

    The types rotate. Even with one, each of them meets each pair of a state and an operation.
    """

    def turn(cell: Cell) -> int:
        return sum([*type(value)].index(value) for value in cell) % len(Storage)

    return [cell for cell in all_cells() if turn(cell) < storage_count]


def pairwise(candidates: Sequence[Cell], *, is_short: bool = False) -> list[Cell]:
    """Return few of the candidates that together have each pair of values that any candidate has.

    The selection is greedy and deterministic. It also has a cell of each refusal and of each missing
    entry, and keeps the order of the candidates. With `is_short`, it may lack pairs of a kind and an
    operation.
    """
    pairs = {cell: pairs_of(cell, is_short=is_short) for cell in candidates}
    uncovered = set().union(*pairs.values())
    chosen = set[Cell]()
    # The two largest dimensions decide the number of cells, so choose one cell for each such pair.
    for kind, operation in () if is_short else product(Kind, Operation):
        group = [x for x in candidates if x.kind is kind and x.operation is operation]
        if group:
            # The rotation spreads the cells that add no further pair over storage and states.
            best = max(_rotated(group, len(chosen)), key=lambda x: len(pairs[x] & uncovered))
            chosen.add(best)
            uncovered -= pairs[best]
    for entry in EXCEPTIONS:
        if not any(cell in entry for cell in chosen):
            chosen.update([x for x in candidates if x in entry][:1])
    while uncovered:
        best = max(candidates, key=lambda x: len(pairs[x] & uncovered))
        chosen.add(best)
        uncovered -= pairs[best]
    return [cell for cell in candidates if cell in chosen]


def pairs_of(cell: Cell, *, is_short: bool) -> set[tuple[str, str]]:
    """Return the pairs of the cell's values. See `pairwise`."""
    omitted = {(str(cell.kind), str(cell.operation))} if is_short else set()
    return set(combinations(map(str, cell), 2)) - omitted


def _rotated(group: list[Cell], steps: int) -> Iterable[Cell]:
    first = steps * 5 % len(group)
    return group[first:] + group[:first]
