"""The pool state against which a transfer is authorized."""

from types import SimpleNamespace
from typing import Any, cast

from pool_master.core.state.pool import Pool
from pool_master.shell.log.writer import Proposal
from pool_master.shell.process.sources import REAL_SOURCES
from pool_master.shell.transfers.access import TransferCaller
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import Role


async def test_a_transfer_decision_sees_the_changes_of_earlier_proposals() -> None:
    """Two imports into one disk may be in one batch: the second must see the first."""
    before, now = Pool(), Pool()
    seen: list[Pool] = []

    async def submit(proposal: Proposal) -> None:
        proposal.decide(now)

    services = SimpleNamespace(writer=SimpleNamespace(pool=before, submit=submit), now=EPOCH)
    session = SimpleNamespace(auth_user_name="root", uuid="s", role=Role.POOL_ADMIN, address="")
    access = SimpleNamespace(sources=REAL_SOURCES)
    requester = SimpleNamespace(services=services, session=session, method="http/test")
    caller = TransferCaller(cast("Any", access), cast("Any", requester), cast("Any", None))

    def decide(pool: Pool, _context: object) -> list[Any]:
        seen.append(pool)
        return []

    await caller.submit(decide)
    assert seen == [now]
    assert seen[0] is now
