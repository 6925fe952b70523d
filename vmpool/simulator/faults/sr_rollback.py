"""The fault that replaces an SR by an earlier copy. clients/storage_admin.py injects it."""

import random
from dataclasses import dataclass

from vmpool.simulator.faults.fault import Fault


@dataclass(frozen=True, slots=True, kw_only=True)
class SrRollback(Fault):
    """A copy of an SR is taken at the start, and replaces the SR at some time before the end.

    Attributes:
        age_s: the least age of the copy.
        unnoticed_s: the time from the replacement until the operator acts.
        returns: the operator brings the current storage back, unless a guest runs on the copy.
    """

    age_s: float
    unnoticed_s: float
    returns: bool = False


def draw_sr_rollback(seed: int, duration_s: float) -> SrRollback:
    """Return the fault for a seed whose fault phase has this length."""
    rng = random.Random(f"SR rollback/{seed}")
    at = round(rng.uniform(0.0, 0.3) * duration_s, 3)
    return SrRollback(
        at=at,
        lasts=round(0.8 * duration_s - at, 3),
        age_s=round(rng.uniform(0.02, 0.3) * duration_s, 3),
        unnoticed_s=round(rng.uniform(0.0, 0.15) * duration_s, 3),
        returns=rng.random() < 0.4,
    )
