"""Decides on the alerts about channels that cannot deliver, and about their refused recipients.

The alerts are the only state, so a new leader continues with them. Their `about` is the name of the
channel, or CHANNEL/ADDRESS for a recipient.
"""

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

from pool_master.core.rules.alerts import last_alert
from pool_master.core.state.alert import Alert
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.xenapi.enums import AlertStatus

# Two unreliable channels would otherwise report each other's failures forever.
ECHO_INTERVAL: Final = timedelta(hours=1)


def recipient_subject(channel: str, address: str) -> str:
    """Return the `about` of the alert for a recipient of a channel."""
    return f"{channel}/{address}"


def channel_subjects(channel: str, recipients: Collection[str]) -> set[str]:
    """Return the `about` of each alert that a channel can have."""
    return {channel, *(recipient_subject(channel, address) for address in recipients)}


def failure_texts(channel: str, reason: str) -> dict[str, str]:
    """Return the text of the alert for a channel that delivers nothing, by its `about`."""
    return {
        channel: f"The alert channel {channel} cannot deliver notifications: {reason}. The pool "
        "keeps trying. Check the receiver and the channel's settings. `vmpool "
        "pool-send-test-alert` shows the receiver's response."
    }


def refusal_texts(channel: str, statuses: Mapping[str, int]) -> dict[str, str]:
    """Return the text of the alert for each refused recipient, by its `about`."""
    return {
        recipient_subject(channel, address): f"The alert channel {channel} cannot deliver to "
        f"{address}: the mail server refuses this recipient with SMTP status {status}. Remove the "
        "address, or let the server accept it and run `vmpool pool-send-test-alert`."
        for address, status in statuses.items()
    }


def is_news(pool: Pool, about: str, *, unsent: Sequence[Alert], now: datetime) -> bool:
    """Return whether the failure to deliver the `unsent` alerts needs a new alert."""
    last = last_alert(pool, catalog.ALERT_CHANNEL_FAILED, pool.record.uuid, about)
    if last is None or last.is_active:
        return last is None
    is_echo = {x.name for x in unsent} == {catalog.ALERT_CHANNEL_FAILED.name}
    return not is_echo or now - last.resolved_at >= ECHO_INTERVAL


def is_withheld(alert: Alert, channel: str) -> bool:
    """Return whether an alert is about this channel, and is of no use to its recipients.

    They need to know only that another recipient is still refused.
    """
    is_past = alert.status is AlertStatus.RESOLVED
    is_about_recipient = alert.about.startswith(recipient_subject(channel, ""))
    return alert.name == catalog.ALERT_CHANNEL_FAILED.name and (
        alert.about == channel or (is_about_recipient and is_past)
    )
