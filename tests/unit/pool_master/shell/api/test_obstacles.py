"""A call that would change thousands of objects at once is carried out in short steps."""

from types import SimpleNamespace
from typing import Any

import pytest

from pool_master.core.log.context import Context
from pool_master.core.log.events import Actor, Event
from pool_master.core.storage import sr
from pool_master.shell.api import dispatch
from pool_master.shell.log.writer import Proposal
from shared.xenapi.refs import NULL_VDI, VdiRef, derive_ref
from tests.support.logins import LoginPool
from tests.support.storage import SR, an_sr, vdi_created


class PoolWithChains(LoginPool):
    """A pool with an unplugged SR of 20 images. `batches` are the sizes of its decisions."""

    term, tail = 1, SimpleNamespace(position=1)

    def __init__(self) -> None:
        refs = [VdiRef(derive_ref(str(number), "VDI")) for number in range(20)]
        images: list[Event] = [
            vdi_created(ref, parent=refs[n - 1] if n % 4 else NULL_VDI)
            for n, ref in enumerate(refs)
        ]
        super().__init__(*an_sr(), *images)
        self.batches: list[int] = []

    def context(self, command_id: str, label: str, actor: Actor) -> Context:
        return Context(command_id=command_id, now=self.now, actor=actor, label=label)

    def enqueue(self, proposal: Proposal) -> Any:
        before = len(self.pool.vdis)
        done = super().enqueue(proposal)
        self.batches.append(before - len(self.pool.vdis))
        assert all(x.parent in {NULL_VDI, *self.pool.vdis} for x in self.pool.vdis.values())
        return done


async def test_a_large_sr_is_forgotten_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sr, "FORGOTTEN_IMAGES_MAX", 3)
    monkeypatch.setattr(dispatch, "RETRY_DELAY_MIN_S", 0.001)
    await (pool := PoolWithChains()).start_leader()
    first = len(pool.log)
    await pool.call("SR.forget", pool.root, SR)
    assert not pool.pool.vdis
    assert not pool.pool.srs
    assert max(pool.batches) == 3
    assert {x.actor.name for x in pool.log[first:]} == {"root"}
