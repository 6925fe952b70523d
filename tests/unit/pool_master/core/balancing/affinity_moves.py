"""Runs the controller that migrates VMs to satisfy affinity rules."""

from pool_master.core.balancing.affinity_moves import decide_moves
from pool_master.core.log.context import Context
from pool_master.core.state.task import Operation
from shared.protocol.codec import datetime_from_us
from shared.settings.definitions import FAILBACK_DELAY
from shared.xenapi.refs import HostRef, VmRef
from tests.support.facts import MASTER
from tests.support.spec import Example

WAIT_S = FAILBACK_DELAY.default


def look(example: Example) -> dict[VmRef, HostRef]:
    """The leader looks once; return which VMs begin to move, and where to."""
    before = set(example.pool.in_flight(Operation))
    context = Context(
        command_id=f"places/{example.pool.sequence}",
        now=datetime_from_us(example.now_us),
        actor=MASTER,
        label="places",
    )
    example.record(decide_moves(example.pool, context), MASTER)
    begun = example.pool.in_flight(Operation)
    return {x.vm: x.destination for task, x in begun.items() if task not in before}
