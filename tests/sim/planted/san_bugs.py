"""Planted bugs in storage fencing, one for each of the invariants I38 to I43."""

from collections.abc import Collection

import pytest

from pool_master.core.log.sr_access_events import SrHostFenced
from pool_master.core.rules.storage import sr_access as rules
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_access import SrAccess
from pool_master.core.storage import sr_access as decisions
from vmpool.simulator.memory.lvm import MemoryLvm

Patch = pytest.MonkeyPatch


def grants_volumes_of_unfenced_hosts(patch: Patch) -> None:
    patch.setattr(rules, "claim_conflicts", lambda *_: [])


def ignores_orphaned_lvm_processes(patch: Patch) -> None:
    async def is_changing(_self: MemoryLvm, _group_name: str) -> bool:
        return False

    patch.setattr(MemoryLvm, "is_changing", is_changing)


def frees_extents_that_others_map(patch: Patch) -> None:
    lock_conflicts = rules.lock_conflicts

    def only_the_lock(pool: Pool, own: SrAccess, _frees: Collection[str]) -> list[rules.Conflict]:
        return lock_conflicts(pool, own, ())

    patch.setattr(rules, "lock_conflicts", only_the_lock)


def records_fencing_without_preemption(patch: Patch) -> None:
    def record_as_fenced(self: decisions._Decision, access: SrAccess, reason: str) -> None:
        self._draft.add(decisions._event(SrHostFenced, access, evidence=reason))

    patch.setattr(decisions._Decision, "_revoke", record_as_fenced)


def fences_living_hosts(patch: Patch) -> None:
    patch.setattr(rules, "is_dead", lambda *_: True)


def issues_a_key_despite_stale_mappings(patch: Patch) -> None:
    patch.setattr(rules, "stale_volumes", lambda *_: ())
