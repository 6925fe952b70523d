"""Mail and webhooks as their receivers see them; and secrets that do not leave the configuration."""

import base64
import hashlib
import hmac
import json
import smtplib
import socketserver
from dataclasses import replace
from datetime import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

from pool_master.core.api.alerts.notifications import Notification
from pool_master.core.state.alert import Alert
from pool_master.shell.leader.channels import DeliveryFailed, Mail, Webhook, read_channels
from shared.limits.names import MailAddress, Server
from shared.process.config import ConfigError
from shared.xenapi.enums import AlertStatus
from shared.xenapi.refs import MessageRef
from tests.support.facts import HOST
from tests.unit.pool_master.shell.leader.notifying import serving

SENDER, RECEIVER = MailAddress("a@example.org"), MailAddress("b@example.org")
KEY = b"sixteen bytes or more"
SECRET = f"whsec_{base64.b64encode(KEY).decode()}"
ALERT = Alert(
    ref=MessageRef("OpaqueRef:1"), uuid="1", name="X", status=AlertStatus.ACTIVE, domain=(HOST, 1)
)
NOTICE = Notification(
    identity="pool-42",
    title="host1\nis lost",
    text="host1 is lost: why",
    sequence=42,
    alerts=(ALERT,),
)


def test_a_webhook_is_signed_according_to_standard_webhooks() -> None:
    got: list[tuple[dict[str, str], bytes]] = []
    statuses = [503, 204]

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            got.append(({key.lower(): value for key, value in self.headers.items()}, body))
            self.send_response(statuses.pop(0))
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    with serving(Handler) as port:
        webhook = Webhook(url=f"http://127.0.0.1:{port}/hook?token=hidden", secret=SECRET)
        with pytest.raises(DeliveryFailed, match="503") as refusal:
            webhook.send(NOTICE, 1_700_000_000)
        assert "hidden" not in str(refusal.value)
        webhook.send(NOTICE, 1_700_000_001)
    headers, body = got[1]
    assert json.loads(body)["text"] == NOTICE.text
    (alert,) = json.loads(body)["alerts"]
    assert alert["status"] == "active"
    assert "domain" not in alert
    signed = b"pool-42.1700000001." + body
    expected = base64.b64encode(hmac.new(KEY, signed, hashlib.sha256).digest()).decode()
    assert headers["webhook-signature"] == f"v1,{expected}"
    assert headers["webhook-id"] == got[0][0]["webhook-id"] == "pool-42"


def posted_to(path: str, notice: Notification) -> Any:
    """Return the body that a webhook with this path receives."""
    got = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            got.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response_only(403 if "urllib" in self.headers["User-Agent"] else 204)
            self.end_headers()

    with serving(Handler) as port:
        Webhook(url=f"http://127.0.0.1:{port}{path}").send(notice, 0)
    return got[0]


@pytest.mark.parametrize(
    ("path", "keys", "bytes_max"),
    [
        ("/api/webhooks/1/a-b?wait=true", ["content", "allowed_mentions"], 2000),
        ("/v1/spaces/AAA/messages?key=k", ["text"], 4096),
        (f"/chat/hooks/{'a1' * 13}", ["text"], 4096),
        ("/services/T1/B1/x", ["text"], 4096),
        (
            "/direct/workflows/1f/triggers/manual/paths/invoke",
            ["text", "type", "attachments"],
            4096,
        ),
    ],
)
def test_a_chat_service_gets_only_its_fields_and_no_mentions(
    path: str, keys: list[str], bytes_max: int
) -> None:
    body = posted_to(path, replace(NOTICE, text="@all <!here> [a](b) " + "Größe " * 5000))
    assert body.keys() == {*keys}
    text = body[keys[0]]
    assert bytes_max - 2 <= len(text.encode()) <= bytes_max
    assert text.startswith(NOTICE.title)
    assert [x for x in ("@all", "<!here>", "](") if x in text] == []


def test_a_redirect_is_a_failed_delivery() -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response(302)
            self.send_header("Location", "/elsewhere")
            self.end_headers()

        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    with serving(Handler) as port, pytest.raises(DeliveryFailed, match="302"):
        Webhook(url=f"http://127.0.0.1:{port}/", secret=SECRET).send(NOTICE, 0)


def test_a_resent_mail_has_the_same_message_id() -> None:
    lines: list[str] = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"220 here\r\n")
            is_mail = False
            for raw in self.rfile:
                line = raw.decode().rstrip("\r\n")
                lines.append(line)
                if is_mail and line != ".":
                    continue
                is_mail = line.upper() == "DATA"
                self.wfile.write(b"354 go on\r\n" if is_mail else b"250 done\r\n")
                if line.upper() == "QUIT":
                    return

    with serving(Handler) as port:
        server = Server(f"127.0.0.1:{port}")
        told = replace(NOTICE, text=f"{NOTICE.text}\n\x00")
        mail = Mail(server=server, sender=SENDER, to=[RECEIVER], security="none")
        mail.send(told, 0)
    assert "rcpt to:<b@example.org>" in [line.lower() for line in lines]
    assert "Date: Thu, 01 Jan 1970 00:00:00 -0000" in lines
    assert {"Subject: host1 is lost", "Message-ID: <pool-42@vmpool>", NOTICE.text} <= {*lines}
    assert "\x00" not in "".join(lines), "mail servers refuse it"


def log_in_at(mechanism: str, verdict: bytes) -> list[bytes]:
    """Send a mail with a login, and return the decoded credentials that the server has received."""
    got = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"220 here\r\n")
            for line in self.rfile:
                answer = f"250-here\r\n250 AUTH {mechanism}".encode()
                if line.startswith(b"AUTH"):
                    got.extend(base64.b64decode(line.split()[2]).strip(b"\0").split(b"\0"))
                    if len(got) == 1:
                        self.wfile.write(b"334 UGFzc3dvcmQ6\r\n")
                        got.append(base64.b64decode(self.rfile.readline()))
                    answer = verdict
                elif line.upper().startswith(b"DATA"):
                    self.wfile.write(b"354 go on\r\n")
                    assert b"".join(iter(self.rfile.readline, b".\r\n")).isascii()
                self.wfile.write(answer + b"\r\n")

    with serving(Handler) as port:
        mail = Mail(
            server=Server(f"127.0.0.1:{port}"),
            sender=SENDER,
            to=[RECEIVER],
            security="none",
            user="u",
            password="grün§",
        )
        mail.send(replace(NOTICE, text="Größe"), 0)
    return got


@pytest.mark.parametrize("mechanism", ["PLAIN LOGIN", "LOGIN XOAUTH2"])
def test_a_mail_password_may_have_any_characters(mechanism: str) -> None:
    assert log_in_at(mechanism, b"235 accepted") == [b"u", "grün§".encode()]


def test_microsofts_refusal_of_passwords_names_the_alternative() -> None:
    with pytest.raises(DeliveryFailed) as refusal:
        log_in_at(
            "LOGIN", b"550 5.7.30 Basic authentication is not supported for Client Submission."
        )
    assert "MX host" in refusal.value.reason


def test_the_port_for_tls_gets_a_handshake_first(monkeypatch: pytest.MonkeyPatch) -> None:
    got = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            got.append(self.rfile.read(1))

    with serving(Handler) as port:
        monkeypatch.setattr(smtplib, "SMTP_SSL_PORT", port)
        with pytest.raises(DeliveryFailed):
            Mail(server=Server(f"127.0.0.1:{port}"), sender=SENDER, to=[RECEIVER]).send(NOTICE, 0)
    assert got == [b"\x16"]


def test_channels_are_read_from_a_file_that_not_everybody_can_read(tmp_path: Path) -> None:
    file = tmp_path / "channels.toml"
    file.write_text(
        f'[webhook.chat]\nurl = "https://example.org"\nsecret = "{SECRET}"\nsummary_at = 07:30:00\n'
    )
    file.chmod(0o640)
    (channel,) = read_channels(file).values()
    assert channel.summary_at == time(7, 30)
    file.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod"):
        read_channels(file)
