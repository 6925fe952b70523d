"""Alert channels: email, and webhooks that are signed as in Standard Webhooks 1.0.

The channels are configured in a TOML file that is the same on all masters, or through the API
(alert_settings.py). Sending blocks the calling thread, with a timeout.
"""

import asyncio
import base64
import binascii
import contextlib
import hashlib
import hmac
import os
import re
import smtplib
import socket
import ssl
from collections.abc import Callable, Mapping, Sequence
from datetime import time
from email import policy
from email.message import EmailMessage
from email.utils import formatdate, parseaddr
from http.client import InvalidURL
from pathlib import Path
from typing import Final, Literal, Protocol
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit

import msgspec
from msgspec import Struct

from pool_master.core.api.alerts.notifications import TITLE_CHARACTERS_MAX, Notification
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.http.outbound import (
    external_address_filter,
    post_external,
    resolve_permitted,
)
from pool_master.shell.http.post import JSON_HEADERS, post
from pool_master.shell.leader.chat_messages import WebhookFormat, chat_message, format_for
from shared.limits.names import MailAddress, Server, is_mail_address, is_server
from shared.network.http_proxy import HttpProxy
from shared.network.outside_servers import outside_context
from shared.process.config import ConfigError
from shared.process.control_characters import sanitize_line, sanitize_text
from shared.process.documents import read_toml_file
from shared.schedules.recurrence import Recurrence
from shared.schedules.time_zones import UTC_NAME, load_zone
from shared.xenapi.errors import ImportFailed

SMTP_TIMEOUT_S: Final = 20.0
PRIORITY_MAX: Final = 4
SMTP_READY: Final = 220  # the status code of a mail server's greeting
SMTP_LOGGED_IN: Final = 235
SMTP_CONTINUE: Final = 334
# Exchange Online's reasons for a correct password that it does not accept.
_NO_PASSWORDS: Final = re.compile(rb"5\.7\.(30|139)\b.*(disabled|not supported)", re.DOTALL)
_MICROSOFT_ADVICE: Final = (
    "Microsoft 365 accepts no login by password: send to your domain's MX host on port 25, without"
    " a user"
)
SECRET_PREFIX: Final = "whsec_"  # noqa: S105 - defined by the standard
SMTP_TEMPORARY: Final = range(400, 500)
_REASONS: Final = {
    ssl.SSLCertVerificationError: "the server's certificate is not valid",
    ssl.SSLError: "the TLS handshake has failed",
    socket.gaierror: "the server's name cannot be resolved",
    TimeoutError: "the server does not respond",
    smtplib.SMTPServerDisconnected: "the server has closed the connection, or does not respond",
    smtplib.SMTPNotSupportedError: "the server does not offer STARTTLS or a login",
}


class DeliveryFailed(OSError):
    """The receiver did not respond or rejected the notification; the text gives details.

    `reason` is for an alert, which all users can read. It has no part of a URL, and none of the
    receiver's text, which may repeat a secret.
    """

    def __init__(self, text: str, *, reason: str = "the receiver has rejected it") -> None:
        super().__init__(text)
        self.reason = reason


class RecipientsRefused(DeliveryFailed):
    """Only some recipients have got a mail.

    Attributes:
        statuses: the SMTP status of each other recipient, by address.
        deferred: the channel for those whose refusal is temporary, or None.
    """

    def __init__(self, mail: Mail, responses: Mapping[str, tuple[int, bytes]]) -> None:
        refusals = (f"{x} ({y[0]} {y[1].decode(errors='replace')})" for x, y in responses.items())
        super().__init__(f"{mail.server} refuses {', '.join(refusals)}")
        self.statuses = {address: status for address, (status, _) in responses.items()}
        later = [x for x in mail.to if self.statuses.get(parseaddr(x)[1]) in SMTP_TEMPORARY]
        self.deferred = msgspec.structs.replace(mail, to=later) if later else None


def _public_reason(error: BaseException) -> str:
    """Return the `reason` of a `DeliveryFailed` for an error of smtplib or urllib."""
    match error:
        case DeliveryFailed():
            reason = error.reason
        case HTTPError():
            reason = f"the server has responded with HTTP status {error.code}"
        case URLError(reason=BaseException() as cause):
            reason = _public_reason(cause)
        case smtplib.SMTPRecipientsRefused():
            refusals = (
                f"{x} (SMTP status {status})" for x, (status, _) in error.recipients.items()
            )
            reason = f"the server refuses {', '.join(refusals)}"
        case smtplib.SMTPResponseException(smtp_error=bytes(text)) if _NO_PASSWORDS.search(text):
            reason = _MICROSOFT_ADVICE
        case smtplib.SMTPAuthenticationError():
            reason = f"the server refuses the login (SMTP status {error.smtp_code})"
        case smtplib.SMTPResponseException():
            reason = f"the server has responded with SMTP status {error.smtp_code}"
        case OSError(errno=int(number)) if not isinstance(error, ssl.SSLError | socket.gaierror):
            reason = f"the server cannot be reached ({os.strerror(number)})"
        case _:
            found = (text for kind, text in _REASONS.items() if isinstance(error, kind))
            reason = next(found, "the request has failed")
    return reason


class Channel(Protocol):
    """A destination for notifications."""

    @property
    def priority_max(self) -> int:
        """The least urgent priority that is sent (1 is critical, 5 is information)."""
        ...

    @property
    def summary_at(self) -> time | None:
        """The time of day of the daily summary, or None if the channel gets none."""
        ...

    @property
    def summary_time_zone(self) -> str:
        """The IANA time zone of `summary_at`."""
        ...

    def send(self, notice: Notification, now_s: int) -> None:
        """Send a notification, and block until the receiver has accepted it.

        `now_s` is the current Unix time.

        Raises:
            DeliveryFailed: the notification may not have arrived.
        """
        ...


def summary_times(channel: Channel) -> Recurrence | None:
    """Return the schedule of the channel's daily summary, or None if it sends none."""
    at = channel.summary_at
    return None if at is None else Recurrence(at, time_zone=channel.summary_time_zone)


class Mail(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An email channel: an SMTP server and the recipients.

    `server` is HOST or HOST:PORT. The `security` value "offered" means opportunistic TLS, as
    between mail servers: it encrypts if the server supports STARTTLS, without verifying the
    certificate. Port 465 has TLS from the start, unless `security` is "none".
    """

    server: Server
    sender: MailAddress
    to: list[MailAddress]
    user: str = ""
    password: str = ""
    security: Literal["starttls", "tls", "offered", "none"] = "starttls"
    priority_max: int = PRIORITY_MAX
    summary_at: time | None = None
    summary_time_zone: str = UTC_NAME

    def __post_init__(self) -> None:
        """Reject invalid servers, addresses and time zones, to prevent header injection."""
        if not is_server(self.server):
            raise ValueError(f"server: {self.server!r} is not of the form HOST or HOST:PORT")
        for address in (self.sender, *self.to):
            if not is_mail_address(address):
                raise ValueError(f"{address!r} is not a valid mail address")
        load_zone(self.summary_time_zone)

    def send(self, notice: Notification, now_s: int) -> None:
        """Send the notification as one email. A retry has the same Message-ID.

        Control characters are sanitized, and the subject is truncated to TITLE_CHARACTERS_MAX.

        Raises:
            DeliveryFailed: the server is unreachable or rejects the mail, or `user` has no
                password.
            RecipientsRefused: the server has accepted the mail for only some recipients.
        """
        mail = EmailMessage(policy.default.clone(cte_type="7bit"))  # Not all relays have 8BITMIME.
        mail["From"], mail["To"] = self.sender, ", ".join(self.to)
        mail["Subject"] = sanitize_line(" ".join(notice.title.split()))[:TITLE_CHARACTERS_MAX]
        mail["Date"] = formatdate(now_s)
        mail["Message-ID"] = f"<{notice.identity}@vmpool>"
        mail["Auto-Submitted"] = "auto-generated"
        # Mail servers reject some control characters, so one in a VM's name would block all alerts.
        mail.set_content(f"{sanitize_text(notice.text)}\n")
        context = outside_context()
        if self.security == "offered":
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        try:
            address = urlsplit(f"//{self.server}")
            server = self._connect(address.hostname or "", address.port or 0, context)
            with contextlib.closing(server):
                server.ehlo_or_helo_if_needed()
                is_offered = self.security == "offered" and server.has_extn("starttls")
                is_plain = not isinstance(server, smtplib.SMTP_SSL)
                if is_plain and (self.security == "starttls" or is_offered):
                    server.starttls(context=context)
                if self.user and not self.password:
                    reason = f"no password is set for {self.user} on this server"
                    raise DeliveryFailed(reason, reason=reason)
                if self.user:
                    self._log_in(server)
                refused = server.send_message(mail)
                # The server has accepted the mail, regardless of its response to QUIT.
                with contextlib.suppress(OSError, smtplib.SMTPException):
                    server.quit()
        except (OSError, ValueError, smtplib.SMTPException) as error:
            reason = _public_reason(error)
            advice = f". {reason}" if reason == _MICROSOFT_ADVICE else ""
            raise DeliveryFailed(f"{self.server}: {error}{advice}", reason=reason) from error
        if refused:
            raise RecipientsRefused(self, refused)

    def _log_in(self, server: smtplib.SMTP) -> None:
        """Log in, also with characters outside ASCII, which smtplib cannot send."""
        if f"{self.user}{self.password}".isascii():
            server.login(self.user, self.password)
            return
        server.ehlo_or_helo_if_needed()
        has_plain = "PLAIN" in server.esmtp_features.get("auth", "").upper().split()
        answers = [f"\0{self.user}\0{self.password}"] if has_plain else [self.user, self.password]
        first, *rest = (base64.b64encode(x.encode()).decode() for x in answers)
        code, text = server.docmd("AUTH", f"{'PLAIN' if has_plain else 'LOGIN'} {first}")
        if rest and code == SMTP_CONTINUE:
            code, text = server.docmd(*rest)
        if code != SMTP_LOGGED_IN:
            raise smtplib.SMTPAuthenticationError(code, text)

    def _connect(self, host: str, port: int, context: ssl.SSLContext) -> smtplib.SMTP:
        if self.security == "tls" or (port == smtplib.SMTP_SSL_PORT and self.security != "none"):
            server: smtplib.SMTP = smtplib.SMTP_SSL(timeout=SMTP_TIMEOUT_S, context=context)
        else:
            server = smtplib.SMTP(timeout=SMTP_TIMEOUT_S)
        # Verify the certificate against this name, even when connecting to an IP address.
        server._host = host  # type: ignore[attr-defined]
        code, greeting = server.connect(self._address_of(host), port)
        if code != SMTP_READY:
            server.close()
            raise smtplib.SMTPConnectError(code, greeting)
        return server

    def _address_of(self, host: str) -> str:
        """Return the address to connect to for a host name; subclasses may restrict it."""
        return host


class RestrictedMail(Mail, frozen=True, kw_only=True):
    """An email channel whose server was set through the API, and is therefore untrusted.

    It must not give API users access to the masters' own network (server-side request forgery).
    `machines` returns the addresses of the pool's machines, to which it never connects.
    """

    machines: Callable[[], Sequence[str]]

    def _connect(self, host: str, port: int, context: ssl.SSLContext) -> smtplib.SMTP:
        server = super()._connect(host, port, context)
        assert server.sock is not None
        if server.sock.getsockname()[0] == server.sock.getpeername()[0]:
            server.close()
            reason = (
                "the address belongs to the master, which is not allowed for a server set "
                "through the API"
            )
            raise DeliveryFailed(reason, reason=reason)
        return server

    def _address_of(self, host: str) -> str:
        async def resolve() -> list[str]:
            return await resolve_permitted(host, await external_address_filter(self.machines()))

        try:
            return asyncio.run(resolve())[0]
        except ImportFailed as error:
            raise DeliveryFailed(error.description[-1], reason=error.description[-1]) from error


class Webhook(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A webhook channel: an HTTP server that receives each notification as JSON.

    `secret` is `whsec_` followed by the signing key in base64. Without it, requests are not signed.
    By default, `format` follows from the URL.
    """

    url: str
    secret: str = ""
    format: WebhookFormat | None = None
    priority_max: int = PRIORITY_MAX
    summary_at: time | None = None
    summary_time_zone: str = UTC_NAME

    def __post_init__(self) -> None:
        """Reject an invalid URL, secret or time zone."""
        if urlsplit(self.url).scheme not in {"http", "https"} or not urlsplit(self.url).hostname:
            raise ValueError("url: must begin with https:// or http://")
        if self.secret and len(self._key) < 16:
            raise ValueError("secret: must be whsec_ and at least 16 bytes in base64")
        load_zone(self.summary_time_zone)

    @property
    def _key(self) -> bytes:
        try:
            return base64.b64decode(self.secret.removeprefix(SECRET_PREFIX), validate=True)
        except binascii.Error:
            return b""

    def send(self, notice: Notification, now_s: int, *, proxy: HttpProxy | None = None) -> None:
        """POST the notification as JSON, signed if there is a secret.

        Receivers can detect a retry by its webhook-id header.

        Raises:
            DeliveryFailed: the notification may not have arrived.
        """
        kind = self.format or format_for(self.url)
        body = msgspec.json.encode(
            chat_message(notice, kind)
            if kind != "json"
            else {
                "type": "summary" if notice.day else "alerts",
                "title": notice.title,
                "text": notice.text,
                # `domain` is not a field of the API.
                "alerts": [with_changes(alert, domain=None) for alert in notice.alerts],
            }
        )
        headers = {**JSON_HEADERS, "webhook-id": notice.identity, "webhook-timestamp": str(now_s)}
        if self.secret:
            signed = f"{notice.identity}.{now_s}.".encode() + body
            digest = hmac.new(self._key, signed, hashlib.sha256).digest()
            headers["webhook-signature"] = f"v1,{base64.b64encode(digest).decode()}"
        self._post(body, headers, proxy)

    def _post(self, body: bytes, headers: Mapping[str, str], proxy: HttpProxy | None) -> None:
        try:
            post(self.url, body, headers, proxy=proxy)
        except (OSError, ValueError) as error:
            text, reason = str(error), _public_reason(error)
            # These errors quote the URL.
            if isinstance(error.__cause__, InvalidURL) or not isinstance(error, OSError):
                text = reason = "the URL is invalid"
            raise DeliveryFailed(f"{urlsplit(self.url).hostname}: {text}", reason=reason) from error


class RestrictedWebhook(Webhook, frozen=True, kw_only=True):
    """A webhook channel whose URL was set through the API, and is therefore untrusted.

    It must not give API users access to the masters' own network (server-side request forgery).
    `machines` returns the addresses of the pool's machines, to which it never connects.
    """

    machines: Callable[[], Sequence[str]]

    def _post(self, body: bytes, headers: Mapping[str, str], proxy: HttpProxy | None) -> None:
        async def post_restricted() -> None:
            await post_external(
                self.url, body, headers, await external_address_filter(self.machines()), proxy=proxy
            )

        try:
            asyncio.run(post_restricted())
        except ImportFailed as error:
            text, cause = error.description[-1], error.__cause__
            # Without a cause, the text is the pool's own. Even the host's name may be a secret.
            host = re.escape(urlsplit(self.url).hostname or "")
            own = re.sub(rf"(?<!\S){host}(?!\S)", "the server", text)
            raise DeliveryFailed(text, reason=_public_reason(cause) if cause else own) from error


class _Channels(Struct, frozen=True, forbid_unknown_fields=True):
    mail: dict[str, Mail] = {}
    webhook: dict[str, Webhook] = {}


def read_channels(path: Path) -> dict[str, Channel]:
    """Return the channels in a TOML file, with the names mail.NAME and webhook.NAME.

    Raises:
        ConfigError: the file is unreadable or invalid, or grants access beyond its owner and group.
    """
    try:
        is_exposed = path.stat().st_mode & 0o007
        config = msgspec.convert({} if is_exposed else read_toml_file(path), _Channels)
    except (OSError, ValueError, msgspec.ValidationError) as error:
        raise ConfigError(f"{path}: {error}") from error
    if is_exposed:
        raise ConfigError(
            f"{path}: the file contains secrets, but is accessible to all users; run chmod 640 on it"
        )
    found: dict[str, Channel] = {f"mail.{name}": mail for name, mail in config.mail.items()}
    return found | {f"webhook.{name}": webhook for name, webhook in config.webhook.items()}
