"""Reserves host memory for the metadata caches of a VM's large disks.

A start records the amount in `platform:metadata-cache`, which is part of the VM's overhead. The
caches are optional: they get only memory that the host and the failover plan can spare.

See docs/design/storage.md#qemus-settings.
"""

from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.capacity.placement import memory_available, memory_needed
from pool_master.core.rules.device_addresses import set_platform_key
from pool_master.core.rules.storage.disks import backing_locations, disks_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.storage.metadata_cache import (
    METADATA_CACHE,
    MIB,
    full_cache_bytes,
)
from shared.storage.sr_types import QCOW2
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan
from shared.xenapi.refs import NULL_HOST

# A backup takes its snapshot before the previous one is merged.
SPARE_IMAGES: Final = 2
# A VM's caches get at most this part of its memory, or LIMIT_BYTES_MIN if that is more.
LIMIT_DIVISOR: Final = 8
LIMIT_BYTES_MIN: Final = 1024 * MIB
# They also get at most this part of the host's free memory, because other VMs may start next.
FREE_DIVISOR: Final = 4


def without_metadata_cache(pool: Pool, context: Context, vm: Vm) -> Pool:
    """Return the pool without the VM's reservation, in which its start must be decided.

    A cache therefore never prevents a start, or changes its host.
    """
    if not (released := _release(vm)):
        return pool
    draft = Draft(pool, context)
    draft.add(*released)
    return draft.pool


def with_metadata_cache(
    pool: Pool, context: Context, vm: Vm, start: list[ev.Event]
) -> list[ev.Event]:
    """Return the events of a `start`, after those that renew the VM's reservation."""
    if wanted := _wanted_bytes(pool, vm):
        draft = Draft(pool, context)
        draft.add(*_release(vm), *start)
        if _can_spare(draft.pool, context, draft.pool.vms[vm.ref], wanted):
            return [*_reserve(vm, wanted), *start]
    return [*_release(vm), *start]


def _wanted_bytes(pool: Pool, vm: Vm) -> int:
    """Return the memory for as many images of the VM's disks as its limit allows."""
    limit, total = max(LIMIT_BYTES_MIN, vm.config.memory_static_max // LIMIT_DIVISOR), 0
    for vbd in disks_of(pool, vm):
        vdi = pool.vdis.get(vbd.config.VDI)
        if vdi and vdi.format == QCOW2 and (each := full_cache_bytes(vdi.config.virtual_size)):
            images = 1 + len(backing_locations(pool, vdi)) + SPARE_IMAGES
            total += each * min(images, limit // each)
    return min(total, limit)


def _can_spare(pool: Pool, context: Context, vm: Vm, size: int) -> bool:
    """Return whether a VM whose start is accepted can get `size` further bytes."""
    # A cache is not worth the plan, even in a pool that allows overcommitment.
    strict, field = Draft(pool, context), "ha_allow_overcommit"
    strict.add(ev.FieldSet(object_class="pool", ref=pool.record.ref, field=field, value=False))
    try:
        guard_failover_plan(strict.pool, _reserve(vm, size), context)
    except HaOperationWouldBreakFailoverPlan:
        return False
    # Any VM that still waits for its restart may need this host.
    others = (pool.vms[x.vm] for x in pool.restarts.values() if x.host == NULL_HOST)
    waiting = sum(memory_needed(x) for x in others if not x.current_operations)
    return (
        size <= (memory_available(pool, vm.scheduled_to_be_resident_on) - waiting) // FREE_DIVISOR
    )


def _reserve(vm: Vm, size: int) -> list[ev.Event]:
    return set_platform_key(vm, METADATA_CACHE, str(size // MIB))


def _release(vm: Vm) -> list[ev.Event]:
    removed = ev.MapKeyRemoved(object_class="VM", ref=vm.ref, field="platform", key=METADATA_CACHE)
    return [removed] if METADATA_CACHE in vm.config.platform else []
