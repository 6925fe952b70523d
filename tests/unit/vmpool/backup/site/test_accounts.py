"""How a pool logs in to another one."""

from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from vmpool.backup.site.accounts import lookup_site
from vmpool.client.errors import NotFound
from vmpool.client.pool_client import PoolClient

ACCOUNT = {"server": "https://a,https://b", "user": "token", "password": "x", "known_as": "home"}


@dataclass
class PoolWithAccount:
    """Has what its masters keep."""

    account: dict[str, str] = field(default_factory=dict)

    def call(self, *_: Any) -> dict[str, str]:
        return self.account


def test_a_site_lists_all_masters_of_the_other_pool() -> None:
    site = lookup_site(cast("PoolClient", PoolWithAccount(ACCOUNT)), "attic")
    assert (site.target.servers, site.known_as) == (("https://a", "https://b"), "home")


@pytest.mark.parametrize("lacking", ["", *ACCOUNT])
def test_an_incomplete_account_is_rejected(lacking: str) -> None:
    """A client may set only part of the account. Replication reports that, and does not crash."""
    held = {part: value for part, value in ACCOUNT.items() if lacking and part != lacking}
    with pytest.raises(NotFound, match="vmpool site add"):
        lookup_site(cast("PoolClient", PoolWithAccount(held)), "attic")
