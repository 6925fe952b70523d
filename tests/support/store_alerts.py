"""Collects the alerts of a `StoreMonitor`."""

import asyncio

from shared.alerts.alert_type import AlertType


class QueuedAlerts:
    """A `PoolAlerts` that queues the type and text of each alert. A resolution has no text."""

    def __init__(self) -> None:
        self.queue = asyncio.Queue[tuple[AlertType, str]]()

    async def create(self, alert_type: AlertType, text: str) -> None:
        """Queue the alert."""
        self.queue.put_nowait((alert_type, text))

    async def resolve(self, alert_type: AlertType) -> None:
        """Queue the resolution."""
        self.queue.put_nowait((alert_type, ""))

    async def next_text(self) -> str:
        """Wait for the next alert, skipping resolutions, and return its text."""
        while not (text := (await self.queue.get())[1]):
            pass
        return text
