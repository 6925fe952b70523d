"""Alert recipients come from XenServer's pool settings; secrets stay outside the log."""

import asyncio
import random

import pytest

from pool_master.core.api.alerts.notifications import Notification
from pool_master.core.log import events as ev
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.channels import DeliveryFailed, Mail, RestrictedWebhook
from shared.settings.definitions import RECIPIENTS, SENDER
from shared.xenapi.errors import InvalidValue
from tests.support.facts import POOL, a_pool
from tests.support.spec import given
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue

NOTICE = Notification(identity="pool-42", title="a test", text="a test", sequence=42)
HOOK = "https://chat.example.org/hooks/hidden"


def pool_with(settings: dict[str, str]) -> Pool:
    events = (
        ev.MapKeySet(object_class="pool", ref=POOL, field="other_config", key=key, value=value)
        for key, value in settings.items()
    )
    return given(*a_pool(), *events).pool


def test_xenserver_s_settings_are_enough_for_mail() -> None:
    config = {"mail-destination": "a@example.org, b@example.org", "ssmtp-mailhub": "smtp:25"}
    mail = AlertSettings().channels(pool_with(config))["mail"]
    assert isinstance(mail, Mail)
    assert (mail.server, mail.sender, mail.security) == ("smtp:25", "a@example.org", "offered")
    assert mail.to == ["a@example.org", "b@example.org"]
    assert AlertSettings().channels(pool_with({})) == {}


async def test_the_next_leader_knows_the_secrets() -> None:
    bus = MemoryBus(MemoryBroker(random.Random(0)), "master")
    first, second = (AlertSettings({}, MemoryKeyValue(bus, "leader", "alerts")) for _ in range(2))
    await first.load()
    assert await first.update_secrets({"webhook-url": HOOK, "mail-password": "hidden"}, {}) == (
        "mail-password",
        "webhook-url",
    )
    await second.load()
    webhook = second.channels(pool_with({}))["webhook"]
    assert isinstance(webhook, RestrictedWebhook)
    assert (webhook.url, webhook) == (HOOK, second.channels(pool_with({}))["webhook"])
    assert await second.update_secrets({"webhook-url": ""}, {}) == ("mail-password",)
    assert second.channels(pool_with({})) == {}
    for wrong in ({"webhook-url": "file:///etc/shadow"}, {"password": "x"}):
        with pytest.raises(InvalidValue):
            await second.update_secrets(wrong, {})


async def test_the_mail_password_is_bound_to_its_server_and_transport_security() -> None:
    """A user who may set the mail server must not learn the password."""
    bus = MemoryBus(MemoryBroker(random.Random(0)), "master")
    key = MemoryKeyValue(bus, "leader", "alerts")
    config = {"mail-destination": "a@b.c", "ssmtp-mailhub": "smtp", "mail-user": "pool"}
    await AlertSettings({}, key).update_secrets({"mail-password": "hidden"}, config)

    def password(**changes: str) -> str:
        wanted = {name.replace("_", "-"): value for name, value in changes.items()}
        mail = later.channels(pool_with(config | wanted))["mail"]
        assert isinstance(mail, Mail)
        return mail.password

    later = AlertSettings({}, key)
    await later.load()
    assert (password(), password(ssmtp_mailhub="thief")) == ("hidden", "")
    assert password(mail_security="none") == ""
    assert await later.update_secrets(
        {"mail-password": "new"}, {**config, "ssmtp-mailhub": "b"}
    ) == ("mail-password",)
    assert (password(), password(ssmtp_mailhub="b")) == ("", "new")


async def test_a_webhook_secret_is_not_reused_for_another_url() -> None:
    settings = AlertSettings()
    secret = "whsec_" + "c2VjcmV0" * 4
    await settings.update_secrets({"webhook-url": HOOK, "webhook-secret": secret}, {})
    assert await settings.update_secrets({"webhook-url": HOOK}, {}) == (
        "webhook-secret",
        "webhook-url",
    )
    assert await settings.update_secrets({"webhook-url": f"{HOOK}2"}, {}) == ("webhook-url",)


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]", "169.254.169.254", "10.0.0.9", "10.0.0.8"])
async def test_channels_set_through_the_api_cannot_reach_the_masters_network(host: str) -> None:
    settings = AlertSettings(masters=lambda: ["10.0.0.9:443"])
    await settings.update_secrets({"webhook-url": f"http://{host}:7464/hidden"}, {})
    pool = pool_with({"mail-destination": "a@example.org", "ssmtp-mailhub": f"{host}:7464"})
    pool.put(with_changes(next(iter(pool.hosts.values())), address="10.0.0.8"))
    for channel in settings.channels(pool).values():
        with pytest.raises(DeliveryFailed, match="masters do not connect to it") as refusal:
            await asyncio.to_thread(channel.send, NOTICE, 0)
        assert "hidden" not in str(refusal.value)


@pytest.mark.parametrize(
    "address", ["a@b\nBcc: c@d", '"', "a@[", "a b@c", "a@b\x00", "\x1b[2J@b", "a@b\u2028x"]
)
def test_mail_header_injection_is_rejected(address: str) -> None:
    """Some of these end Python's own writer of mails, and with it the alerts."""
    for setting in (RECIPIENTS, SENDER):
        settings = {"mail-destination": "a@b", setting.key: address}
        for mail in AlertSettings().channels(pool_with(settings)).values():  # as in an old log
            assert isinstance(mail, Mail)
            assert (mail.sender, mail.to) == ("a@b", ["a@b"])
        why = f"{address} (it takes {setting.values.takes})"
        call = ("pool.add_to_other_config", POOL, setting.key, address)
        refusal = (InvalidValue.code, f"other_config:{setting.key}", why)
        given(*a_pool()).when_called(*call).then_refused(*refusal)


def test_an_existing_invalid_setting_does_not_block_other_changes() -> None:
    """Clients read all of other_config, and set it."""
    old = {"mail-sender": "a b@c"}
    event = ev.MapKeySet(
        object_class="pool", ref=POOL, field="other_config", key="mail-sender", value="a b@c"
    )
    example = given(*a_pool(), event)
    example.when_called(
        "pool.set_other_config", POOL, {**old, "mail-destination": "a@b"}
    ).then_apply()
    example.when_called("pool.set_other_config", POOL, {"mail-sender": "b c@d"}).then_refused(
        InvalidValue.code, "other_config:mail-sender", "b c@d (it takes a mail address)"
    )


def test_channels_are_listed_with_their_source_and_a_missing_server() -> None:
    in_file = AlertSettings().channels(pool_with({"mail-destination": "a@example.org"}))["mail"]
    settings = AlertSettings({"ops": in_file})
    found = settings.describe(pool_with(config := {"mail-destination": "b@example.org"}))
    assert found["ops"] == {"kind": "mail", "source": "file", "problem": ""}
    assert (found["mail"]["source"], found["mail"]["problem"][:14]) == ("pool", "No SMTP server")
    assert not settings.describe(pool_with(config | {"ssmtp-mailhub": "smtp"}))["mail"]["problem"]
