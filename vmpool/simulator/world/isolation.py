"""Replaces the parts of a master that contact systems outside the pool.

The state of a real pool names mail servers, webhooks and other pools, and a simulation must never
reach them. Fence devices and hosts are simulated too, and `SimulationLoop` resolves no names.
"""

from pool_master.core.cross_pool.migrate_send import MigrationRequest
from pool_master.core.state.arguments import Outgoing
from pool_master.core.state.pool import Pool
from pool_master.shell.http.outbound import AddressFilter
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.channels import Channel


class NoAlertChannels(AlertSettings):
    """Alert settings without channels, regardless of the pool's settings."""

    def channels(self, pool: Pool) -> dict[str, Channel]:
        del pool
        return {}


async def send_to_no_pool(
    _arguments: Outgoing, _request: MigrationRequest, _address_filter: AddressFilter
) -> None:
    """Send nothing, so that the other pool of a migration appears to be unreachable."""
