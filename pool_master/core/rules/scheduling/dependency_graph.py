"""The graph of the `needs` settings of all VMs, evaluated in time linear in its size.

Any VM administrator can build a graph with thousands of VMs, and one decision asks about each of
them. A VM is therefore evaluated once, after the VMs that it needs, and the graph is cached until a
setting changes. Nothing here is recursive.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from pool_master.core.state.derived import Index, cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.settings.definitions import NEEDS, NEEDS_MAX, READY_WAIT
from shared.xenapi.refs import VmRef

# This limit only keeps the sum in range. A restart stops waiting much earlier (wait_limits.py).
CHAIN_WAIT_MAX_S: Final = 86_400


class NeedsNode(NamedTuple):
    """A VM in the graph of `needs` settings.

    `needed` is empty for a VM in a cycle. `order` is its position in the start order.
    `chain_wait_s` is its own `ready-wait-s` plus the `chain_wait_s` of each VM that it needs.
    """

    needed: tuple[VmRef, ...]
    order: tuple[bool, int, int]
    chain_wait_s: int


_DEPENDENTS: Final = Index[Vm]("vms", lambda vm: NEEDS.key in vm.config.other_config)


def node_of(pool: Pool, ref: VmRef) -> NeedsNode:
    """Return the VM's node in the dependency graph."""
    if NEEDS.key in pool.vms[ref].config.other_config:
        return _graph(pool)[ref]
    return _own_node(pool, ref)


@cached
def _graph(pool: Pool) -> dict[VmRef, NeedsNode]:
    """Return the nodes of all VMs with a `needs` setting, and of the VMs that they need."""
    nodes: dict[VmRef, NeedsNode] = {}
    for ref in _DEPENDENTS.refs(pool):
        if ref not in nodes:
            _evaluate_from(pool, ref, nodes)
    return nodes


def prepare_graph(pool: Pool) -> Iterator[object]:
    """Compute the cached graph and its index, and yield after each."""
    yield _DEPENDENTS.total(pool)
    yield _graph(pool)


def is_guest(vm: Vm) -> bool:
    """Return whether the VM can run, that is, it is not a template, snapshot or control domain."""
    return not (vm.config.is_a_template or vm.is_a_snapshot or vm.is_control_domain)


def depends_on(pool: Pool, start: VmRef, target: VmRef, visited: set[VmRef]) -> bool:
    """Return whether `start` is `target`, or needs it directly or through other VMs.

    `visited` holds the VMs from which earlier calls did not reach `target`. This call adds to it.
    """
    pending = [start]
    while pending:
        if (ref := pending.pop()) == target:
            return True
        if ref not in visited:
            visited.add(ref)
            pending += _parse_needs(pool, ref)
    return False


@cached
def _parse_needs(pool: Pool, ref: VmRef) -> tuple[VmRef, ...]:
    uuids = dict.fromkeys(NEEDS.value_in(pool.vms[ref].config.other_config)[:NEEDS_MAX])
    return tuple(needed for uuid in uuids if (needed := _guest_with(pool, uuid)))


@cached
def _guest_with(pool: Pool, uuid: str) -> VmRef | None:
    vm = pool.vm_of_uuid(uuid)
    return vm.ref if vm is not None and is_guest(vm) else None


def _evaluate_from(pool: Pool, root: VmRef, nodes: dict[VmRef, NeedsNode]) -> None:
    """Add the nodes of all VMs that `root` reaches to `nodes`.

    This is Gabow's path-based search for strongly connected components. `unfinished` holds the
    visited VMs without a node, and `starts` the positions in it at which a component may begin.
    """
    edges: dict[VmRef, tuple[VmRef, ...]] = {}
    position: dict[VmRef, int] = {}
    unfinished: list[VmRef] = []
    starts: list[int] = []
    path: list[tuple[VmRef, Iterator[VmRef]]] = []

    def visit(ref: VmRef) -> None:
        edges[ref], position[ref] = _parse_needs(pool, ref), len(unfinished)
        unfinished.append(ref)
        starts.append(position[ref])
        path.append((ref, (each for each in edges[ref] if each not in nodes)))

    visit(root)
    while path:
        ref, remaining = path[-1]
        needed = next(remaining, None)
        if needed is None:
            path.pop()
            if starts[-1] == position[ref]:
                component = unfinished[starts.pop() :]
                del unfinished[position[ref] :]
                is_cycle = len(component) > 1 or ref in edges[ref]
                needs = () if is_cycle else edges[ref]
                for member in component:
                    nodes[member] = _build_node(pool, member, {x: nodes[x] for x in needs})
        elif needed in position:
            while starts[-1] > position[needed]:
                starts.pop()
        else:
            visit(needed)


@cached
def _own_node(pool: Pool, ref: VmRef) -> NeedsNode:
    """Return the node that the VM would have if it needed no other VM."""
    config = pool.vms[ref].config
    wait_s = min(READY_WAIT.value_in(config.other_config), CHAIN_WAIT_MAX_S)
    return NeedsNode((), (config.order < 0, config.order, 0), wait_s)


def _build_node(pool: Pool, ref: VmRef, needed: dict[VmRef, NeedsNode]) -> NeedsNode:
    _, order, wait_s = _own_node(pool, ref)
    if nodes := needed.values():
        is_negative, number, depth = max(node.order for node in nodes)
        order = max(order, (is_negative, number, depth + 1))
        wait_s += sum(node.chain_wait_s for node in nodes)
    return NeedsNode(tuple(needed), order, min(wait_s, CHAIN_WAIT_MAX_S))
