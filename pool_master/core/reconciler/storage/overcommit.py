"""Detects overcommitted SRs, whose disks can grow beyond the SR's capacity.

Thin provisioning allocates space only when guests write, so the virtual sizes can add up to more
than the capacity. Only disks that can grow count. Snapshots and memory images do not, because they
are created and deleted automatically. The resulting event raises an alert.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from shared.xenapi.refs import NULL_VM, SrRef


def decide_overcommit(pool: Pool, _context: Context) -> list[ev.Event]:
    """Return an event for each SR that has become overcommitted, or is no longer.

    ISO libraries are skipped. An SR of unknown size (0) is not overcommitted.
    """
    growth = {sr: _GROWING_DISKS.total(pool, sr) for sr in pool.srs}
    return [
        sev.SrOvercommitChanged(
            sr=sr.ref, growth=growth[sr.ref], is_overcommitted=not sr.is_overcommitted
        )
        for sr in pool.srs.values()
        # A Ceph cluster without a manager reports no size.
        if (0 < sr.physical_size < growth[sr.ref]) != sr.is_overcommitted
        and not type_of(sr).has_isos
    ]


def _sr_if_growing(vdi: Vdi) -> SrRef | None:
    is_written = vdi.managed and not vdi.config.read_only
    can_grow = is_written and not vdi.is_a_snapshot and vdi.image_of == NULL_VM
    return vdi.config.SR if can_grow else None


_GROWING_DISKS: Final = Index[Vdi](
    "vdis", _sr_if_growing, weight_of=lambda x: x.config.virtual_size
)
