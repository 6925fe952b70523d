"""Pauses high availability for one step of a patch run, without shortening a user's pause.

The pool's other_config records that the run has begun the pause, so the next leader's machine can
end it.
"""

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

from shared.settings.definitions import PAUSED_FOR_PATCH
from vmpool.client.pool_client import PoolClient

# A pause that ends at another time than recorded is a user's. The clocks may differ by this much.
TOLERANCE_S: Final = 60


def pause_ha(seconds: float, client: PoolClient, *, slack_s: float = 0.0) -> None:
    """Pause HA for this long if it is enabled, unless a pause ends at most `slack_s` earlier."""
    ((ref, pool),) = client.call("pool.get_all_records").items()
    until_s, now_s = _paused_until_s(pool), time.time()
    if not pool["ha_enabled"] or until_s >= now_s + seconds - slack_s:
        return
    # A key that has outlived its pause says nothing about a later one.
    users_s, own_s = _recorded(pool)
    users_s = users_s if abs(until_s - own_s) <= TOLERANCE_S else until_s
    client.set_other_config_key(
        "pool", ref, PAUSED_FOR_PATCH.key, f"{users_s} {int(now_s + seconds)}"
    )
    client.call("pool.pause_ha", int(seconds))


def extend_pause(seconds: float, client: PoolClient) -> None:
    """Call `pause_ha` if its earlier pause is still in effect."""
    (pool,) = client.call("pool.get_all_records").values()
    _, own_s = _recorded(pool)
    if own_s and abs(_paused_until_s(pool) - own_s) <= TOLERANCE_S:
        pause_ha(seconds, client)


def resume_ha(client: PoolClient) -> None:
    """End the pause that `pause_ha` has begun. What remains of a user's pause continues."""
    ((ref, pool),) = client.call("pool.get_all_records").items()
    users_s, own_s = _recorded(pool)
    if not own_s:
        return
    if pool["ha_enabled"] and abs(_paused_until_s(pool) - own_s) <= TOLERANCE_S:
        client.call("pool.pause_ha", max(0, int(users_s - time.time())))
    client.set_other_config_key("pool", ref, PAUSED_FOR_PATCH.key, "")


def _recorded(pool: Mapping[str, Any]) -> tuple[int, int]:
    """Return the Unix times at which the user's pause and the run's pause end; 0 for none."""
    users, _, own = PAUSED_FOR_PATCH.value_in(pool["other_config"]).partition(" ")
    return (int(users), int(own)) if users.isdecimal() and own.isdecimal() else (0, 0)


def _paused_until_s(pool: Mapping[str, Any]) -> int:
    text = str(getattr(pool["ha_paused_until"], "value", pool["ha_paused_until"]))
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp())
