"""Schedules the failovers of `vmpool site failover`.

The pool's own queue has the same rules (pool_master/core/jobs/failover_queue.py): VMs fail over in
their start order, and a guest that does not shut down delays only its own scope, for a limited
time. Each failover is a generator that yields while it waits for the other pool, so no threads are
needed.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter

from shared.limits.ranges import DELAY_RANGE
from shared.settings.definitions import NEEDS
from shared.xenapi.jobs import (
    CONCURRENT_FAILOVERS_MAX,
    FAILOVER_WAIT_S_MAX,
    SAME_ORDER_WAIT_S_MAX,
)
from shared.xenapi.vm_keys import FOLDER, IN_FOLDER, IN_GROUP, WITH_TAG
from vmpool.backup.site.failover import HANDOVER_POLL_INTERVAL_S
from vmpool.client.api import api
from vmpool.client.api_records import VmRecord
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress


@dataclass(slots=True, eq=False)
class _Entry:
    """The scheduling state of one VM's failover.

    Attributes:
        lane: The VM's site and scopes. The start order applies only among VMs of the same lane.
        rank: The sort key for the start order.
        dependencies: The failovers that must end first, because this VM depends on their VMs.
        steps: The failover's generator, or None before it has begun.
        delay_ends_at: The monotonic time at which the VM's `start_delay` ends, or None until the
            failover has ended.
    """

    ref: str
    record: VmRecord
    lane: tuple[str, frozenset[str]]
    rank: tuple[bool, int]
    dependencies: list[_Entry] = field(default_factory=list)
    steps: Iterator[None] | None = None
    delay_ends_at: float | None = None

    def blocks_successors(self) -> bool:
        """Return whether the failover, or the `start_delay` after it, has yet to end."""
        return self.delay_ends_at is None or time.monotonic() < self.delay_ends_at


def run_in_start_order(
    client: PoolClient,
    progress: Progress,
    vms: list[tuple[str, VmRecord]],
    fail_over: Callable[[str, VmRecord], Iterator[None]],
) -> None:
    """Run the generator `fail_over` to completion for each VM, in the VMs' start order.

    `vms` contains the reference and the record of each VM. A generator yields while it waits, so
    several failovers can overlap. Dependencies and start delays are observed, but a slow failover
    holds back later start orders only for a limited time.
    """
    entries, waited_s = _build_entries(client, vms), 0.0
    while unfinished := [x for x in entries if x.delay_ends_at is None]:
        for entry in unfinished:
            if entry.steps is None and _may_begin(entry, entries, waited_s):
                entry.steps = fail_over(entry.ref, entry.record)
            if entry.steps is None or next(entry.steps, True) is None:
                continue
            delay_s = DELAY_RANGE.clamp(int(entry.record["start_delay"]))
            entry.delay_ends_at = time.monotonic() + delay_s
            if delay_s and any(_follows(x, entry) and x.steps is None for x in entries):
                name = entry.record["name_label"]
                progress.notify(f"Later VMs wait for the start delay of {name} ({delay_s} s)")
        if all(x.delay_ends_at is None for x in unfinished):
            time.sleep(HANDOVER_POLL_INTERVAL_S)
            waited_s += HANDOVER_POLL_INTERVAL_S


def _follows(entry: _Entry, other: _Entry) -> bool:
    """Return whether `entry` has a later start order than `other`.

    The result is False unless both VMs have the same lane: the same primary site and RBAC scopes.
    """
    return other.lane == entry.lane and other.rank < entry.rank


def _may_begin(entry: _Entry, entries: list[_Entry], waited_s: float) -> bool:
    """Return whether a VM's failover may begin, after the run has waited for `waited_s`.

    The failovers of the VM's dependencies must have ended. Until FAILOVER_WAIT_S_MAX, so must the
    failovers and start delays of earlier start orders in its lane. A lane runs one failover at a
    time until SAME_ORDER_WAIT_S_MAX, and then up to CONCURRENT_FAILOVERS_MAX.
    """
    if any(x.delay_ends_at is None for x in entry.dependencies):
        return False
    predecessors = (x for x in entries if _follows(entry, x))
    if waited_s < FAILOVER_WAIT_S_MAX and any(x.blocks_successors() for x in predecessors):
        return False
    running = [x for x in entries if x.lane == entry.lane and x.steps and x.delay_ends_at is None]
    return len(running) < (1 if waited_s < SAME_ORDER_WAIT_S_MAX else CONCURRENT_FAILOVERS_MAX)


def _build_entries(client: PoolClient, vms: list[tuple[str, VmRecord]]) -> list[_Entry]:
    """Return the VMs in start order: negative orders last, and none before its dependencies.

    A VM's rank is raised to that of its dependencies. Dependencies on VMs outside `vms` are
    ignored, and the VMs of a cycle lose their dependencies.
    """
    subjects = api(client).subject.get_all_records().values()
    granted_scopes = frozenset(x for subject in subjects for x in subject["scope"])
    by_uuid = {}
    for ref, record in vms:
        order, scope = (
            int(record["order"]),
            granted_scopes.intersection(_scope_selectors(client, record)),
        )
        lane = record["held_replica"].get("source", ""), scope
        by_uuid[record["uuid"]] = _Entry(ref, record, lane, rank=(order < 0, order))
    needs = {
        uuid: [by_uuid[x] for x in NEEDS.value_in(entry.record["other_config"]) if x in by_uuid]
        for uuid, entry in by_uuid.items()
    }
    graph = {by_uuid[uuid]: needed for uuid, needed in needs.items()}
    for entry in _sort_removing_cycles(graph):
        entry.dependencies = graph[entry]
        entry.rank = max(x.rank for x in (entry, *entry.dependencies))
    return sorted(by_uuid.values(), key=lambda entry: entry.rank)


def _sort_removing_cycles(graph: dict[_Entry, list[_Entry]]) -> list[_Entry]:
    """Return the entries in topological order, removing cycles from `graph`.

    As in the pool, the VMs of a cycle lose all their dependencies.
    """
    while True:
        try:
            return list(TopologicalSorter(graph).static_order())
        except CycleError as cycle:
            graph.update({entry: [] for entry in cycle.args[1]})


def _scope_selectors(client: PoolClient, record: VmRecord) -> Iterator[str]:
    """Yield each scope selector that matches a VM: its tags, groups and enclosing folders."""
    yield from (WITH_TAG + tag for tag in record["tags"])
    yield from (IN_GROUP + api(client).VM_group.get_uuid(x) for x in record["groups"])
    parts = [part for part in record["other_config"].get(FOLDER, "").split("/") if part]
    yield from (f"{IN_FOLDER}/{'/'.join(parts[: depth + 1])}" for depth in range(len(parts)))
