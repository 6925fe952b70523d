"""Credentials for backups and other pools: only for pool-admins, and never in the log."""

import asyncio
import random
from typing import Any, cast

import pytest

from pool_master.core.api.classes import method_table
from pool_master.core.apply.backup import server_of
from pool_master.core.log.events import Event
from pool_master.shell.leader.credentials import BACKUPS, SITES, CredentialKind, CredentialStore
from pool_master.shell.log.writer import Proposal
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue
from tests.support.facts import ALICE, a_pool
from tests.support.legacy_certificates import legacy_authority
from tests.support.spec import given
from vmpool.machine.config.certificate_authority import Authority
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue

PASSWORD = {"RESTIC_PASSWORD": "hidden"}


class Log:
    """Takes what a master writes."""

    def __init__(self) -> None:
        self.pool = given(*a_pool()).pool
        self.events: list[Event] = []

    async def submit(self, proposal: Proposal) -> None:
        self.events += proposal.decide(self.pool)


def kept_by_masters(kind: CredentialKind = BACKUPS) -> CredentialStore:
    bus = MemoryBus(MemoryBroker(random.Random(0)), "master")
    return CredentialStore(kind, MemoryKeyValue(bus, "leader", "secrets"))


async def test_concurrently_set_secrets_are_both_stored_and_not_in_the_log() -> None:
    secrets, log = kept_by_masters(), Log()
    await asyncio.gather(
        *(secrets.update(name, PASSWORD, cast("Any", log), ALICE, name) for name in ("", "weekly"))
    )
    assert [await secrets.get(name) for name in ("", "weekly", "other")] == [PASSWORD, PASSWORD, {}]
    assert "- weekly" in str(log.events[-1])
    assert "hidden" not in str(log.events)


async def test_credentials_are_bound_to_their_server() -> None:
    """A user who may change a schedule must not obtain them by naming another server."""
    secrets, log = kept_by_masters(), Log()

    async def keep(value: dict[str, str]) -> None:
        await secrets.update("weekly", value, cast("Any", log), ALICE, "x")

    keys = {"AWS_ACCESS_KEY_ID": "key", **PASSWORD}
    await keep(keys)
    for server, found in (("s3:a", keys), ("s3:thief", {}), ("s3:a", keys), ("", keys)):
        assert await secrets.get("weekly", server) == found
    await keep({"AWS_ACCESS_KEY_ID": "other"})
    assert await secrets.get("weekly", "s3:thief") == {}
    await keep(keys)
    assert await secrets.get("weekly", "s3:b") == keys


@pytest.mark.parametrize(
    ("target", "server"),
    [("s3:https://a:9000/b/c", "s3:https://a:9000"), ("s3:a/b", "s3:a"), ("/srv", ""), ("", "")],
)
def test_the_server_of_an_s3_target(target: str, server: str) -> None:
    assert server_of(target) == server


@pytest.mark.parametrize(
    ("schedule", "value"), [("no name, but a text", PASSWORD), ("weekly", {"LD_PRELOAD": "x"})]
)
async def test_invalid_names_and_unknown_secrets_are_rejected(
    schedule: str, value: dict[str, str]
) -> None:
    secrets, log = kept_by_masters(), Log()
    with pytest.raises(InvalidValue) as refusal:
        await secrets.update(schedule, value, cast("Any", log), ALICE, "x")
    assert (log.events, schedule in str(refusal.value)) == ([], False)


async def test_site_credentials_can_be_deleted_and_only_their_name_is_in_the_log() -> None:
    secrets, log = kept_by_masters(SITES), Log()
    authority = Authority.create("attic").certificate * 9
    account = {"server": "https://attic", "password": "hidden", "authority": authority}
    for value in (account, {}):
        await secrets.update("attic", value, cast("Any", log), ALICE, "x")
        assert await secrets.get("attic") == value
    assert [getattr(event, "value", "") for event in log.events] == ["attic", ""]


@pytest.mark.parametrize(
    ("authority", "why"),
    [("PEM", "not a certificate"), (legacy_authority().certificate, "lacks a subject key")],
)
async def test_an_unusable_ca_certificate_is_rejected(authority: str, why: str) -> None:
    secrets, log = kept_by_masters(SITES), Log()
    with pytest.raises(InvalidValue, match=why):
        await secrets.update("attic", {"authority": authority}, cast("Any", log), ALICE, "x")
    assert await secrets.get("attic") == {}


@pytest.mark.parametrize("name", ["pool.get_backup_secrets", "pool.get_site_account"])
def test_reading_credentials_needs_a_pool_admin_and_has_no_async_variant(name: str) -> None:
    _, message = method_table()[name]
    assert (message.role, message.has_async) == (Role.POOL_ADMIN, False)
