"""Delivers alerts through every channel, at least once and with deduplication.

A leader can fail while it sends a notification, and its successor cannot know whether that arrived.
The leader therefore records which alerts a notification contains before sending it
(`AlertNotificationStarted`), and records the delivery afterwards (`AlertNotificationSent`). A
failing channel is retried with exponential backoff, and does not delay the other channels. It
raises an alert, which those channels send.

Notifications are rate-limited, so that an outage does not cause hundreds of emails. After BURST_MAX
notifications within an hour, a channel sends at most one every THROTTLED_INTERVAL_S.

Safety: no alert is lost, because only `AlertNotificationSent` advances a channel's position. A new
leader repeats an unconfirmed notification with the same content and ID, so receivers can drop the
duplicate. A mail that some recipients have got counts as sent, so that one wrong address does not
block the others. Each refused recipient has an alert.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from email.utils import parseaddr
from functools import partial
from typing import Final

import structlog

from pool_master.core.api.alerts import channel_failures
from pool_master.core.api.alerts.notifications import (
    Notification,
    last_silenced_position,
    next_notification,
    summary_day,
    trial_notification,
)
from pool_master.core.hosts.quorum import Masters
from pool_master.core.log.events import Actor, ActorKind, MapKeySet
from pool_master.core.state.alert import AlertNotificationSent, AlertNotificationStarted
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.leader.channels import (
    Channel,
    DeliveryFailed,
    Mail,
    RecipientsRefused,
    summary_times,
)
from pool_master.shell.leader.standbys import MasterStatusReader
from pool_master.shell.log.changes import ANY, ChangeNotifier
from pool_master.shell.log.writer import Proposal, Writer
from shared.alerts import catalog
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
FAILURES_TO_ALERT: Final = 3
# The attempts for a recipient whose refusal is temporary, as with greylisting: about half an hour.
REDELIVERIES_MAX: Final = 14
BURST_MAX: Final = 5
BURST_WINDOW_S: Final = 3_600.0
THROTTLED_INTERVAL_S: Final = 600.0


def throttle_delay_s(sent_at: Sequence[float]) -> float:
    """Return how long the rate limit delays the next notification, or 0.

    `sent_at` has the send times of the latest notifications in seconds, oldest first.
    """
    is_throttled = len(sent_at) >= BURST_MAX and sent_at[-1] - sent_at[-BURST_MAX] < BURST_WINDOW_S
    return THROTTLED_INTERVAL_S if is_throttled else 0.0


def _subjects(name: str, channel: Channel) -> set[str]:
    recipients = channel.to if isinstance(channel, Mail) else []
    return channel_failures.channel_subjects(name, [parseaddr(x)[1] for x in recipients])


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
                await self._resolve_removed(channels)
                await self._changes.wait(self._writer.pool.record.ref, POLL_INTERVAL_S)

    async def _resolve_removed(self, channels: Mapping[str, Channel]) -> None:
        """Resolve the alerts about channels and recipients that are not among `channels`."""
        known = {about for name, x in channels.items() for about in _subjects(name, x)}
        await resolve_alerts(
            self._writer, catalog.ALERT_CHANNEL_FAILED, lambda x: x.about not in known
        )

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

    def validate_secrets(self, changes: Mapping[str, str]) -> None:
        """Raise InvalidValue if `update_secrets` would refuse these changes."""
        self._settings.validate_secrets(changes)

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

    def describe_channels(self) -> dict[str, dict[str, str]]:
        """Return the result of pool.get_alert_channels."""
        return self._settings.describe(self._writer.pool)

    async def test(self) -> dict[str, str]:
        """Send a test notification to all channels concurrently, and update their alerts.

        Returns:
            The error text for each channel by name, or "" if the delivery succeeded.
        """
        pool = self._writer.pool
        key = f"{self._wall_clock_us() // 1_000_000}-{next(self._tests)}"
        notice = trial_notification(pool, key, sequence=pool.sequence)
        channels = self._settings.channels(pool)
        errors = await asyncio.gather(*(self._send(*x, notice) for x in channels.items()))
        return {name: str(error or "") for name, error in zip(channels, errors, strict=True)}

    async def _serve(self, name: str, channel: Channel) -> None:
        """Send one channel's notifications until cancelled."""
        backoff = Backoff(initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
        sent_at, failures = deque[float](maxlen=BURST_MAX), 0
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as redeliveries:
            while True:
                notice = await self._wait_for_notification(name, channel)
                if not notice.is_recorded:
                    await self._record(
                        AlertNotificationStarted(channel=name, sequence=notice.sequence)
                    )
                failures += 1
                error = await self._send(
                    name, channel, notice, may_alert=failures >= FAILURES_TO_ALERT
                )
                if isinstance(error, RecipientsRefused):
                    redeliveries.create_task(self._redeliver(name, error.deferred, notice))
                elif error:
                    await asyncio.sleep(backoff.next_delay_s())
                    continue
                backoff.reset()
                failures = 0
                sent = AlertNotificationSent(channel=name, sequence=notice.sequence, day=notice.day)
                await self._record(sent)
                sent_at.append(loop.time())
                await asyncio.sleep(throttle_delay_s(sent_at))

    async def _redeliver(self, name: str, deferred: Channel | None, notice: Notification) -> None:
        """Repeat a mail for the recipients whose refusal was temporary. Their alerts are active."""
        backoff = Backoff(initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
        for _ in range(REDELIVERIES_MAX):
            if deferred is None:
                return
            await asyncio.sleep(backoff.next_delay_s())
            error = await self._send(name, deferred, notice, may_alert=False)
            if error is None or isinstance(error, RecipientsRefused):
                deferred = error.deferred if error else None

    async def _send(
        self, name: str, channel: Channel, notice: Notification, *, may_alert: bool = True
    ) -> DeliveryFailed | None:
        """Try once to send a notification, update the channel's alerts, and return any error.

        Without `may_alert`, only a refused recipient raises an alert, and a complete failure does not.
        """
        error: DeliveryFailed | None = None
        texts, working = dict[str, str](), _subjects(name, channel)
        try:
            await self._settings.send(channel, notice, self._wall_clock_us() // 1_000_000)
        except RecipientsRefused as refusal:
            error, texts = refusal, channel_failures.refusal_texts(name, refusal.statuses)
        except DeliveryFailed as failure:
            error, working = failure, set()
            texts = channel_failures.failure_texts(name, failure.reason) if may_alert else {}
        if error:
            log.warning("notifier.not_sent", channel=name, why=str(error))
        writer, alert_type = self._writer, catalog.ALERT_CHANNEL_FAILED
        await resolve_alerts(writer, alert_type, lambda x: x.about in working - texts.keys())
        now = datetime_from_us(self._wall_clock_us())
        for about, text in texts.items():
            if channel_failures.is_news(writer.pool, about, unsent=notice.alerts, now=now):
                await raise_alert(writer, alert_type, f"{alert_type}/{about}", text, about=about)
        return error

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
