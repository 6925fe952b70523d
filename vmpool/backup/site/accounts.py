"""Looks up the credentials with which this pool logs in to other pools (sites).

The masters store the credentials outside the event log, which contains only the site names.
"""

from dataclasses import dataclass

from vmpool.backup.errors import SiteObjectNotFound
from vmpool.client.api import api
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import Target


@dataclass(frozen=True, slots=True)
class Site:
    """Another pool that this pool has an account in.

    Attributes:
        name: This pool's name for the other pool.
        target: The other pool's addresses, and the credentials for it.
        known_as: The other pool's name for this pool.
    """

    name: str
    target: Target
    known_as: str


def lookup_site(client: PoolClient, name: str) -> Site:
    """Return the connection details of the other pool with this name.

    Raises:
        SiteObjectNotFound: This pool has no complete account for that pool.
    """
    account = api(client).pool.get_site_account(name)
    if not all(account.get(part) for part in ("server", "user", "password", "known_as")):
        raise SiteObjectNotFound(
            f"this pool has no account in pool {name}. Add one with `vmpool site add`"
        )
    target = Target(
        servers=tuple(account["server"].split(",")),
        user=account["user"],
        password=account["password"],
        ca_file="",
        is_insecure=False,
        authority=account.get("authority", ""),
    )
    return Site(name, target, account["known_as"])
