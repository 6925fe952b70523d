"""Arranges the snapshots of VMs as trees, for `vm list --snapshots` and `vm show`."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from vmpool.client.tables import Records

# The fields that `tree_of` reads.
TREE_FIELDS: Final = ("name_label", "parent", "snapshot_of", "snapshot_time")
CURRENT_STATE: Final = "(current state)"


class TreeLine(NamedTuple):
    """A snapshot or the VM itself. `prefix` draws the branches to the left of its name."""

    prefix: str
    ref: str


def tree_of(vm: str, snapshots: list[str], records: Records) -> Iterator[TreeLine]:
    """Yield a VM's snapshots, given oldest first, and the VM at its position among them.

    Each line follows its parent. Only a branch is indented, so a long chain stays narrow. `vm` is
    left out if `records` lacks it.
    """
    children: dict[str, list[str]] = defaultdict(list)
    known = {*snapshots}
    for ref in (*snapshots, *([vm] if vm in records else [])):
        parent = records[ref]["parent"]
        children[parent if parent in known else ""].append(ref)
    # The stack has the prefixes of a line and of the lines below it. Chains exceed Python's recursion.
    stack = [("", "", "")]
    while stack:
        first, rest, ref = stack.pop()
        if ref:
            yield TreeLine(first, ref)
        for number, child in enumerate(reversed(children[ref])):
            marks = ("├─ ", "│  ") if number else ("└─ ", "   ")
            own, below = marks if len(children[ref]) > 1 else ("", "")
            stack.append((rest + own, rest + below, child))


def trees_of(snapshots: list[str], records: Records) -> Iterator[tuple[str, TreeLine]]:
    """Yield the lines of the trees of all these snapshots, each with the reference of its VM."""
    by_vm: dict[str, list[str]] = defaultdict(list)
    for ref in snapshots:
        by_vm[records[ref]["snapshot_of"]].append(ref)
    for vm in sorted(by_vm, key=lambda x: records.get(x, {}).get("name_label", "").casefold()):
        own = by_vm[vm]
        # The snapshots of all deleted VMs have the same null reference.
        lines = tree_of(vm, own, records) if vm in records else (TreeLine("", x) for x in own)
        yield from ((vm, line) for line in lines)
