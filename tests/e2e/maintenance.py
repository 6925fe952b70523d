"""Plans and connection settings for tests that update or remove machines."""

from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from tests.support.pool import RunningPool
from vmpool.client.settings import Target
from vmpool.machine.config.plan import Machine, new_plan
from vmpool.machine.joining.plan_store import PLAN, PlanStore

# More data than the buffers of an unread connection can hold.
UNREAD_BYTES: Final = 32 << 20


def target_of(pool: RunningPool) -> Target:
    return Target(
        servers=(pool.server,),
        user=pool.user,
        password=pool.password,
        ca_file="",
        is_insecure=False,
    )


def plan_of(root: Path, addresses: list[str]) -> PlanStore:
    """Store a master's plan of a pool with machines at these addresses."""
    machines = [Machine(name=f"m{each.split('.')[-1]}", address=each) for each in addresses]
    plan = replace(new_plan("test", 1), machines=machines)
    (root / PLAN).parent.mkdir(parents=True)
    (root / PLAN).write_bytes(msgspec.json.encode(plan))
    return PlanStore(root)
