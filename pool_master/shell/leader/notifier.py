"""Delivers alerts through every channel, at least once and with deduplication.

A leader can fail while it sends a notification, and its successor cannot know whether that arrived.
The leader therefore records which alerts a notification contains before sending it
(`AlertNotificationStarted`), and records the delivery afterwards (`AlertNotificationSent`). A
failing channel is retried with exponential backoff, and does not delay the other channels.

Notifications are rate-limited, so that an outage does not cause hundreds of emails. After BURST_MAX
notifications within an hour, a channel sends at most one every THROTTLED_INTERVAL_S.

Safety: no alert is lost, because only `AlertNotificationSent` advances a channel's position. A new
leader repeats an unconfirmed notification with the same content and ID, so receivers can drop the
duplicate.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import structlog

from pool_master.core.api.alerts.notifications import (
    Notification,
    last_silenced_position,
    next_notification,
    summary_day,
    web_ui_url,
)
from pool_master.core.hosts.quorum import Masters
from pool_master.core.log.events import Actor, ActorKind, MapKeySet
from pool_master.core.state.alert import AlertNotificationSent, AlertNotificationStarted
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.channels import Channel, DeliveryFailed, summary_times
from pool_master.shell.leader.standbys import MasterStatusReader
from pool_master.shell.log.changes import ANY, ChangeNotifier
from pool_master.shell.log.writer import Proposal, Writer
from shared.messaging.bus import BusUnavailable
from shared.process.backoff import Backoff
from shared.protocol.codec import datetime_from_us
from shared.settings.definitions import ALERT_SECRETS
from shared.xenapi.errors import XenApiError

log = structlog.get_logger(__name__)

# Alerts that occur within this time are sent in one notification.
BATCH_DELAY_S: Final = 2.0
POLL_INTERVAL_S: Final = 60.0
RETRY_DELAY_S_MIN: Final = 2.0
RETRY_DELAY_S_MAX: Final = 300.0
BURST_MAX: Final = 5
BURST_WINDOW_S: Final = 3_600.0
THROTTLED_INTERVAL_S: Final = 600.0


def throttle_delay_s(sent_at: Sequence[float]) -> float:
    """Return how long the rate limit delays the next notification, or 0.

    `sent_at` has the send times of the latest notifications in seconds, oldest first.
    """
    is_throttled = len(sent_at) >= BURST_MAX and sent_at[-1] - sent_at[-BURST_MAX] < BURST_WINDOW_S
    return THROTTLED_INTERVAL_S if is_throttled else 0.0


class Notifier:
    """Sends due notifications through each channel while this master leads.

    `wall_clock_us` returns the UTC time in microseconds. `masters` is for the daily summary.
    """

    def __init__(
        self,
        writer: Writer,
        changes: ChangeNotifier,
        settings: AlertSettings,
        wall_clock_us: Callable[[], int],
        *,
        masters: MasterStatusReader | None = None,
    ) -> None:
        self._masters = masters
        self._writer = writer
        self._changes = changes
        self._settings = settings
        self._wall_clock_us = wall_clock_us
        self._tests = itertools.count()

    async def run(self) -> None:
        """Run a sender for each channel until cancelled, following changes of the settings."""
        await self._load_secrets()
        sending = dict[str, tuple[Channel, asyncio.Task[None]]]()
        is_new = False
        async with asyncio.TaskGroup() as group:
            while True:
                channels = self._settings.channels(self._writer.pool)
                for name in [x for x in sending if channels.get(x) != sending[x][0]]:
                    sending.pop(name)[1].cancel()
                for name in channels.keys() - sending.keys():
                    task = group.create_task(self._run_channel(name, channels[name], is_new=is_new))
                    sending[name] = channels[name], task
                is_new = True
                await self._changes.wait(self._writer.pool.record.ref, POLL_INTERVAL_S)

    async def _load_secrets(self) -> None:
        while True:
            try:
                return await self._settings.load()
            except BusUnavailable as error:
                log.warning("notifier.no_secrets", why=str(error))
                await asyncio.sleep(RETRY_DELAY_S_MIN)

    async def _run_channel(self, name: str, channel: Channel, *, is_new: bool) -> None:
        """Send one channel's notifications until cancelled, restarting after an internal error.

        `is_new` means that the channel was added or changed during this term. Earlier alerts are
        then skipped.
        """
        if is_new:
            # New or changed recipients do not get earlier alerts.
            await self._skip_to_present(name, channel)
        serve = partial(self._serve, name, channel)
        await self._writer.internal_errors.supervise({f"alert channel {name}": serve})

    async def update_secrets(
        self, changes: Mapping[str, str], actor: Actor, command_id: str
    ) -> None:
        """Update the channels' secrets; an empty value in `changes` deletes a secret.

        An event with `actor` and `command_id` records the names of the secrets that are now set,
        but not their values.

        Raises:
            XenApiError: a secret is invalid, or cannot be stored.
        """
        record = self._writer.pool.record
        names = await self._settings.update_secrets(changes, record.other_config)
        event = MapKeySet(
            object_class="pool",
            ref=record.ref,
            field="other_config",
            key=ALERT_SECRETS.key,
            value=" ".join(names),
        )
        await self._writer.submit(Proposal(lambda _: [event], actor, command_id, "alert secrets"))

    async def test(self) -> dict[str, str]:
        """Send a test notification to all channels concurrently.

        Returns:
            The error text for each channel by name, or "" if the delivery succeeded.
        """
        pool = self._writer.pool
        now_s, record = self._wall_clock_us() // 1_000_000, pool.record
        text = f"This is a test. {record.name_label} sends its alerts here.\n{web_ui_url(pool)}"
        notice = Notification(
            identity=f"{record.uuid}-test-{now_s}-{next(self._tests)}",
            title=f"[{record.name_label}] test",
            text=text,
            sequence=pool.sequence,
        )

        async def try_send(channel: Channel) -> str:
            try:
                await self._settings.send(channel, notice, now_s)
            except DeliveryFailed as error:
                return str(error)
            return ""

        channels = self._settings.channels(pool)
        return dict(
            zip(channels, await asyncio.gather(*map(try_send, channels.values())), strict=True)
        )

    async def _serve(self, name: str, channel: Channel) -> None:
        """Send one channel's notifications until cancelled."""
        backoff = Backoff(initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
        sent_at = deque[float](maxlen=BURST_MAX)
        loop = asyncio.get_running_loop()
        while True:
            notice = await self._wait_for_notification(name, channel)
            if not notice.is_recorded:
                await self._record(AlertNotificationStarted(channel=name, sequence=notice.sequence))
            try:
                await self._settings.send(channel, notice, self._wall_clock_us() // 1_000_000)
            except DeliveryFailed as error:
                delay_s = backoff.next_delay_s()
                log.warning("notifier.not_sent", channel=name, why=str(error), again_s=delay_s)
                await asyncio.sleep(delay_s)
                continue
            backoff.reset()
            sent = AlertNotificationSent(channel=name, sequence=notice.sequence, day=notice.day)
            await self._record(sent)
            sent_at.append(loop.time())
            await asyncio.sleep(throttle_delay_s(sent_at))

    async def _wait_for_notification(self, name: str, channel: Channel) -> Notification:
        """Wait until the channel has a notification to send, and return it.

        Waits another BATCH_DELAY_S to collect further alerts. Meanwhile, this records in the event
        log that the channel skips silenced alerts, or all earlier alerts if it has no position yet.
        """
        while True:
            pool = self._writer.pool
            if name not in pool.record.alerts_sent:
                await self._skip_to_present(name, channel)
            elif (due := self._due_notification(name, channel, {})) is not None:
                await asyncio.sleep(BATCH_DELAY_S)
                masters = await self._masters() if due.day and self._masters else {}
                if notice := self._due_notification(name, channel, masters):
                    return notice
            elif silenced := last_silenced_position(pool, name, priority_max=channel.priority_max):
                await self._record(AlertNotificationSent(channel=name, sequence=silenced))
            else:
                await self._changes.wait(ANY, POLL_INTERVAL_S)
                # Limit the polling rate, because a busy pool changes constantly.
                await asyncio.sleep(BATCH_DELAY_S)

    async def _skip_to_present(self, name: str, channel: Channel) -> None:
        """Record that the channel starts at the current position, without earlier alerts."""
        day = summary_day(summary_times(channel), datetime_from_us(self._wall_clock_us()))
        await self._record(
            AlertNotificationSent(channel=name, sequence=self._writer.pool.sequence, day=day)
        )

    def _due_notification(
        self, name: str, channel: Channel, masters: Masters
    ) -> Notification | None:
        return next_notification(
            self._writer.pool,
            name,
            priority_max=channel.priority_max,
            summary_at=summary_times(channel),
            now=datetime_from_us(self._wall_clock_us()),
            masters=masters,
        )

    async def _record(self, event: AlertNotificationStarted | AlertNotificationSent) -> None:
        """Record a channel's position in the event log, retrying until the write succeeds."""
        actor = Actor(ActorKind.MASTER, self._writer.pool.master)
        day = event.day if isinstance(event, AlertNotificationSent) else "due"
        command_id = f"sent/{event.channel}/{event.sequence}/{day}"
        while True:
            try:
                await self._writer.submit(Proposal(lambda _: [event], actor, command_id, "alerts"))
            except XenApiError as error:
                log.warning("notifier.not_recorded", channel=event.channel, why=str(error))
                await asyncio.sleep(RETRY_DELAY_S_MIN)
            else:
                return
