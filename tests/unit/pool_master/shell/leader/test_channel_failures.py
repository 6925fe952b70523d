"""A channel that cannot deliver is itself an alert."""

import asyncio
import socketserver
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from pool_master.core.api.alerts.notifications import Notification
from pool_master.core.log import events as ev
from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.http.outbound import allow_any_address
from pool_master.shell.leader import channels, notifier
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.channels import DeliveryFailed, Mail, RestrictedWebhook, Webhook
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.limits.names import MailAddress, Server
from shared.xenapi.refs import HostRef
from tests.support.facts import HOST, HOST_2
from tests.unit.pool_master.shell.leader.notifying import Receiver, leading, serving, write
from vmpool.simulator.memory.log import MemoryRecords

pytestmark = pytest.mark.usefixtures("internal_errors")
FAILED: Final = catalog.ALERT_CHANNEL_FAILED
NOTICE: Final = Notification(identity="pool-1", title="title", text="text", sequence=1)
ALWAYS: Final = 1 << 30
OPS, PAGER = "ops@example.org", "pager@example.net"


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("BATCH_DELAY_S", "RETRY_DELAY_S_MIN", "RETRY_DELAY_S_MAX"):
        monkeypatch.setattr(notifier, name, 0.0)
    monkeypatch.setattr(notifier, "POLL_INTERVAL_S", 0.01)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.001)


def failures(writer: Writer) -> dict[str, str]:
    return {x.about: x.body for x in active_alerts(writer.pool, FAILED)}


def names(receiver: Receiver) -> list[str]:
    return [alert.name for notice in receiver.got for alert in notice.alerts]


async def lose_host(writer: Writer, settings: AlertSettings, host: HostRef = HOST) -> None:
    await until(lambda: settings.file_channels.keys() <= writer.pool.record.alerts_sent.keys())
    await write(writer, ev.HostDeclaredDead(host=host, evidence="unplugged"))


async def test_a_failure_is_sent_once_through_the_others_and_ends_under_the_next_leader(
    tmp_path: Path,
) -> None:
    records, broken, working = MemoryRecords(), Receiver(), Receiver()
    settings, broken.refusals = AlertSettings({"broken": broken, "working": working}), ALWAYS
    async with leading(records, settings, tmp_path / "1") as writer:
        await lose_host(writer, settings)
        await until(lambda: FAILED.name in names(working))
        await until(lambda: writer.pool.record.alerts_sent["working"] == working.got[-1].sequence)
    async with leading(records, settings, tmp_path / "2") as writer:
        later = broken.refusals - 3 * notifier.FAILURES_TO_ALERT
        await until(lambda: broken.refusals < later)
        assert [*failures(writer)] == ["broken"]
        broken.refusals = 0
        await until(lambda: not failures(writer))
        await lose_host(writer, settings, HOST_2)
        await until(lambda: len(broken.got) > 1 and len(names(working)) > 2)
    assert names(working).count(FAILED.name) == 1
    assert FAILED.name not in names(broken)


async def test_a_brief_failure_raises_no_alert(tmp_path: Path) -> None:
    settings = AlertSettings({"chat": (chat := Receiver())})
    chat.refusals = notifier.FAILURES_TO_ALERT - 1
    async with leading(MemoryRecords(), settings, tmp_path / "1") as writer:
        await lose_host(writer, settings)
        await chat.has_got.wait()
        assert FAILED.name not in {x.name for x in writer.pool.alerts.values()}


@pytest.mark.parametrize("is_removed", [False, True])
async def test_the_alert_ends_when_the_channel_is_corrected_or_removed(
    tmp_path: Path, *, is_removed: bool
) -> None:
    broken, corrected = Receiver(), Receiver()
    settings, broken.refusals = AlertSettings({"chat": broken}), ALWAYS
    async with leading(MemoryRecords(), settings, tmp_path / "1") as writer:
        await lose_host(writer, settings)
        await until(lambda: failures(writer))
        settings.file_channels = {} if is_removed else {"chat": corrected}
        await until(lambda: not failures(writer))
    assert len(corrected.got) == (not is_removed)


class Unreliable(Receiver):
    """Accepts each notification only after its failure has raised an alert."""

    def send(self, notice: Notification, now_s: int) -> None:
        """Refuse the notification, or accept it and refuse the next one."""
        super().send(notice, now_s)
        self.refusals = notifier.FAILURES_TO_ALERT


async def test_unreliable_channels_do_not_report_each_other_forever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "THROTTLED_INTERVAL_S", 0.0)
    first, second = Unreliable(), Unreliable()
    first.refusals = second.refusals = notifier.FAILURES_TO_ALERT
    settings = AlertSettings({"first": first, "second": second})
    async with leading(MemoryRecords(), settings, tmp_path / "1") as writer:
        await lose_host(writer, settings)
        await until(lambda: all(FAILED.name in names(x) for x in (first, second)))
        raised = [x.about for x in writer.pool.alerts.values() if x.name == FAILED.name]
    assert sorted(raised) == ["first", "second"]


@contextmanager
def mail_server(statuses: dict[str, int], delivered: list[tuple[str, str]]) -> Iterator[Mail]:
    """Yield a channel whose server refuses these recipients, and records (recipient, mail)."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"220 here\r\n")
            accepted = []
            for line in map(bytes.decode, self.rfile):
                status = 250
                if line.upper().startswith("RCPT"):
                    status = statuses.get(address := line[9:].strip(">\r\n"), status)
                    accepted += [address] * (status == 250)
                elif line.upper().startswith("DATA"):
                    self.wfile.write(b"354 go on\r\n")
                    mail = b"".join(iter(self.rfile.readline, b".\r\n")).decode()
                    delivered.extend((x, mail) for x in accepted)
                self.wfile.write(f"{status} text\r\n".encode())

    with serving(Handler) as port:
        to = [MailAddress(OPS), MailAddress(f"Pager <{PAGER}>")]
        yield Mail(server=Server(f"127.0.0.1:{port}"), sender=to[0], to=to, security="none")


async def test_a_refused_recipient_has_an_alert_and_does_not_hold_up_the_others(
    tmp_path: Path,
) -> None:
    statuses, delivered = {PAGER: 550}, list[tuple[str, str]]()
    with mail_server(statuses, delivered) as mail:
        settings = AlertSettings({"mail.ops": mail})
        async with leading(MemoryRecords(), settings, tmp_path / "1") as writer:
            await lose_host(writer, settings)
            await until(lambda: any(FAILED.name in text for _, text in delivered))
            assert [to for to, text in delivered if "HA_HOST_FAILED" in text] == [OPS]
            assert "550" in failures(writer)[f"mail.ops/{PAGER}"]
            await until(
                lambda: (
                    {*writer.pool.record.alerts_due.items()}
                    <= {*writer.pool.record.alerts_sent.items()}
                )
            )
            tester = notifier.Notifier(writer, ChangeNotifier(), settings, writer.now_us)
            assert PAGER in (await tester.test())["mail.ops"]
            statuses.clear()
            assert await tester.test() == {"mail.ops": ""}
            assert not failures(writer)


async def test_a_deferred_recipient_gets_the_mail_later_and_the_others_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "REDELIVERIES_MAX", ALWAYS)
    statuses, delivered = {PAGER: 450}, list[tuple[str, str]]()

    def informed() -> list[str]:
        return [to for to, text in delivered if "HA_HOST_FAILED" in text]

    with mail_server(statuses, delivered) as mail:
        settings = AlertSettings({"mail.ops": mail})
        async with leading(MemoryRecords(), settings, tmp_path / "1") as writer:
            await lose_host(writer, settings)
            await until(lambda: failures(writer))
            statuses.clear()
            await until(lambda: PAGER in informed() and not failures(writer))
    assert informed() == [OPS, PAGER]


def test_a_mail_that_nobody_gets_names_the_refused_recipients() -> None:
    with mail_server({OPS: 550, PAGER: 551}, []) as mail, pytest.raises(DeliveryFailed) as failure:
        mail.send(NOTICE, 0)
    assert type(failure.value) is DeliveryFailed
    assert f"{PAGER} (SMTP status 551)" in failure.value.reason


@pytest.mark.parametrize("is_restricted", [False, True])
@pytest.mark.parametrize(
    ("rest", "response", "reason"),
    [
        ("/hidden", b"HTTP/1.1 500 no /hidden\r\n\r\n", "HTTP status 500"),
        ("/hidden", b"POST /hidden\r\n\r\n", ""),
        ("/hidden token", b"", ""),
        ("/hiddenü", b"", ""),
        ("hidden/", b"", ""),
    ],
)
def test_the_reason_of_a_webhook_has_no_part_of_its_url(
    monkeypatch: pytest.MonkeyPatch, rest: str, response: bytes, reason: str, *, is_restricted: bool
) -> None:
    async def permit_loopback(_machines: object) -> object:
        return allow_any_address

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            headers = b"".join(iter(self.rfile.readline, b"\r\n")).lower()
            self.rfile.read(int(headers.partition(b"content-length:")[2].split()[0]))
            self.wfile.write(response)

    monkeypatch.setattr(channels, "external_address_filter", permit_loopback)
    with serving(Handler) as port:
        url = f"http://127.0.0.1:{port}{rest}"
        webhook = RestrictedWebhook(url=url, machines=tuple) if is_restricted else Webhook(url=url)
        with pytest.raises(DeliveryFailed) as failure:
            webhook.send(NOTICE, 0)
    assert reason in failure.value.reason
    assert not [x for x in ("hidden", "127.0.0.1") if x in failure.value.reason]


def test_the_reason_of_a_refused_login_does_not_repeat_the_servers_text() -> None:
    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"220 here\r\n")
            for line in self.rfile:
                is_login = line.upper().startswith(b"AUTH")
                self.wfile.write(b"535 hidden\r\n" if is_login else b"250-x\r\n250 AUTH PLAIN\r\n")

    with serving(Handler) as port:
        server, to = Server(f"127.0.0.1:{port}"), MailAddress(OPS)
        mail = Mail(server=server, sender=to, to=[to], user="u", password="hidden", security="none")
        with pytest.raises(DeliveryFailed) as failure:
            mail.send(NOTICE, 0)
    assert failure.value.reason == "the server refuses the login (SMTP status 535)"
