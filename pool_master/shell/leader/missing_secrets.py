"""Raises an alert for each secret that the event log refers to, but the secret store lacks.

A pool backup contains the event log without the masters' secret store. After a restore, the pool
therefore looks configured, and would fail only at the next backup, login or reboot of a host. The
same happens if the event log was restored from a log replica.

The store and the event log cannot be changed in one step, so a secret counts as missing only if two
consecutive checks have not found it.
"""

import shlex
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from pool_master.core.rules.alerts import active_alert
from pool_master.core.state.pool import Pool
from pool_master.shell.leader.alert_settings import (
    PASSWORD,
    WEBHOOK_SECRET,
    WEBHOOK_URL,
    AlertSettings,
)
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.leader.credentials import PoolSecrets
from pool_master.shell.log.writer import Writer
from pool_master.shell.sessions.accounts import Accounts
from shared.alerts import catalog
from shared.messaging.bus import BusUnavailable
from shared.process.periodic_jobs import periodic
from shared.settings.definitions import MAIL_USER, RECIPIENTS
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.vm_keys import BACKUP_SECRETS, backup_schedule_label

CHECK_INTERVAL_S: Final = 60.0
# The interval while a secret is missing, so that its alert ends soon after it was entered.
RECHECK_INTERVAL_S: Final = 2.0
# Further users are named when these have been reset. They must not displace all other alerts.
USERS_NAMED_MAX: Final = 50

_EDIT_NOTIFICATIONS: Final = 'Enter it in the web UI, under Pool, "Edit notifications".'
_CHANNEL_TEXTS: Final = {
    PASSWORD: f"The password of the mail server is missing. {_EDIT_NOTIFICATIONS}",
    WEBHOOK_URL: f"The URL of the webhook is missing. {_EDIT_NOTIFICATIONS}",
    WEBHOOK_SECRET: "The signing secret of the webhook is missing. Enter the webhook's URL first, "
    f"and then run `vmpool pool-set-alert-secrets value:{WEBHOOK_SECRET}=SECRET`.",
}

# The text of each alert, by its `about`.
_Missing = dict[str, str]


@dataclass(slots=True)
class StoredSecrets:
    """All parts of the masters' secret store, and their comparison with the pool state.

    `current_writer` returns the writer while this master leads, and otherwise None.
    """

    current_writer: Callable[[], Writer | None]
    secrets: PoolSecrets
    channels: AlertSettings
    accounts: Accounts
    _suspected: set[str] = field(default_factory=set)
    _reported: set[str] = field(default_factory=set)

    @periodic(
        "alerts about missing secrets",
        every_s=CHECK_INTERVAL_S,
        first_s=RECHECK_INTERVAL_S,
        expected=(BusUnavailable, OperationNotAllowed),
    )
    async def report(self) -> float:
        """Raise and resolve SECRET_MISSING, and return the delay until the next check.

        This master does not repeat an alert that a user has dismissed.
        """
        if (writer := self.current_writer()) is None:
            return RECHECK_INTERVAL_S
        missing: _Missing = {}
        finders = (self._backups, self._sites, self._channels, self._storage, self._directory)
        for find in (*finders, self._proxy, self._second_factors):
            missing |= await find(writer.pool)
        await resolve_alerts(writer, catalog.SECRET_MISSING, lambda x: x.about not in missing)
        self._reported &= missing.keys()
        for about, text in missing.items():
            if about in self._suspected - self._reported:
                alert_type = catalog.SECRET_MISSING
                await raise_alert(writer, alert_type, f"{alert_type}/{about}", text, about=about)
                if active_alert(writer.pool, alert_type, writer.pool.record.uuid, about):
                    self._reported.add(about)
        self._suspected = {*missing}
        return RECHECK_INTERVAL_S if missing else CHECK_INTERVAL_S

    async def _backups(self, pool: Pool) -> _Missing:
        lost = await self.secrets.backups.lost_names(pool)
        targets = {name: each.settings.target for name, each in pool.record.schedules.items()}
        return {
            f"backup/{name}": f"{backup_schedule_label(name)}: its S3 keys and its password are "
            f"missing. Export {', '.join(BACKUP_SECRETS)}, and run `vmpool backup schedule "
            f"{name and f'{name} '}--to {shlex.quote(target)}`."
            for name, target in targets.items()
            if name in lost and target.startswith("s3:")
        }

    async def _sites(self, pool: Pool) -> _Missing:
        return {
            f"site/{name}": f"The account in the pool {name} is missing. Run `vmpool site add "
            f"{name}` with --server, --as, --password-file and --ca-file, as you did before."
            for name in await self.secrets.sites.lost_names(pool)
        }

    async def _channels(self, pool: Pool) -> _Missing:
        config = pool.record.other_config
        lost = await self.channels.lost_names(config)
        uses_password = RECIPIENTS.value_in(config) and MAIL_USER.value_in(config)
        return {
            f"alerts/{name}": text
            for name, text in _CHANNEL_TEXTS.items()
            if name in lost and (uses_password or name != PASSWORD)
        }

    async def _storage(self, pool: Pool) -> _Missing:
        lost = await self.secrets.storage.pbds_without_password(pool)
        return {
            f"sr/{sr.uuid}": f"The CHAP password or Ceph key of the SR {sr.name_label} is missing. "
            f"Run `vmpool sr set-password {sr.uuid}`."
            for sr in (pool.srs[pbd.SR] for pbd in lost if pbd.SR in pool.srs)
        }

    async def _proxy(self, pool: Pool) -> _Missing:
        if not await self.secrets.proxy.is_password_lost(pool):
            return {}
        command = f"vmpool pool proxy --as {shlex.quote(pool.record.http_proxy.get('user', ''))}"
        return {"proxy": f"The password of the HTTP proxy is missing. Run `{command}`."}

    async def _directory(self, pool: Pool) -> _Missing:
        config = pool.record.directory
        if config is None or not config.bind_password_id:
            return {}
        if config.bind_password_id in await self.accounts.bind_passwords.read():
            return {}
        text = (
            f"The password of {config.bind_dn} in the LDAP directory is missing. Run `vmpool "
            "directory enable` again, with the settings that `vmpool directory show` prints."
        )
        return {"directory": text}

    async def _second_factors(self, pool: Pool) -> _Missing:
        enrolments = pool.record.file_enrolments | {
            subject.config.subject_identifier: subject.totp_enrolment
            for subject in pool.subjects.values()
            if subject.totp_enrolment
        }
        stored = await self.accounts.totp.stored_ids() if enrolments else set()
        lost = [user for user, enrolment in enrolments.items() if enrolment not in stored]
        return {
            f"totp/{user}": f"The second factor of {user} is missing, so that user cannot log in. "
            f"As root on a master, run `vmpool totp reset {shlex.quote(user)}`."
            for user in lost[:USERS_NAMED_MAX]
        }
