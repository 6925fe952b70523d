"""The alert channels: those in the master's file, and those configured through the API.

The settings of the latter are in the pool's other_config, under XenServer's key names. Their
secrets cannot be in the event log, which others can read and which is retained forever. They are
stored in a NATS key that only the masters can access, and that is replicated to each master's disk.

Each secret is bound to the server for which it was set, and the mail password also to the transport
security. A user who may change the server therefore cannot obtain the secret by doing so.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from pool_master.core.api.alerts.notifications import Notification
from pool_master.core.state.pool import Pool
from pool_master.shell.leader.channels import (
    Channel,
    Mail,
    RestrictedMail,
    RestrictedWebhook,
    Webhook,
)
from shared.messaging.bus import BusUnavailable, KeyValue, WrongLastSequence
from shared.network.http_proxy import ProxySource, no_proxy
from shared.settings.definitions import (
    ALERT_SECRETS,
    MAIL_MIN_PRIORITY,
    MAIL_SERVER,
    MAIL_USER,
    RECIPIENTS,
    SECURITY,
    SENDER,
    SUMMARY_AT,
)
from shared.xenapi.errors import InvalidValue, OperationNotAllowed

# The names of the secrets.
PASSWORD: Final = "mail-password"  # noqa: S105 - a name, not a password
WEBHOOK_URL: Final = "webhook-url"
WEBHOOK_SECRET: Final = "webhook-secret"  # noqa: S105
SECRET_NAMES: Final = (PASSWORD, WEBHOOK_URL, WEBHOOK_SECRET)
# Stored with the secrets: the server and transport security for which the password was set.
_PASSWORD_BINDING: Final = "mail-password-for"  # noqa: S105

_NO_SERVER: Final = "No SMTP server is set, so mail arrives only if each master runs a mail server."
SECRET_CHARACTERS_MAX: Final = 2_000
# The timeout of one request for a key. A call makes up to three, and the web UI waits for a minute.
KEY_TIMEOUT_S: Final = 15.0


@dataclass(slots=True)
class AlertSettings:
    """Builds the alert channels, and stores the secrets of those set through the API.

    Attributes:
        file_channels: the channels from the master's file, by name.
        key: the NATS key that stores the secrets for later leaders. Without it, the secrets are
            held only in memory.
        masters: returns the addresses of all masters.
    """

    file_channels: Mapping[str, Channel] = field(default_factory=dict)
    key: KeyValue | None = None
    masters: Callable[[], Sequence[str]] = tuple
    proxy: ProxySource = no_proxy
    _secrets: dict[str, str] = field(default_factory=dict)
    _hosts: tuple[str, ...] = ()

    async def load(self) -> None:
        """Load the secrets that earlier leaders have stored.

        Raises:
            BusUnavailable: the key cannot be read now.
        """
        self._secrets = await self._read()

    async def lost_names(self, config: Mapping[str, str]) -> set[str]:
        """Return the secrets that the pool's other_config lists, but that are not stored.

        Raises:
            BusUnavailable: the key cannot be read now.
        """
        listed = _listed_names(config)
        return listed - (await self._read()).keys() if listed else set()

    async def _read(self) -> dict[str, str]:
        entry = await self.key.get(timeout_s=KEY_TIMEOUT_S) if self.key else None
        return msgspec.json.decode(entry[1], type=dict[str, str]) if entry else {}

    def validate_secrets(self, changes: Mapping[str, str]) -> None:
        """Raise InvalidValue if a name is unknown, or a value is invalid or too long."""
        for name, value in changes.items():
            if name not in SECRET_NAMES or len(value) > SECRET_CHARACTERS_MAX:
                raise InvalidValue("value", name)
        if (secrets := {**self._secrets, **changes}).get(WEBHOOK_URL):
            try:
                self._webhook(secrets)
            except ValueError as error:
                raise InvalidValue("value", str(error)) from error

    async def update_secrets(
        self, changes: Mapping[str, str], config: Mapping[str, str]
    ) -> tuple[str, ...]:
        """Change secrets, and return the sorted names of all secrets that are now set.

        An empty value deletes a secret. A new password is bound to the mail server in `config`, the
        pool's other_config. A new webhook URL discards the old signing secret. A secret that is
        lost counts as set until it is entered again or deleted.

        Raises:
            InvalidValue: a name is unknown, or a value is invalid or too long.
            OperationNotAllowed: the masters cannot store the secrets now.
        """
        self.validate_secrets(changes)
        current = dict(self._secrets)
        if changes.get(WEBHOOK_URL, current.get(WEBHOOK_URL)) != current.get(WEBHOOK_URL):
            current.pop(WEBHOOK_SECRET, None)
        if PASSWORD in changes:
            current[_PASSWORD_BINDING] = _password_binding(config)
        secrets = {name: value for name, value in {**current, **changes}.items() if value}
        if self.key is not None:
            await put_secrets(self.key, secrets)
        lost = _listed_names(config) - self._secrets.keys() - changes.keys()
        if changes.get(WEBHOOK_URL) == "":
            lost.discard(WEBHOOK_SECRET)
        self._secrets = secrets
        return tuple(sorted(secrets.keys() - {_PASSWORD_BINDING} | lost))

    def channels(self, pool: Pool) -> dict[str, Channel]:
        """Return all current channels by name, from both the file and the pool's settings.

        The pool's settings add "mail" if recipients are set, and "webhook" if a URL is stored. This
        also refreshes the list of host addresses to which those channels must not connect.
        """
        found, config = dict(self.file_channels), pool.record.other_config
        hosts = pool.hosts.values()
        self._hosts = tuple(each for host in hosts for each in (host.address, host.peer_address))
        if RECIPIENTS.value_in(config):
            found["mail"] = self._mail(config)
        if WEBHOOK_URL in self._secrets:
            found["webhook"] = self._webhook(self._secrets)
        return found

    def describe(self, pool: Pool) -> dict[str, dict[str, str]]:
        """Return the kind, the source and any missing setting of each channel, by name."""
        found, has_server = {}, MAIL_SERVER.value_in(pool.record.other_config)
        for name, channel in self.channels(pool).items():
            is_mail, is_in_file = isinstance(channel, Mail), channel is self.file_channels.get(name)
            found[name] = {
                "kind": "mail" if is_mail else "webhook",
                "source": "file" if is_in_file else "pool",
                "problem": _NO_SERVER if is_mail and not (is_in_file or has_server) else "",
            }
        return found

    async def send(self, channel: Channel, notice: Notification, now_s: int) -> None:
        """Run `Channel.send` in a thread, for a webhook with the pool's current HTTP proxy."""
        if isinstance(channel, Webhook):
            await asyncio.to_thread(channel.send, notice, now_s, proxy=await self.proxy())
        else:
            await asyncio.to_thread(channel.send, notice, now_s)

    def _mail(self, config: Mapping[str, str]) -> Mail:
        """Return the mail channel for the pool's other_config.

        The stored password is used only if it was set for the same server and transport security.
        Without a configured server, the channel uses localhost; otherwise it is a `RestrictedMail`.
        """
        is_bound_to_server = self._secrets.get(_PASSWORD_BINDING) == _password_binding(config)
        mail = _mail_from_config(
            config, self._secrets.get(PASSWORD, "") if is_bound_to_server else ""
        )
        if not MAIL_SERVER.value_in(config):  # the master's local mail server
            return mail
        return RestrictedMail(**msgspec.structs.asdict(mail), machines=self._machines)

    def _webhook(self, secrets: Mapping[str, str]) -> RestrictedWebhook:
        secret = secrets.get(WEBHOOK_SECRET, "")
        return RestrictedWebhook(url=secrets[WEBHOOK_URL], secret=secret, machines=self._machines)

    def _machines(self) -> list[str]:
        """Return the addresses of all hosts and masters, which channels must not connect to."""
        return [*self._hosts, *self.masters()]


async def put_secrets(key: KeyValue, secrets: Mapping[str, Any]) -> None:
    """Replace the value of a NATS key with the secrets, as JSON.

    Raises:
        OperationNotAllowed: NATS is unavailable, or the key was changed concurrently.
    """
    try:
        entry = await key.get(timeout_s=KEY_TIMEOUT_S)
        value, revision = msgspec.json.encode(secrets), entry[0] if entry else 0
        await key.put(value, revision=revision, timeout_s=KEY_TIMEOUT_S)
    except (BusUnavailable, WrongLastSequence) as error:
        raise OperationNotAllowed(f"the masters cannot store the secrets now: {error}") from error


def _listed_names(config: Mapping[str, str]) -> set[str]:
    return {*ALERT_SECRETS.value_in(config).split()} & {*SECRET_NAMES}


def _password_binding(config: Mapping[str, str]) -> str:
    """Return the mail server and its transport security as one string."""
    return f"{MAIL_SERVER.value_in(config)} {_security(config)}"


def _security(config: Mapping[str, str]) -> str:
    """Return the transport security for mail: the configured value, or else the default."""
    # With a user name, require encryption by default to protect the password.
    return SECURITY.value_in(config) or ("starttls" if MAIL_USER.value_in(config) else "offered")


def _mail_from_config(config: Mapping[str, str], password: str) -> Mail:
    recipients, user = RECIPIENTS.value_in(config), MAIL_USER.value_in(config)
    fields: dict[str, object] = {
        "server": MAIL_SERVER.value_in(config) or "localhost",
        "sender": SENDER.value_in(config) or recipients[0],
        "to": recipients,
        "user": user,
        "password": password,
        "security": _security(config),
        "priority_max": int(MAIL_MIN_PRIORITY.value_in(config)),
    }
    if summary := SUMMARY_AT.value_in(config):
        fields |= {"summary_at": summary.at, "summary_time_zone": summary.time_zone}
    return msgspec.convert(fields, Mail)
