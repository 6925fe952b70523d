"""Fetches the pool's HTTP proxy, for the programs that jobs and updates run."""

from shared.network.http_proxy import HttpProxy
from vmpool.client.pool_client import PoolClient


def fetch_proxy(client: PoolClient) -> HttpProxy | None:
    """Return the pool's proxy with its password, which requires a pool-admin; None if it has none."""
    # The method would add an audit event.
    if not any(x["http_proxy"] for x in client.call("pool.get_all_records").values()):
        return None
    return HttpProxy.from_map(client.call("pool.get_proxy_credentials"))
