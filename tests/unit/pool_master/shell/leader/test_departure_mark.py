"""A VM leaves only after one of the pool's SRs has stored its mark."""

from collections.abc import Callable
from typing import cast

import pytest

from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.leader.departure_mark import DepartureMark
from shared.protocol.sr_generations import GENERATIONS_CAPABILITY
from shared.protocol.sr_marks import MarkResult, SetMark, departure_mark
from shared.xenapi.errors import SrBackendFailure
from tests.support.facts import VM, host_described
from tests.support.rewound_pool import RewoundPool
from tests.support.storage import SR_UUID


class Hosts:
    """Hosts that store marks, except in the SRs for which `is_full` holds."""

    def __init__(self, is_full: Callable[[str], bool] = lambda _: False) -> None:
        self.is_full, self.marks = is_full, set[tuple[str, str]]()
        self.mark = DepartureMark(cast("HostQueries", self), VM)

    async def query(self, _host: object, request: SetMark, *_: object) -> MarkResult:
        if self.is_full(uuid := request.storage.sr_uuid):
            return MarkResult(error="no space left")
        (self.marks.add if request.is_set else self.marks.discard)((uuid, request.mark))
        return MarkResult()


def a_pool() -> Pool:
    hosts = (host_described(x, capabilities=(GENERATIONS_CAPABILITY,)) for x in (1, 2))
    return RewoundPool().example.and_given(*hosts).pool


@pytest.mark.parametrize("has_left", [False, True])
async def test_the_mark_remains_only_if_the_vm_has_left(*, has_left: bool) -> None:
    hosts, pool = Hosts(), a_pool()
    await hosts.mark.store(pool)
    assert hosts.marks == {(SR_UUID, departure_mark(VM))}
    if has_left:
        del pool.vms[VM]
    await hosts.mark.remove_if_stayed(pool)
    assert bool(hosts.marks) == has_left


async def test_another_sr_stores_the_mark_if_that_of_the_vm_is_full() -> None:
    hosts = Hosts(is_full=lambda uuid: uuid == SR_UUID)
    await hosts.mark.store(a_pool())
    assert len(hosts.marks) == 1


async def test_the_migration_fails_if_no_sr_stores_the_mark() -> None:
    with pytest.raises(SrBackendFailure, match="no space left"):
        await Hosts(is_full=lambda _: True).mark.store(a_pool())
