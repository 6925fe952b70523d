"""The record of a protected VM that does not run."""

from datetime import datetime

from msgspec import Struct

from shared.protocol.codec import EPOCH


class Downtime(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The time since which a protected VM is down, and the alerts that were raised about it.

    `alerts` is their number. `alerted_at` and `cause` belong to the last one.
    """

    since: datetime
    alerts: int = 0
    alerted_at: datetime = EPOCH
    cause: str = ""
