"""Measures the clock skew between two pools.

Each pool dates its replicas by its own clock, so it shows their correct age despite any skew.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from vmpool.client.api import api
from vmpool.client.output.dates import to_iso_date
from vmpool.client.output.sizes import format_span
from vmpool.client.pool_client import PoolClient

# A smaller skew is ignored, because the latency of a slow link could explain it.
SKEW_MIN: Final = timedelta(minutes=1)


def pool_time(client: PoolClient) -> datetime:
    """Return the pool's current time, which is the clock that its event log uses.

    If the pool has no hosts, the result is this machine's time.
    """
    hosts = api(client).host.get_all()
    if not hosts:  # Without hosts, no job can be due, so the exact time does not matter.
        return datetime.now(UTC)
    return datetime.fromisoformat(to_iso_date(api(client).host.get_servertime(hosts[0])))


def format_iso(timestamp: datetime) -> str:
    """Format a UTC time in ISO 8601, as replication policies and replicas store it."""
    return f"{timestamp:%Y-%m-%dT%H:%M:%SZ}"


@dataclass(frozen=True, slots=True)
class ClockSkew:
    """The time by which the remote pool's clock is ahead, or zero if below SKEW_MIN."""

    ahead: timedelta

    @classmethod
    def measure(cls, local: PoolClient, remote: PoolClient) -> ClockSkew:
        """Query the time of both pools, and return their skew."""
        ahead = pool_time(remote) - pool_time(local)
        return cls(ahead if abs(ahead) >= SKEW_MIN else timedelta(0))

    def to_remote_time(self, timestamp: str) -> str:
        """Convert an ISO 8601 timestamp from the local pool's clock to the remote pool's."""
        return (
            format_iso(datetime.fromisoformat(timestamp) + self.ahead) if self.ahead else timestamp
        )

    def describe(self, remote_name: str) -> str:
        """Return the text of an alert about the skew to the pool named `remote_name`."""
        span = format_span(abs(self.ahead).total_seconds())
        direction = "ahead of" if self.ahead > timedelta(0) else "behind"
        return (
            f"The clock of pool {remote_name} is {span} {direction} this pool's clock. Check the time "
            "synchronization of both pools. Each pool dates its replicas by its own clock"
        )
