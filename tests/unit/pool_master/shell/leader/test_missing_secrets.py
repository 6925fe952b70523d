"""After a pool restore, an alert names each lost secret until it is entered again."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from pool_master.core.log import events as ev
from pool_master.core.log import subject_events as sev
from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.rules.alerts import active_alerts
from pool_master.core.state.alert import AlertsDismissed
from pool_master.core.storage.shared_access import set_device_config
from pool_master.shell.leader.missing_secrets import StoredSecrets
from pool_master.shell.leader.notifier import Notifier
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Proposal, Writer
from shared.alerts import catalog
from shared.process.background import in_background
from tests.support.facts import ALICE
from tests.support.storage import SR_UUID, pbd_ref
from tests.unit.pool_master.shell.leader.lost_secrets import (
    CHAP,
    USER,
    a_pool_without_its_secrets,
    empty_store,
)
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

ALL = {
    *("backup/", "backup/offsite", "site/annex", f"sr/{SR_UUID}", "directory"),
    *("alerts/mail-password", "alerts/webhook-url", "alerts/webhook-secret"),
    *("totp/root", "totp/carol", "proxy"),
}


@asynccontextmanager
async def restored_pool() -> AsyncIterator[tuple[Writer, StoredSecrets]]:
    example, log = a_pool_without_its_secrets(), MemoryLog(MemoryRecords())
    writer = Writer(log, example.pool, EMPTY_TAIL, term=1, wall_clock_us=lambda: example.now_us)
    async with in_background(writer.run):
        yield writer, empty_store(writer)


async def missing(writer: Writer, store: StoredSecrets) -> set[str]:
    for _ in range(2):
        await store.report()
    return {alert.about for alert in active_alerts(writer.pool, catalog.SECRET_MISSING)}


async def write(writer: Writer, *events: ev.Event) -> None:
    await writer.submit(Proposal(lambda _: list(events), ALICE, "test", "test"))


async def test_entering_one_secret_resolves_only_its_own_alert() -> None:
    async with restored_pool() as (writer, store):
        assert await missing(writer, store) == ALL
        await store.secrets.backups.update("", {"RESTIC_PASSWORD": "x"}, writer, ALICE, "backup")
        notifier = Notifier(writer, ChangeNotifier(), store.channels, writer.now_us)
        await notifier.update_secrets({"webhook-url": "https://chat.example.org"}, ALICE, "hook")
        assert await missing(writer, store) == ALL - {"backup/", "alerts/webhook-url"}


async def test_no_alert_remains_when_each_secret_is_entered_or_abandoned() -> None:
    async with restored_pool() as (writer, store):
        await missing(writer, store)
        for name in ("", "offsite"):
            await store.secrets.backups.update(name, {"RESTIC_PASSWORD": "x"}, writer, ALICE, name)
        await store.secrets.sites.update("annex", {}, writer, ALICE, "site")
        notifier = Notifier(writer, ChangeNotifier(), store.channels, writer.now_us)
        await notifier.update_secrets({"webhook-url": "", "mail-password": "x"}, ALICE, "mail")
        await store.accounts.bind_passwords.update(lambda entries: entries.update(lost="x"))
        await store.secrets.proxy.change(
            {"password": "x"}, writer, propose=lambda x: Proposal(x, ALICE, "proxy", "proxy")
        )
        given = [pbd_ref(1), {**CHAP, "chappassword": "correct horse"}]
        _, config = await store.secrets.storage.hide("PBD.set_device_config", given, 0)
        pbd = writer.pool.pbds[pbd_ref(1)]
        assert pbd.currently_attached, "its guests keep running"
        await write(writer, *set_device_config(writer.pool, pbd, config))
        await write(
            writer, sev.SubjectTotpReset(subject=USER), sev.PasswordFileTotpReset(user="root")
        )
        assert await missing(writer, store) == set()


async def test_a_secret_that_is_missing_in_only_one_check_raises_no_alert() -> None:
    async with restored_pool() as (writer, store):
        await store.report()
        assert active_alerts(writer.pool, catalog.SECRET_MISSING) == []


async def test_a_dismissed_alert_does_not_return_immediately() -> None:
    async with restored_pool() as (writer, store):
        await missing(writer, store)
        await write(writer, AlertsDismissed(messages=tuple(writer.pool.alerts)))
        assert await missing(writer, store) == set()


def test_a_plugged_pbd_can_change_nothing_but_its_password() -> None:
    example = a_pool_without_its_secrets()
    moved = {**CHAP, "chapuser": "other", "chappassword_secret": SR_UUID}
    example.when_called("PBD.set_device_config", pbd_ref(1), moved).then_refused(
        "INVALID_VALUE", "currently_attached", "true"
    )
