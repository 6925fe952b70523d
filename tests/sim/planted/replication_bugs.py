"""Planted bugs in the masters' replication of VMs to other hosts."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.protection.host_replication import failover, replica_builder
from pool_master.core.recovery import restarts
from pool_master.core.rules.replica_queries import replicas_of
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.refs import VmRef

Patch = pytest.MonkeyPatch


def prefers_a_copy_to_a_host_that_returns(patch: Patch) -> None:
    due = failover.decide_automatic_failover

    def hasty(pool: Any, vm: Any, context: Any) -> list[ev.Event]:
        own = replace(context, command_id=f"{context.command_id}/failover/{vm.ref}")
        found = replicas_of(pool, vm)
        return failover.fail_over(pool, own, found[0]) if found else due(pool, vm, context)

    patch.setattr(restarts, "decide_automatic_failover", hasty)


def takes_a_disk_for_copied_that_is_not(patch: Patch) -> None:
    fill = replica_builder._send_disk

    def lazy(pool: Any, vm: Any, order: Any, disks: Any, own: Any) -> Iterator[ev.Event]:
        disk, copy = disks
        if next(iter(order.copies)) == disk.ref:
            yield from fill(pool, vm, order, disks, own)
            return
        size = copy.config.virtual_size
        yield sev.VdiMeasured(
            vdi=copy.ref, virtual_size=size, physical_utilisation=0, content=disk.uuid
        )

    patch.setattr(replica_builder, "_send_disk", lazy)


def says_that_nothing_is_lost(patch: Patch) -> None:
    patch.setattr(failover, "_data_loss", lambda *_: timedelta())


def tidies_up_what_a_lost_host_had(patch: Patch) -> None:
    turn = failover._reverse_replication

    def tidy(pool: Any, vm: Any, replica: Any, context: Any, kept: Any) -> list[ev.Event]:
        *events, last = turn(pool, vm, replica, context, kept=kept)
        order = last.replication  # type: ignore[attr-defined]
        unused = (*order.unused, VmRef(replica.ref))
        return [*events, with_changes(last, replication=with_changes(order, unused=unused))]

    patch.setattr(failover, "_reverse_replication", tidy)
